package netio

import (
	"testing"

	"peregrine/internal/testutil"
)

func TestStalledFramesYieldToAHealthyOne(t *testing.T) {
	onLoops(t, func(t *testing.T, n int) {
		const limit = 4 << 20
		for _, size := range []int{64 << 10, 512 << 10} {
			s := startServer(t, &scripted{}, func(o *Options) { o.EventLoops, o.Limits.GatheredBytes = n, limit })
			small, frame := dial(t, s.addr), appendFrame(nil, frameOf(1, 100))
			small.send(frame[:50]) // the oldest holder, but not worth evicting
			for range limit/size - 1 {
				dial(t, s.addr).send(appendFrame(nil, make([]byte, size))[:size])
			}
			testutil.Eventually(t, "the stalled frames", func() bool { return s.Stats().BytesIn == uint64(limit-size+50) })
			healthy := dial(t, s.addr)
			healthy.send(appendFrame(nil, frameOf(2, 1<<20)))
			healthy.expect(frameOf(2, 1<<20))
			small.send(frame[50:])
			small.expect(frame[4:])
			testutil.Eventually(t, "an eviction", func() bool { return s.Stats().Closed[ErrGatherBudget.Label()] > 0 })
		}
	})
}

// Each client gets a single response, so no limit per connection applies.
func TestUnreadResponsesAreEvicted(t *testing.T) {
	const limit = 24 << 20
	response := appendFrame(nil, make([]byte, 8<<20))
	s := startServer(t, &scripted{frame: func(c *Conn, _ []byte) { writeParts(c, [][]byte{response}) }},
		func(o *Options) { o.Limits.OutboundBytes = limit })
	for range 10 {
		dial(t, s.addr).send(requestOfSize(1))
	}
	testutil.Eventually(t, "all requests", func() bool { return s.Stats().Frames == 10 })
	if pending := s.Stats().OutboundPending; pending > limit {
		t.Errorf("%d bytes are pending", pending)
	}
	reader := dial(t, s.addr)
	reader.send(requestOfSize(1))
	reader.expect(response[4:])
	testutil.Eventually(t, "room for large responses", func() bool { return !s.congested() })
}

func TestPromptReaderIsServedDuringLastingCongestion(t *testing.T) {
	const limit = 24 << 20
	response := appendFrame(nil, make([]byte, 1<<20))
	respond := func(c *Conn, _ []byte) {
		if c.Admit(len(response)) {
			writeParts(c, [][]byte{response})
		}
	}
	s := startServer(t, &scripted{frame: respond, mail: func(l *Loop, m Mail) { respond(l.Conn(m.Ref), nil) }},
		func(o *Options) { o.Limits.OutboundBytes = limit })
	s.preparing.SetUsed(limit/2 + 1) // stands for clients that read slowly but never stall
	reader := dial(t, s.addr)
	for range 3 {
		reader.send(requestOfSize(1))
		reader.expect(response[4:])
	}
}
