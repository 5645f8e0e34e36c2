package broker

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"runtime"
	"sync"
	"testing"
	"time"

	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// allocMessages is the number of messages per flush mode and encoding in the full tier.
const allocMessages = 1_000_000

// mallocsPerMessageMax is the allocation budget per message over a real connection. The broker
// allocates nothing per message; the budget covers the runtime and gnet, which allocates twice per
// mailbox drain.
const mallocsPerMessageMax = 0.05

// pipeline keeps inflight copies of a frame outstanding on one connection and discards the
// responses. It does not allocate while it runs.
type pipeline struct {
	conn     net.Conn
	frames   []byte // inflight frames back to back
	inflight int
	in       []byte
}

// newPipeline connects; the connection ends with the test.
func newPipeline(t *testing.T, b *testBroker, inflight int, frame []byte) *pipeline {
	t.Helper()
	conn, err := net.Dial("tcp", b.addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return &pipeline{conn: conn, inflight: inflight, in: make([]byte, 4<<20), frames: bytes.Repeat(frame, inflight)}
}

func (p *pipeline) run(requests int) error {
	_ = p.conn.SetDeadline(time.Now().Add(testutil.Scale(time.Minute, 8*time.Minute))) // a lost response must fail the test
	have, pending := 0, 0
	frameSize := len(p.frames) / p.inflight
	for completed := 0; completed < requests; {
		if n := min(p.inflight-pending, requests-completed-pending); n > 0 {
			if _, err := p.conn.Write(p.frames[:n*frameSize]); err != nil {
				return err
			}
			pending += n
		}
		n, err := p.conn.Read(p.in[have:])
		if err != nil {
			return err
		}
		have += n
		at := 0
		for have-at >= 4 {
			size := 4 + int(binary.BigEndian.Uint32(p.in[at:]))
			if have-at < size {
				break
			}
			at += size
			completed++
			pending--
		}
		copy(p.in, p.in[at:have])
		have -= at
	}
	return nil
}

// timerMallocsPerSecond is the allowance for an idle broker's periodic tasks, which add up when a
// run takes seconds.
const timerMallocsPerSecond = 150

// measure runs requests over 4 connections and returns the number of allocations minus the timers'
// allowance.
func measure(t *testing.T, b *testBroker, requests, inflight int, frame func(conn int) []byte) uint64 {
	t.Helper()
	const conns = 4
	pipes := make([]*pipeline, conns)
	for i := range pipes {
		pipes[i] = newPipeline(t, b, inflight, frame(i))
	}
	all := func(n int) {
		var done sync.WaitGroup
		for _, p := range pipes {
			done.Go(func() {
				if err := p.run(n); err != nil && err != io.EOF {
					t.Error(err)
				}
			})
		}
		done.Wait()
	}
	all(requests / conns / 10) // warm up pools, rings and arenas
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	began := time.Now()
	all(requests / conns)
	took := time.Since(began)
	runtime.ReadMemStats(&after)
	mallocs, timers := after.Mallocs-before.Mallocs, uint64(timerMallocsPerSecond*took.Seconds())
	return mallocs - min(mallocs, timers)
}

// oneFile returns a segment size large enough that no run rolls over.
func oneFile() string {
	return testutil.Scale("mappedFileSizeCommitLog=67108864", "mappedFileSizeCommitLog=1073741824")
}

func TestSendAllocatesNothingEndToEnd(t *testing.T) {
	messages := allocMessages / 2 / testutil.Scale(20, 1)
	properties := "UNIQ_KEY\x010123456789ABCDEF0123456789ABCDEF\x02WAIT\x01true\x02TAGS\x01TagA\x02"
	for _, mode := range []string{"flushDiskType=ASYNC_FLUSH", syncFlush} {
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			t.Run(fmt.Sprintf("%s %v", mode, enc), func(t *testing.T) {
				shapes(t, func(t *testing.T, settings ...string) {
					b := Start(t, InDir(t.TempDir()), With(settings...), With(mode, oneFile()))
					dial(t, b.addr, enc).createTopic("Alloc", 4)
					sendsAllocateNothing(t, b, enc, messages, func(queueID int32) *wire.SendMessageHeader {
						return sendHeader("Alloc", queueID, properties)
					})
				})
			})
		}
	}
}

// sendsAllocateNothing checks the budget for 128-byte sends to queues 0 to 3.
func sendsAllocateNothing(
	t *testing.T, b *testBroker, enc wire.Encoding, messages int, header func(queueID int32) *wire.SendMessageHeader,
) {
	t.Helper()
	body := make([]byte, 128)
	mallocs := measure(t, b, messages, 32, func(conn int) []byte {
		return wire.AppendSendRequestV2(nil, enc, 1, 0, header(int32(conn)), body)
	})
	per := float64(mallocs) / float64(messages)
	t.Logf("%d mallocs for %d messages: %.4f each", mallocs, messages, per)
	if per > mallocsPerMessageMax {
		t.Errorf("%.4f mallocs per message, want at most %v", per, mallocsPerMessageMax)
	}
}

// Rewriting delayed and half messages and notifying their services must not allocate either.
func TestDelayedAndHalfSendsAllocateNothingEndToEnd(t *testing.T) {
	messages := allocMessages / 4 / testutil.Scale(20, 1)
	for name, c := range map[string]struct {
		more    string
		sysFlag int32
		stored  []byte
		queueID message.QueueID
	}{
		"delayed": {"DELAY\x0118\x02", 0, []byte(message.ScheduleTopic), 17},
		"half":    {"TRAN_MSG\x01true\x02PGROUP\x01p\x02", message.SysFlagTransactionPrepared, []byte(topics.HalfTopic), 0},
	} {
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			t.Run(fmt.Sprintf("%s %v", name, enc), func(t *testing.T) {
				b := Start(t, InDir(t.TempDir()), With(oneFile()))
				dial(t, b.addr, enc).createTopic("Alloc", 4)
				sendsAllocateNothing(t, b, enc, messages, func(queueID int32) *wire.SendMessageHeader {
					h := sendHeader("Alloc", queueID,
						"UNIQ_KEY\x010123456789ABCDEF0123456789ABCDEF\x02WAIT\x01true\x02TAGS\x01TagA\x02"+c.more)
					h.SysFlag = c.sysFlag
					return h
				})
				testutil.Eventually(t, "dispatch", func() bool { return b.dispatchLag() == 0 })
				if q := b.store.LookupQueue(c.stored, c.queueID); q == nil || int(q.Max()) < messages {
					t.Errorf("the messages are not in %s", c.stored)
				}
			})
		}
	}
}

func TestHotPullAllocatesNothingEndToEnd(t *testing.T) {
	pulls := 100_000 / testutil.Scale(20, 1)
	for _, size := range []int{128, 4096} { // copied responses, and responses written from the mapping
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			t.Run(fmt.Sprintf("%d B %v", size, enc), func(t *testing.T) {
				b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=67108864"))
				c := dial(t, b.addr, enc)
				c.createTopic("Hot", 4)
				body := make([]byte, size)
				for q := range int32(4) {
					for range 32 {
						c.mustSend(sendHeader("Hot", q, "TAGS\x01TagA\x02"), body)
					}
					c.drain("Hot", q, 0, 32)
				}
				mallocs := measure(t, b, pulls, 4, func(conn int) []byte {
					return wire.AppendPullRequest(nil, enc, wire.RequestPullMessage, 1, pullHeader("Hot", int32(conn), 0, "TagA"))
				})
				per := float64(mallocs) / float64(pulls)
				t.Logf("%d mallocs for %d pulls of 32: %.4f each", mallocs, pulls, per)
				if per > mallocsPerMessageMax {
					t.Errorf("%.4f mallocs per pull, want at most %v", per, mallocsPerMessageMax)
				}
			})
		}
	}
}
