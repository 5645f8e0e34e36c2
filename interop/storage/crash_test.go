//go:build integration

package storage

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

const (
	crashQueues   = 8
	crashInFlight = 64
	crashTopic    = "Crash"
	// Small segments make every round cross many file boundaries.
	crashSegment = "1048576"
)

// ack is an acknowledged message and its queue offset.
type ack struct {
	offset int64
	id     uint64
}

// burst pipelines sends to one queue until its connection breaks.
type burst struct {
	queue int32
	acks  []ack
	err   error // any failure other than the broken connection
}

func (b *burst) run(c *interop.RawClient, next func() uint64, stop <-chan struct{}) {
	defer c.Close()
	c.Encoding = wire.EncodingBinary
	h := interop.SendHeader(crashTopic, b.queue, "TAGS\x01TagA\x02WAIT\x01true\x02")
	sent := make(map[int32]uint64, crashInFlight)
	out := bufio.NewWriterSize(c.NetConn(), 64<<10)
	body := make([]byte, 100)
	var frame []byte
	for {
		for len(sent) < crashInFlight {
			select {
			case <-stop:
				return
			default:
			}
			id, opaque := next(), c.NextOpaque()
			binary.BigEndian.PutUint64(body, id)
			frame = wire.AppendSendRequestV2(frame[:0], c.Encoding, opaque, 0, h, body[:8+int(id%92)])
			sent[opaque] = id
			if _, err := out.Write(frame); err != nil {
				return
			}
		}
		if out.Flush() != nil {
			return
		}
		cmd, err := c.Receive()
		if err != nil {
			return // the broker is gone
		}
		id, known := sent[cmd.Opaque]
		offset, _ := cmd.GetExt("queueOffset")
		var at int64
		if _, err := fmt.Sscan(string(offset), &at); err != nil || !known || cmd.Code != 0 {
			b.err = fmt.Errorf("queue %d: response %d %s to opaque %d", b.queue, cmd.Code, cmd.Remark, cmd.Opaque)
			return
		}
		delete(sent, cmd.Opaque)
		b.acks = append(b.acks, ack{at, id})
	}
}

// After kill -9, every acknowledged message is at its acknowledged offset, even if it had not been
// dispatched, and the queues have no gaps.
func TestAckedSurvivesKill(t *testing.T) {
	interop.PeregrineOnly(t)
	for _, s := range interop.BrokerConfigs() {
		for _, flush := range []string{"ASYNC_FLUSH", "SYNC_FLUSH"} {
			t.Run(s.Name+"/"+flush, func(t *testing.T) {
				t.Parallel()
				row := interop.BrokerConfig{Name: s.Name, Values: map[string]string{"mappedFileSizeCommitLog": crashSegment,
					"flushDiskType": flush}}
				for k, v := range s.Values {
					row.Values[k] = v
				}
				crashRun(t, interop.StartBroker(t, row, true), testutil.Scale(10, 30))
			})
		}
	}
}

func crashRun(t *testing.T, broker interop.Broker, rounds int) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	random := rand.New(rand.NewPCG(seed, seed))
	if err := createCrashTopic(broker.Addr()); err != nil {
		t.Fatal(err)
	}
	var mu sync.Mutex
	last := uint64(0)
	next := func() uint64 {
		mu.Lock()
		defer mu.Unlock()
		last++
		return last
	}
	read := make([]int64, crashQueues) // offsets verified so far
	total := 0
	for round := range rounds {
		stop := make(chan struct{})
		bursts := make([]*burst, crashQueues)
		var all sync.WaitGroup
		for q := range bursts {
			bursts[q] = &burst{queue: int32(q)}
			c, err := interop.DialRaw(broker.Addr())
			if err != nil {
				t.Fatalf("round %d: %v", round, err)
			}
			all.Go(func() { bursts[q].run(c, next, stop) })
		}
		time.Sleep(time.Duration(20+random.IntN(180)) * time.Millisecond) // kill at a random time
		if err := broker.Stop(syscall.SIGKILL); err != nil {
			t.Fatal(err)
		}
		close(stop)
		all.Wait()
		if err := broker.Start(); err != nil {
			t.Fatalf("round %d: %v", round, err)
		}
		for q, b := range bursts {
			if b.err != nil {
				t.Fatalf("round %d: %v", round, b.err)
			}
			total += len(b.acks)
			end, err := verify(broker.Addr(), int32(q), read[q], b.acks)
			if err != nil {
				t.Fatalf("round %d: %v", round, err)
			}
			read[q] = end
		}
	}
	for q := range read {
		end, err := verify(broker.Addr(), int32(q), 0, nil)
		if err != nil || end != read[q] {
			t.Fatalf("rereading queue %d: end %d, error %v; want end %d", q, end, err, read[q])
		}
	}
	if !strings.Contains(broker.Logs(), " redispatched=") {
		t.Errorf("the startup log lacks the number of redispatched records:\n%s", broker.Logs())
	}
	t.Logf("%d acknowledged messages in %d rounds", total, rounds)
}

// verify reads a queue to its end and checks that each acknowledged message is at its offset.
func verify(addr string, queue int32, from int64, acks []ack) (end int64, err error) {
	c, err := interop.DialRaw(addr)
	if err != nil {
		return 0, err
	}
	defer c.Close()
	c.Encoding = wire.EncodingBinary
	ids := map[int64]uint64{}
	end, err = c.ReadQueue(crashTopic, queue, from, func(v *message.View) error {
		id := binary.BigEndian.Uint64(v.Body)
		if want := 8 + int(id%92); len(v.Body) != want || v.TagsCode() != 2598919 {
			return fmt.Errorf("queue %d offset %d: body of %d bytes, tags code %d", queue, v.QueueOffset, len(v.Body), v.TagsCode())
		}
		ids[int64(v.QueueOffset)] = id
		return nil
	})
	if err != nil {
		return end, err
	}
	for _, a := range acks {
		if id, there := ids[a.offset]; !there || id != a.id {
			return end, fmt.Errorf("queue %d: acknowledged message %d is not at offset %d (found %d, present %v); the queue ends at %d",
				queue, a.id, a.offset, id, there, end)
		}
	}
	seen := make(map[uint64]bool, len(ids))
	for offset, id := range ids {
		if seen[id] {
			return end, fmt.Errorf("queue %d: message %d is duplicated at offset %d", queue, id, offset)
		}
		seen[id] = true
	}
	return end, nil
}

func createCrashTopic(addr string) error {
	c, err := interop.DialRaw(addr)
	if err != nil {
		return err
	}
	defer c.Close()
	cmd, err := c.Call(wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: crashTopic, DefaultTopic: "TBW102",
		ReadQueueNums: crashQueues, WriteQueueNums: crashQueues, Perm: 6, TopicFilterType: "SINGLE_TAG"}, nil)
	if err == nil && cmd.Code != 0 {
		err = fmt.Errorf("create %s: %d %s", crashTopic, cmd.Code, cmd.Remark)
	}
	return err
}
