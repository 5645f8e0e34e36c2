package netio

import (
	"encoding/binary"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"peregrine/internal/testutil"
)

// One connection streams 4 MiB frames while 99 others on the same loop make small requests. Their
// wait is counted in those frames, which a busy machine does not change.
func TestBusyConnectionDoesNotStarveOthers(t *testing.T) {
	var large atomic.Int64
	s := startServer(t, &scripted{frame: func(c *Conn, f []byte) {
		if len(f) > 1<<20 {
			large.Add(1)
		}
		c.Out = appendFrame(c.Out, binary.BigEndian.AppendUint64(nil, uint64(large.Load())))
	}}, nil)
	var stop atomic.Bool
	var busy sync.WaitGroup
	heavy := dial(t, s.addr)
	busy.Go(func() {
		big := appendFrame(nil, frameOf(1, 4<<20))
		for !stop.Load() {
			if _, err := heavy.Write(big); err != nil {
				t.Error(err)
				return
			}
		}
		_ = heavy.CloseWrite()
	})
	busy.Go(func() { _, _ = io.Copy(io.Discard, heavy) })
	defer busy.Wait()
	defer stop.Store(true)

	var others []*client
	for range 99 {
		others = append(others, dial(t, s.addr))
	}
	var overtaken []int64
	for range 10 {
		before := large.Load()
		testutil.Eventually(t, "the stream", func() bool { return large.Load() > before })
		for _, c := range others {
			c.send(appendFrame(nil, make([]byte, 8)))
		}
		sent := large.Load()
		for _, c := range others {
			overtaken = append(overtaken, int64(binary.BigEndian.Uint64(c.recv()))-sent)
		}
	}
	slices.Sort(overtaken)
	if p99 := overtaken[len(overtaken)*99/100]; p99 > 4 {
		t.Errorf("small requests have waited for %d large frames", p99)
	}
}
