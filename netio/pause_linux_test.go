//go:build !portable

package netio

import (
	"testing"
	"time"
)

func TestAPausedConnectionIsReadLaterAndStopsNoOther(t *testing.T) {
	const short = 50 * time.Millisecond
	var paused *Conn
	var order []int
	seen := make(chan []int, 1)
	s := startServer(t, &scripted{frame: func(c *Conn, frame []byte) {
		order = append(order, len(frame))
		c.Out = appendFrame(c.Out, frame)
		switch len(frame) {
		case 10:
			c.PauseReading(short, SlowedByQuota)
		case 20:
			paused = c
			c.PauseReading(time.Hour, SlowedByQuota)
		case 40:
			paused.KeepReading()
		case 50:
			seen <- order
		}
	}}, loops(1))
	exchange := func(c *client, size int) {
		c.send(appendFrame(nil, make([]byte, size)))
		c.recv()
	}
	first, other := dial(t, s.addr), dial(t, s.addr)
	began := time.Now()
	exchange(first, 10)
	exchange(first, 20)
	if took := time.Since(began); took < short {
		t.Errorf("it was read again after %v", took)
	}
	first.send(appendFrame(nil, make([]byte, 50)))
	exchange(other, 30)
	exchange(other, 40)
	first.recv()
	if got := <-seen; len(got) != 5 {
		t.Errorf("the sizes of the frames, in the order of reading: %v", got)
	}
}
