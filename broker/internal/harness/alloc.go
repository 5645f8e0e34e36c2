package harness

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

// MallocsPerMessageMax is the allocation budget per message over a real connection. The broker
// allocates nothing per message; the budget covers the runtime and gnet, which allocates twice per
// mailbox drain.
const MallocsPerMessageMax = 0.05

// RareStalls is a setting for tests that count allocations. The broker allocates about 70 times to
// explain a stall, and a busy machine causes many stalls of the default length in each second.
const RareStalls = "peregrine.stallThresholdMs=60000"

// Pipeline keeps inflight copies of a frame outstanding on one connection and discards the
// responses. It does not allocate while it runs.
type Pipeline struct {
	conn     net.Conn
	frames   []byte // inflight frames back to back
	inflight int
	in       []byte
}

// NewPipeline connects; the connection ends with the test.
func NewPipeline(t *testing.T, b *Broker, inflight int, frame []byte) *Pipeline {
	t.Helper()
	conn, err := net.Dial("tcp", b.Addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return &Pipeline{conn: conn, inflight: inflight, in: make([]byte, 4<<20), frames: bytes.Repeat(frame, inflight)}
}

func (p *Pipeline) Run(requests int) error {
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

// MeasureAllocations runs requests over 4 connections and returns the number of allocations minus
// the timers' allowance.
func MeasureAllocations(t *testing.T, b *Broker, requests, inflight int, frame func(conn int) []byte) uint64 {
	t.Helper()
	const conns = 4
	pipes := make([]*Pipeline, conns)
	for i := range pipes {
		pipes[i] = NewPipeline(t, b, inflight, frame(i))
	}
	all := func(n int) {
		var done sync.WaitGroup
		for _, p := range pipes {
			done.Go(func() {
				if err := p.Run(n); err != nil && err != io.EOF {
					t.Error(err)
				}
			})
		}
		done.Wait()
	}
	// A broker writes that file once after its start, which is no cost of a request.
	testutil.Eventually(t, "the first base snapshot", func() bool {
		names, _ := b.Disk.ReadDirNames(filepath.Join(b.Config.StorePathRootDir, "peregrine.bases"))
		return len(names) > 0 && strings.HasPrefix(names[0], "0")
	})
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

// RunFrames sends n different frames of equal length at once, and waits for their responses.
func (p *Pipeline) RunFrames(frames []byte, n int) error {
	p.frames = frames
	p.inflight = n
	return p.Run(n)
}
