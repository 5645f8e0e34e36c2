package remoting

import (
	"sync/atomic"
	"time"

	"peregrine/broker/produce"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/wire"
)

// pendingAck is a stored send whose response waits for the gate.
type pendingAck struct {
	end    message.PhyOffset
	ref    netio.ConnRef
	since  int64 // time of the append, in Unix nanoseconds
	opaque int32
	enc    wire.Encoding
	size   int32 // length of the encoded response
}

// deadline returns when the response is due at the latest, and its code then.
func (w *pendingAck) deadline(s *Server) (message.Millis, wire.ResponseCode) {
	timeout, code := s.produce.AckTimeout(w.end)
	return message.Millis(w.since/1e6) + timeout, code
}

// ackQueue holds a loop's pending responses in log order. They are encoded at append time, when all
// their fields are known, and stored back to back. An error or a timeout replaces the encoded
// response.
//
// Only waiting may be accessed from outside the loop.
type ackQueue struct {
	queue    []pendingAck // queue[head:] is pending
	head     int
	bytes    []byte // bytes[at:] holds their responses
	at       int
	bytesMax int

	waiting atomic.Int64 // len(queue[head:]), for postAcked
	timer   *time.Timer  // fires at the oldest deadline; nil until first needed
	armed   bool
}

// full reports whether the queue is at its limit once the sends in the current batch are added.
func (a *ackQueue) full(batched int) bool {
	return len(a.queue)-a.head+batched >= pendingAcksMax || len(a.bytes)-a.at > a.bytesMax
}

// queueAck encodes the response to a stored send and queues it.
//
// hot: 0 allocs once the queue has grown.
func (ls *loopState) queueAck(s *Server, to *sender, r *produce.Result, appended time.Time) {
	a := &ls.acks
	start, since := len(a.bytes), message.SteadyNanos(appended)
	a.bytes = s.appendSendResponse(a.bytes, &ls.codec, to, r, wire.ResponseSuccess)
	a.queue = append(a.queue, pendingAck{
		end: r.End(), ref: to.conn.Ref, opaque: to.opaque, enc: to.enc, size: int32(len(a.bytes) - start),
		since: since,
	})
	a.waiting.Store(int64(len(a.queue) - a.head))
}

// releaseAcks writes the responses that the gate has passed, or fails all of them after a sync
// error or the loss of the master's role.
//
// hot: 0 allocs.
func (ls *loopState) releaseAcks(s *Server) {
	if err := s.gate.Err(); err != nil {
		ls.failAcks(s, produce.StoreError(err))
		return
	}
	a, acked := &ls.acks, s.gate.Acked()
	now := message.SteadyNanos(time.Now())
	for a.head < len(a.queue) && a.queue[a.head].end <= acked {
		w := &a.queue[a.head]
		ls.syncWait.Took(time.Duration(now-w.since), 1)
		ls.sendTime.Took(time.Duration(now-w.since), 1)
		if c := ls.loop.Conn(w.ref); c != nil {
			c.Out = append(c.Out, a.bytes[a.at:a.at+int(w.size)]...)
		}
		a.pop()
	}
	a.update(s, ls)
}

// expireAcks responds to overdue sends. They are stored, but not known to be durable or replicated.
func (ls *loopState) expireAcks(s *Server) {
	a := &ls.acks
	ls.releaseAcks(s) // while the timer counts as armed
	a.armed = false
	for now := message.SteadyNow(); a.head < len(a.queue); a.pop() {
		w := &a.queue[a.head]
		deadline, code := w.deadline(s)
		if deadline > now {
			break
		}
		if c := ls.loop.Conn(w.ref); c != nil {
			c.Out = appendRecoded(c.Out, a.bytes[a.at:a.at+int(w.size)], code, &ls.recode)
		}
		if code == wire.ResponseFlushSlaveTimeout {
			ls.count[countSlaveTimeouts]++
		} else {
			ls.count[countFlushTimeouts]++
		}
	}
	a.update(s, ls)
}

func (ls *loopState) failAcks(s *Server, r *wire.Error) {
	a := &ls.acks
	for ; a.head < len(a.queue); a.pop() {
		w := &a.queue[a.head]
		if c := ls.loop.Conn(w.ref); c != nil {
			c.Out = wire.AppendResponse(c.Out, w.enc, w.opaque, r.Code, r.Remark, nil, nil)
		}
	}
	a.update(s, ls)
}

func (a *ackQueue) pop() {
	a.at += int(a.queue[a.head].size)
	a.head++
}

// update compacts the queue when over half of it is done, publishes its length and arms the
// timer.
func (a *ackQueue) update(s *Server, ls *loopState) {
	if left := len(a.queue) - a.head; a.head > left {
		copy(a.queue, a.queue[a.head:])
		a.queue = a.queue[:left]
		a.head = 0
		n := copy(a.bytes, a.bytes[a.at:])
		a.bytes = a.bytes[:n]
		a.at = 0
	}
	left := len(a.queue) - a.head
	a.waiting.Store(int64(left))
	if left == 0 || a.armed {
		return
	}
	deadline, _ := a.queue[a.head].deadline(s)
	wait := max(time.Duration(deadline-message.SteadyNow())*time.Millisecond, time.Millisecond)
	a.armed = true
	if a.timer == nil {
		index := ls.loop.Index
		a.timer = time.AfterFunc(wait, func() { s.net.Post(index, netio.Mail{Kind: netio.MailRerun, Held: a}) })
		return
	}
	a.timer.Reset(wait)
}

// appendRecoded appends a copy of a response frame with a different code.
func appendRecoded(dst, frame []byte, code wire.ResponseCode, d *wire.Decoder) []byte {
	var cmd wire.Command
	if err := d.Decode(frame[4:], &cmd); err != nil {
		panic("BUG: remoting: cannot decode a queued response: " + err.Error())
	}
	cmd.Code = int32(code)
	return wire.AppendCommand(dst, &cmd)
}

// postAcked is the gate's subscriber. It wakes the loops that have pending responses.
func (s *Server) postAcked(upTo message.PhyOffset) {
	for i, ls := range s.loops {
		if ls.acks.waiting.Load() > 0 {
			s.net.Post(i, netio.Mail{Kind: netio.MailFlushed, Pos: int64(upTo)})
		}
	}
}

// waitingForSync returns the number of pending responses on all loops.
func (s *Server) waitingForSync() (n int64) {
	for _, ls := range s.loops {
		n += ls.acks.waiting.Load()
	}
	return n
}
