package generator

import (
	"os"

	"peregrine/bench/requests"
)

// sizedFrames cycles through the frame generators of a size mix. All messages of a batch have the
// same size.
type sizedFrames struct {
	kinds []*requests.Frames
	order []uint8
	at    int
}

func newSizedFrames(o *Options, t *target, salt uint32) (*sizedFrames, error) {
	sizes := o.sizes()
	s, host := &sizedFrames{order: sizes.Order()}, localHost(t.load.ap)
	for i, size := range sizes {
		spec := o.frameSpec(t)
		spec.BodyBytes = size.Bytes
		spec.Content = size.Content
		f, err := requests.NewFrames(spec, host, os.Getpid(), salt+uint32(i))
		if err != nil {
			return nil, err
		}
		s.kinds = append(s.kinds, f)
	}
	return s, nil
}

// next returns the generator for the next request.
//
// hot: 0 allocs
func (s *sizedFrames) next() *requests.Frames {
	f := s.kinds[s.order[s.at]]
	s.at++
	if s.at == len(s.order) {
		s.at = 0
	}
	return f
}

// admit queues the arrivals due by dueNs.
func (w *worker) admit(dueNs, now int64) {
	due, skipped := w.plan.Admit(dueNs, now, w.waiting, w.unfinishedMax, w.cur)
	batch := w.run.opts.Batch
	w.cur.Offered += uint64(due * batch)
	w.cur.Skipped += uint64(skipped * batch)
}

// distribute sends queued arrivals round-robin, skipping connections that are full.
func (w *worker) distribute(now int64) {
	for w.plan.Len > 0 {
		c := w.nextAvailable()
		if c == nil {
			break
		}
		w.compose(c, w.plan.Pop(), now)
		if !c.dirty {
			c.dirty = true
			w.dirty = append(w.dirty, c)
		}
	}
	for _, c := range w.dirty {
		c.dirty = false
		w.flush(c)
	}
	w.dirty = w.dirty[:0]
}

// nextAvailable returns the next connection that can take a request, or nil.
func (w *worker) nextAvailable() *conn {
	for range w.senders {
		c := w.senders[w.nextSender]
		w.nextSender++
		if w.nextSender == len(w.senders) {
			w.nextSender = 0
		}
		if c.canSend() {
			return c
		}
	}
	return nil
}

// drive sends on a closed-loop connection until its in-flight limit is reached or the socket is
// full.
//
// hot: 0 allocs
func (w *worker) drive(c *conn, now int64) {
	for c.state == connUp {
		for w.sending && c.left > 0 && c.canSend() && !w.isAhead(now) {
			c.left--
			if c.left == 0 {
				w.run.limitNs.CompareAndSwap(0, now)
			}
			w.compose(c, now, now)
		}
		if wrote := w.flush(c); !wrote || c.unsent() > 0 {
			return // resumes after a response, or when the socket is writable
		}
	}
}

// isAhead reports whether a closed loop must wait for its consumers.
//
// hot: 0 allocs
func (w *worker) isAhead(now int64) bool {
	if w.run.owed.Load()+w.owed <= w.owedMax {
		return false
	}
	w.nextRetryNs = min(w.nextRetryNs, now+int64(otherWorkersGap))
	return true
}

// compose puts one request into the connection's send buffer.
//
// hot: 0 allocs
func (w *worker) compose(c *conn, intendedNs, now int64) {
	o := &w.run.opts
	if o.ChooseQueue != nil {
		c.queue = o.ChooseQueue()
	}
	delayed := w.delays()
	number := &c.stream.kind(delayed).sent[c.queue]
	frames := c.frames.next()
	opaque := c.table.add(request{intendedNs: intendedNs, sentNs: now, queue: int32(c.queue), sequence: *number, delayed: delayed,
		bytes: int32(frames.Sent)})
	s := requests.Stamp{Run: w.run.id, Stream: w.run.streamOf(c.stream.number, delayed), Sequence: *number, IntendedNs: intendedNs}
	if from := len(c.tx); c.h2 == nil {
		c.tx = frames.Append(c.tx, c.queue, delayed, opaque, w.run.epochMs(now), s)
		c.seal(from)
	} else {
		c.callSend(o, frames, opaque, w.run.epochMs(now), s)
	}
	*number += uint64(o.Batch)
	c.queue++
	if c.queue == len(c.stream.kind(delayed).sent) {
		c.queue = 0
	}
	w.waiting++
	if intendedNs >= w.run.warmNs {
		w.cur.Sent += uint64(o.Batch)
	}
}

// delays reports whether to delay the next message. Delayed messages are evenly spaced.
func (w *worker) delays() bool {
	share := w.run.opts.Delayed
	if share == 0 {
		return false
	}
	w.delayedDue += share
	if w.delayedDue < 1 {
		return false
	}
	w.delayedDue--
	return true
}
