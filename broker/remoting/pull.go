package remoting

import (
	"time"

	"peregrine/broker/acl"
	"peregrine/broker/fetch"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
)

// pullRequest is an accepted pull and the destination of its response.
type pullRequest struct {
	fetch.Request
	ref       netio.ConnRef
	opaque    int32
	enc       wire.Encoding
	holdUntil message.Millis // steady time; 0 until the pull first waits
	tierWaits int            // see coldReaders.park
	principal acl.Principal  // set only with access control
}

// pull serves PULL_MESSAGE and LITE_PULL_MESSAGE on the event loop.
//
// hot: 0 allocs, no locks besides the read locks of the tables and the queue.
func (s *Server) pull(ls *loopState, c *netio.Conn, cmd *wire.Command) {
	h, r := &ls.pullHeader, &ls.pullRequest
	if err := h.Decode(cmd); err != nil {
		ls.reject(c, cmd, wire.NewError(wire.ResponseSystemError, err.Error()))
		return
	}
	r.ref = c.Ref
	r.opaque = cmd.Opaque
	r.enc = cmd.Encoding
	r.holdUntil = 0
	r.tierWaits = 0
	forbidden, err := s.fetch.Accept(h, wire.RequestCode(cmd.Code) == wire.RequestLitePullMessage, &r.Request)
	if err == nil {
		ls.count[countPulls]++
	}
	switch {
	case cmd.IsOneway():
	case err != nil:
		c.Out = r.appendError(c.Out, forbidden, err)
	case !s.runPull(ls, c, r):
		ls.deferPull(s, c, r)
	}
}

// rerun serves or defers a pull that has waited.
//
// hot: 0 allocs on success.
func (s *Server) rerun(ls *loopState, c *netio.Conn, r *pullRequest) {
	if !s.tryRerun(ls, c, r) {
		ls.deferPull(s, c, r)
	}
}

// tryRerun is runPull for a pull that has waited.
func (s *Server) tryRerun(ls *loopState, c *netio.Conn, r *pullRequest) bool {
	if s.access != nil {
		if err := r.reauthorize(c); err != nil {
			c.Out = r.appendError(c.Out, 0, err)
			return true
		}
	}
	if forbidden, err := s.fetch.Revalidate(&r.Request); err != nil {
		c.Out = r.appendError(c.Out, forbidden, err)
		return true
	}
	return s.runPull(ls, c, r)
}

// rejectPull responds with a flow-control error.
func (s *Server) rejectPull(c *netio.Conn, r *pullRequest, err *wire.Error) {
	s.throttled(err.Cause, err.Remark)
	c.Out = wire.AppendPullResponse(c.Out, r.enc, r.opaque, err.Code, err.Remark, nil, 0)
}

// runPull scans the queue and responds, holds the pull, or passes it to a cold reader. It returns
// false if there is no room for the response until MailDrained.
//
// hot: 0 allocs.
func (s *Server) runPull(ls *loopState, c *netio.Conn, r *pullRequest) bool {
	if c.IsBackedUp() {
		return false
	}
	for res := &ls.pullResult; ; {
		if s.fetch.Scan(&r.Request, store.NonBlocking, res) != nil {
			return s.cold.submit(ls, c, r)
		}
		if res.Bytes > netio.LargeResponseBytes && !c.Admit(res.Bytes) {
			clear(res.Mapped)
			return false
		}
		if res.Code == wire.ResponsePullNotFound && r.Suspend > 0 {
			deadline := r.deadline()
			r.Suspend = 0 // a pull is held only once, unless waitsAgain
			if held, grown := ls.hold(s, c, r, deadline); held {
				return true
			} else if grown {
				continue
			}
		}
		s.writePull(ls, c, r, res)
		return true
	}
}

// deadline returns when the pull's hold ends. The first call starts the time.
func (r *pullRequest) deadline() message.Millis {
	if r.holdUntil == 0 {
		r.holdUntil = message.SteadyNow() + message.Millis(r.Suspend.Milliseconds())
	}
	return r.holdUntil
}

// waitsAgain reports whether a pull whose SQL92 filter has rejected the rest of the queue is to be
// held. Every message wakes such a pull, and responding each time would cost a round trip per
// message.
func (r *pullRequest) waitsAgain(res *fetch.Result) bool {
	if !r.IsSQL() {
		return false
	}
	if res.Code == wire.ResponsePullNotFound { // it came to a cold reader only to be parsed
		return r.Suspend > 0
	}
	deadline, now := r.deadline(), message.SteadyNow()
	r.holdUntil = min(deadline, now+skippingHoldMax)
	return r.holdUntil > now && r.Skip(res, time.Duration(r.holdUntil-now)*time.Millisecond)
}

// writePull copies a small response into the output buffer and writes a large one from the mapping.
//
// hot: 0 allocs.
func (s *Server) writePull(ls *loopState, c *netio.Conn, r *pullRequest, res *fetch.Result) {
	s.fetch.Delivered(&r.Request, res)
	c.Out = r.appendHeader(c.Out, res)
	ls.countPull(res.Messages, res.Bytes)
	if res.Bytes > copiedBodyMax {
		c.Writev(res.Mapped)
	} else {
		prefetch(res.Mapped)
		for _, data := range res.Mapped {
			c.Out = append(c.Out, data...)
		}
	}
	clear(res.Mapped)
}

func (ls *loopState) countPull(messages, bytes int) {
	if messages == 0 {
		ls.count[countPullsMissed]++
		return
	}
	ls.count[countPullsFound]++
	ls.count[countPulled] += uint64(messages)
	ls.count[countPulledBytes] += uint64(bytes)
}

// appendHeader encodes the response frame up to its body.
//
// hot: 0 allocs.
func (r *pullRequest) appendHeader(dst []byte, res *fetch.Result) []byte {
	h := wire.PullMessageResponse{
		NextBeginOffset: int64(res.Next), MinOffset: int64(res.Min), MaxOffset: int64(res.Max),
		TopicSysFlag: r.TopicSysFlag, GroupSysFlag: r.GroupSysFlag, SuggestWhichBrokerID: res.Suggested,
	}
	return wire.AppendPullResponse(dst, r.enc, r.opaque, res.Code, res.Status.String(), &h, res.Bytes)
}

func (r *pullRequest) appendError(dst []byte, forbidden int32, err *wire.Error) []byte {
	return wire.AppendPullResponse(dst, r.enc, r.opaque, err.Code, err.Remark, &wire.PullMessageResponse{ForbiddenType: forbidden}, 0)
}

// prefetch reads one byte of each cache line. A queue's records are scattered over the log, and
// this overlaps the cache misses that copying would take one by one. Inlining would let the
// compiler drop the reads.
//
//go:noinline
func prefetch(records [][]byte) (sum byte) {
	const cacheLineBytes = 64
	for _, data := range records {
		for at := 0; at < len(data); at += cacheLineBytes {
			sum += data[at]
		}
	}
	return sum
}
