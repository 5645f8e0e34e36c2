//go:build !portable

package netio

import (
	"bytes"
	"testing"
	"time"

	"peregrine/internal/testutil"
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

func TestAResetDropsNoInputOfAStoppedConnection(t *testing.T) {
	const requests = 70
	var stopped *Conn
	frames := 0
	served := make(chan int, 2)
	s := startServer(t, &scripted{
		frame: func(c *Conn, frame []byte) {
			c.Out = appendFrame(c.Out, frame)
			if stopped == nil {
				stopped = c
				c.StopReading(SlowedByFlush)
			} else if c == stopped {
				frames++
			}
		},
		mail:   func(*Loop, Mail) { stopped.ResumeReading() },
		closed: func(*Conn, error) { served <- frames },
	}, nil)
	c, other := dial(t, s.addr), dial(t, s.addr)
	awaitWakers(t, s)
	c.ping(1)
	c.send(bytes.Repeat(appendFrame(nil, frameOf(1, 1000)), requests))
	raw, _ := c.SyscallConn()
	testutil.Eventually(t, "the arrival of the requests", func() bool {
		queued := 0
		raw.Control(func(fd uintptr) { queued, _ = socketQueued(int(fd)) })
		return queued == 0
	})
	c.reset()
	other.ping(2)
	other.ping(3)
	s.Post(0, Mail{Kind: MailRerun})
	if n := <-served; n != requests {
		t.Errorf("%d of %d requests were served", n, requests)
	}
}
