package generator

import (
	"errors"
	"fmt"

	"peregrine/bench/measure"
)

func (w *worker) disconnectAll() {
	for _, c := range w.conns {
		c.disconnect()
	}
	w.poll.close()
}

// connectAll opens all connections and fails if any cannot be opened.
func (w *worker) connectAll() error {
	deadline := w.run.nowNs() + int64(connectTimeout)
	for _, c := range w.conns {
		if err := w.dial(c, deadline); err != nil {
			return err
		}
	}
	for pending := w.conns; len(pending) > 0 && w.lastFailure == nil; {
		if c := pending[0]; c.state == connUp && c.greetings == 0 {
			pending = pending[1:]
			continue
		}
		now := w.run.nowNs()
		if now >= deadline {
			return fmt.Errorf("a connection to %s did not open, or got no response", pending[0].server.addr)
		}
		events, err := w.poll.wait(deadline - now)
		if err != nil {
			return fmt.Errorf("poll: %w", err)
		}
		if len(events) > 0 {
			w.serve(events)
			deadline = w.run.nowNs() + int64(greetingTimeout)
		}
	}
	// The first connect of a connection is no reconnect.
	w.brokenCount = 0
	w.cur.Reset()
	return w.lastFailure
}

func (w *worker) dial(c *conn, untilNs int64) error {
	if err := c.dial(); err != nil {
		return err
	}
	c.connectUntilNs = untilNs
	c.wantsWritable = true
	return w.poll.add(c)
}

// fail closes a broken connection, fails its pending requests and schedules a reconnect.
func (w *worker) fail(c *conn, why error) {
	now := w.run.nowNs()
	if c.state == connUp {
		w.brokenCount++
		c.downSinceNs = now
	}
	w.lastFailure = fmt.Errorf("%s: %w", c.server.addr, why)
	c.target.isLost.Store(true)
	w.failPending(c, measure.CodeConnectionLost, why.Error())
	c.disconnect()
	c.retryNs = now + int64(ReconnectPause)
}

// markUnacked records a failed send. Its messages may still have been stored, as with
// FLUSH_DISK_TIMEOUT.
func (w *worker) markUnacked(c *conn, req *request) {
	if w.run.opts.Consumes == ConsumeArriving {
		w.run.unacked.Store(true)
		if !c.stream.markUnacked(req, w.run.opts.Batch) {
			w.run.unackedOverflow.Store(true)
		}
	}
}

// failPending counts all pending requests of c as failed.
func (w *worker) failPending(c *conn, code int32, why string) {
	if c.consumer != nil {
		pending := uint64(0)
		c.table.removeAll(func(r request) {
			w.endConsumerRequest(c, &r, true, w.run.nowNs())
			pending++
		})
		if pending > 0 {
			w.cur.Errors.Add(code, 1, []byte(why))
		}
		return
	}
	n := uint64(0)
	c.table.removeAll(func(r request) {
		n++
		w.markUnacked(c, &r)
	})
	w.waiting -= int(n)
	if n > 0 {
		w.cur.Errors.Add(code, n*uint64(w.run.opts.Batch), []byte(why))
	}
}

// reconnect starts due connects and aborts those that have timed out.
func (w *worker) reconnect(now int64) {
	if w.brokenCount == 0 {
		return
	}
	for _, c := range w.conns {
		if c.state == connConnecting && now >= c.connectUntilNs {
			w.fail(c, errors.New("connect timed out"))
		}
		if c.state == connDown && now >= c.retryNs && w.needed(c) {
			if err := w.dial(c, now+int64(connectTimeout)); err != nil {
				w.fail(c, err)
			}
		}
	}
}

// needed reports whether to reconnect c. After the last send, only consumers reconnect.
func (w *worker) needed(c *conn) bool { return w.sending || (c.consumer != nil && w.pulling) }
