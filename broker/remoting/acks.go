package remoting

import (
	"sync/atomic"
	"time"

	"peregrine/broker/produce"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/wire"
)

// syncAnswer is one send of a loop that waits for the flushed position to cover it.
type syncAnswer struct {
	end      message.PhyOffset
	ref      netio.ConnRef
	since    int64 // UnixNano of its append
	deadline message.Millis
	opaque   int32
	enc      wire.Encoding
	size     int32 // bytes of its prepared answer
}

// syncAnswers is a loop's queue of sends that wait for a sync, in the order of the log. Their answers are written when
// they are appended, since everything that they say is known then, and lie back to back in one byte queue. A refusal or
// a time-out replaces the prepared answer.
//
// Only its loop touches it, besides waiting.
type syncAnswers struct {
	queue []syncAnswer // queue[head:] waits
	head  int
	bytes []byte // answers of queue[head:] from at on
	at    int

	waiting atomic.Int64 // len(queue[head:]), for the flusher: whom to tell
	timer   *time.Timer  // fires at the oldest deadline; nil until first needed
	armed   bool
}

// full says that no further send may be admitted in SYNC_FLUSH, with admitted ones of this turn still to come.
func (a *syncAnswers) full(admitted int) bool { return len(a.queue)-a.head+admitted >= syncAnswersMax }

// queueAck encodes the response to a stored send and queues it.
//
// hot: 0 allocs once the queue has grown.
func (ls *loopState) queueAck(s *Server, to *sender, r *produce.Result, appended time.Time) {
	a := &ls.answers
	start := len(a.bytes)
	a.bytes = s.appendSendResponse(a.bytes, &ls.codec, to, r, wire.ResponseSuccess)
	a.queue = append(a.queue, syncAnswer{
		end: r.End(), ref: to.conn.Ref, opaque: to.opaque, enc: to.enc, size: int32(len(a.bytes) - start),
		since: appended.UnixNano(), deadline: message.Millis(appended.UnixMilli() + s.produce.AckTimeout().Milliseconds()),
	})
	a.waiting.Store(int64(len(a.queue) - a.head))
}

// answerFlushed answers every send that flushed covers.
//
// hot: 0 allocs.
func (ls *loopState) releaseAcks(s *Server) {
	if err := s.gate.Err(); err != nil {
		ls.refuseAll(s, produce.StoreError(err))
		return
	}
	a, acked := &ls.answers, s.gate.Acked()
	now := time.Now().UnixNano()
	for a.head < len(a.queue) && a.queue[a.head].end <= acked {
		w := &a.queue[a.head]
		ls.syncWait.Took(time.Duration(now-w.since), 1)
		if c := ls.loop.Conn(w.ref); c != nil {
			c.Out = append(c.Out, a.bytes[a.at:a.at+int(w.size)]...)
		}
		a.pop()
	}
	a.settle(s, ls)
}

// answerOverdue answers the sends whose deadline passed: they are stored, and nobody knows yet how durably.
func (ls *loopState) answerOverdue(s *Server) {
	a := &ls.answers
	a.armed = false
	for now := now(); a.head < len(a.queue) && a.queue[a.head].deadline <= now; a.pop() {
		w := &a.queue[a.head]
		if c := ls.loop.Conn(w.ref); c != nil {
			c.Out = appendRecoded(c.Out, a.bytes[a.at:a.at+int(w.size)], wire.ResponseFlushDiskTimeout, &ls.recode)
		}
		ls.count[countFlushTimeouts]++
	}
	a.settle(s, ls)
}

// refuseAll answers every waiting send with r: a sync failed, and with it their durability.
func (ls *loopState) refuseAll(s *Server, r *wire.Error) {
	a := &ls.answers
	for ; a.head < len(a.queue); a.pop() {
		w := &a.queue[a.head]
		if c := ls.loop.Conn(w.ref); c != nil {
			c.Out = wire.AppendResponse(c.Out, w.enc, w.opaque, r.Code, r.Remark, nil, nil)
		}
	}
	a.settle(s, ls)
}

func (a *syncAnswers) pop() {
	a.at += int(a.queue[a.head].size)
	a.head++
}

// settle moves what waits to the front when more is done than left, publishes the count and sees to the timer.
func (a *syncAnswers) settle(s *Server, ls *loopState) {
	if left := len(a.queue) - a.head; a.head > left {
		copy(a.queue, a.queue[a.head:])
		a.queue, a.head = a.queue[:left], 0
		n := copy(a.bytes, a.bytes[a.at:])
		a.bytes, a.at = a.bytes[:n], 0
	}
	left := len(a.queue) - a.head
	a.waiting.Store(int64(left))
	if left == 0 || a.armed {
		return
	}
	wait := max(time.Duration(a.queue[a.head].deadline-now())*time.Millisecond, time.Millisecond)
	a.armed = true
	if a.timer == nil {
		index := ls.loop.Index
		a.timer = time.AfterFunc(wait, func() { s.net.Post(index, netio.Mail{Kind: netio.MailRerun, Held: a}) })
		return
	}
	a.timer.Reset(wait)
}

// appendRecoded writes the prepared answer frame once more with another code, its fields untouched.
func appendRecoded(dst, frame []byte, code wire.ResponseCode, d *wire.Decoder) []byte {
	var cmd wire.Command
	if err := d.Decode(frame[4:], &cmd); err != nil {
		panic("BUG: remoting: own answer does not decode: " + err.Error())
	}
	cmd.Code = int32(code)
	return wire.AppendCommand(dst, &cmd)
}

// postAcked is called by the flusher after each sync: it tells the loops whose answers wait and lets the dispatcher go on.
func (s *Server) postAcked(upTo message.PhyOffset) {
	for i, ls := range s.loops {
		if ls.answers.waiting.Load() > 0 {
			s.net.Post(i, netio.Mail{Kind: netio.MailFlushed, Pos: int64(upTo)})
		}
	}
}

// waitingForSync is how many sends of all loops wait for the flusher.
func (s *Server) waitingForSync() (n int64) {
	for _, ls := range s.loops {
		n += ls.answers.waiting.Load()
	}
	return n
}
