//go:build !portable

package netio

import (
	"io"
	"sync/atomic"
	"testing"
	"time"
)

// gnet makes no callback when it writes buffered output. Unless the loop asks for one, it cannot
// tell those writes from waiting, and would look idle while it serves a large backlog.
func TestLoopStaysBusyWhileGnetWrites(t *testing.T) {
	body := make([]byte, 32<<20) // far more than a socket takes at once
	var iterations atomic.Int64
	s := startServer(t, &scripted{
		frame:        func(c *Conn, _ []byte) { writeParts(c, [][]byte{body}) },
		iterationEnd: func(*Loop) { iterations.Add(1) },
	}, func(o *Options) {
		o.Limits.OutboundHardBytes = 2 * len(body)
		o.Limits.SweepInterval = time.Hour
	})
	c := dial(t, s.addr)
	_ = c.SetReadBuffer(256 << 10)
	awaitWakers(t, s)
	c.send(appendFrame(nil, frameOf(1, 16)))
	expectBusy(t, s, "while the client does not read", -1)

	before := iterations.Load()
	for range 16 {
		if _, err := io.CopyN(io.Discard, c, int64(len(body)/16)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(5 * time.Millisecond) // lets the socket fill, which ends a write
	}
	if n := iterations.Load() - before; n < 4 {
		t.Errorf("gnet has called back %d times, want once after each of its writes", n)
	}
	expectBusy(t, s, "after the writes", -1)
}
