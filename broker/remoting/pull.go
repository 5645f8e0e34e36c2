package remoting

import (
	"time"

	"peregrine/broker/acl"
	"peregrine/broker/fetch"
	"peregrine/broker/quota"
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
	turn      quota.Turn
	principal acl.Principal // set only with access control
}

// pull serves PULL_MESSAGE and LITE_PULL_MESSAGE on the event loop.
//
// hot: 0 allocs, no locks besides the read locks of the tables and the queue.
func (c *conn) pull(cmd *wire.Command) {
	h, r := &c.loop.pullHeader, &c.loop.pullRequest
	if err := h.Decode(cmd); err != nil {
		c.reject(cmd, wire.NewError(wire.ResponseSystemError, err.Error()))
		return
	}
	r.ref = c.Net.Ref
	r.opaque = cmd.Opaque
	r.enc = cmd.Encoding
	r.holdUntil = 0
	r.tierWaits = 0
	r.Account = c.loop.call.UserAccount()
	r.turn = quota.Turn{}
	r.QuotaBytes = 0
	forbidden, err := c.server.fetch.Accept(h, wire.RequestCode(cmd.Code) == wire.RequestLitePullMessage, &r.Request)
	if err == nil {
		c.loop.count[countPulls]++
	}
	switch {
	case cmd.IsOneway():
	case err != nil:
		c.Net.Out = r.appendError(c.Net.Out, forbidden, err)
	case !c.runPull(r):
		c.deferPull(r)
	}
}

// rerun serves or defers a pull that has waited.
//
// hot: 0 allocs on success.
func (c *conn) rerun(r *pullRequest) {
	if !c.tryRerun(r) {
		c.deferPull(r)
	}
}

// tryRerun is runPull for a pull that has waited.
func (c *conn) tryRerun(r *pullRequest) bool {
	if c.server.access != nil {
		if err := r.reauthorize(c.Net); err != nil {
			c.Net.Out = r.appendError(c.Net.Out, 0, err)
			return true
		}
	}
	if forbidden, err := c.server.fetch.Revalidate(&r.Request); err != nil {
		c.Net.Out = r.appendError(c.Net.Out, forbidden, err)
		return true
	}
	return c.runPull(r)
}

// rejectPull responds with a flow-control error.
func (c *conn) rejectPull(r *pullRequest, err *wire.Error) {
	c.server.front.Throttled(err.Cause, err.Remark)
	c.Net.Out = wire.AppendPullResponse(c.Net.Out, r.enc, r.opaque, err.Code, err.Remark, nil, 0)
}

// runPull scans the queue and responds, holds the pull, or passes it to a cold reader. It returns
// false if there is no room for the response until MailDrained.
//
// hot: 0 allocs.
func (c *conn) runPull(r *pullRequest) bool {
	if c.Net.IsBackedUp() {
		return false
	}
	for res := &c.loop.pullResult; ; {
		if c.server.quotas.Version() != 0 && !c.passesQuota(r) {
			return true
		}
		if c.server.fetch.Scan(&r.Request, store.NonBlocking, res) != nil {
			return c.server.cold.submit(c, r)
		}
		if res.Bytes > netio.LargeResponseBytes && !c.Net.Admit(res.Bytes) {
			clear(res.Mapped)
			return false
		}
		if res.Code == wire.ResponsePullNotFound && r.Suspend > 0 {
			deadline := r.deadline()
			r.Suspend = 0 // a pull is held only once, unless waitsAgain
			if held, grown := c.hold(r, deadline); held {
				return true
			} else if grown {
				continue
			}
		}
		c.writePull(r, res)
		return true
	}
}

// deadline returns when the pull's hold ends. The first call starts the time.
func (r *pullRequest) deadline() message.Millis {
	if r.holdUntil == 0 {
		r.holdUntil = message.SteadyAfter(r.Suspend)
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
func (c *conn) writePull(r *pullRequest, res *fetch.Result) {
	c.server.delivered(r, res)
	c.Net.Out = r.appendHeader(c.Net.Out, res)
	c.loop.countPull(res.Messages, res.Bytes)
	if res.Bytes > copiedBodyMax {
		c.Net.Writev(res.Mapped)
	} else {
		prefetch(res.Mapped)
		for _, data := range res.Mapped {
			c.Net.Out = append(c.Net.Out, data...)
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
