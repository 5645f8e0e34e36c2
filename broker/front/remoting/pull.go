package remoting

import (
	"context"
	"time"

	"peregrine/broker/fetch"
	"peregrine/broker/front/frontend"
	"peregrine/broker/longpoll"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/quota"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
)

// pullRequest is an accepted pull and the destination of its response. It implements
// frontend.Reader; coldread.go has the part that may block.
type pullRequest struct {
	fetch.Request
	front frontend.Request
	held  longpoll.Held

	conn         *conn
	opaque       int32
	forbidden    int32 // the forbiddenType of an error
	enc          wire.Encoding
	wasTried     bool
	wasDeferred  bool
	droppedBytes int32          // of the result that writeCold has dropped, for which the quota is charged
	holdUntil    message.Millis // steady time; 0 until the pull first waits

	cold         *fetch.Result   // what Run has read, until Try or End
	diskRead     context.Context // for AwaitsDisk; see store.DiskRead
	stopDiskWait func() bool     // set if the latest wait for a wake-up was AwaitsDisk
}

// pull serves PULL_MESSAGE and LITE_PULL_MESSAGE on the event loop.
//
// hot: 0 allocs, no locks besides the read locks of the tables and the queue.
func (c *conn) pull(cmd *wire.Command) {
	ls := c.loop
	if err := ls.pullHeader.Decode(cmd); err != nil {
		c.reject(cmd, wire.NewError(wire.ResponseSystemError, err.Error()))
		return
	}
	r := ls.freePulls.Take()
	r.conn = c
	r.opaque = cmd.Opaque
	r.enc = cmd.Encoding
	r.Account = ls.call.UserAccount()
	r.Conn = c.ID
	r.Seeks = &c.seeks
	r.Restricted = c.server.access != nil && ls.call.IsRestricted()
	forbidden, err := c.server.o.Fetch.Accept(&ls.pullHeader, wire.RequestCode(cmd.Code) == wire.RequestLitePullMessage, &r.Request)
	r.forbidden = forbidden
	if err == nil {
		ls.count[countPulls]++
	}
	switch {
	case cmd.IsOneway():
		r.End(nil)
	case err != nil:
		r.End(err)
	default:
		group, topic := r.Names()
		r.front.Permit = acl.Permit{Principal: ls.call.Principal, Group: wire.Borrow(group), Topic: wire.Borrow(topic)}
		r.front.Bytes = heldPullBytes + r.FilterBytes()
		c.Read(&r.front, r)
	}
}

// Try scans the queue, and responds if that is in memory and has messages.
//
// hot: 0 allocs.
func (r *pullRequest) Try() frontend.Outcome {
	c := r.conn
	if r.cold != nil {
		return r.writeCold()
	}
	if r.wasTried {
		if forbidden, err := c.server.o.Fetch.Revalidate(&r.Request); err != nil {
			r.forbidden = forbidden
			return frontend.Outcome{Err: err}
		}
	}
	r.wasTried = true
	if c.Net.IsBackedUp() {
		return frontend.Outcome{Next: frontend.AwaitsRoom}
	}
	if c.server.o.Quotas.Version() != 0 {
		if outcome, passes := r.awaitQuota(); !passes {
			return outcome
		}
	}

	res := &c.loop.pullResult
	defer res.Release()
	switch err := c.server.o.Fetch.Scan(&r.Request, store.NonBlocking, res); {
	case err != nil && !c.Net.Fits(int(r.droppedBytes)):
		return frontend.Outcome{Next: frontend.AwaitsRoom}
	case err != nil:
		r.front.Lane = frontend.LaneReads
		if c.server.o.Fetch.IsRecent(&r.Request, res) {
			r.front.Lane = frontend.LaneRecentReads
		}
		return frontend.Outcome{Next: frontend.NeedsReader, Bytes: r.coldBytes()}
	case res.Bytes > netio.LargeResponseBytes && !c.Net.Admit(res.Bytes),
		res.Bytes <= netio.LargeResponseBytes && !c.Net.Fits(res.Bytes):
		return frontend.Outcome{Next: frontend.AwaitsRoom}
	case res.Code == wire.ResponsePullNotFound && r.Suspend > 0:
		until := r.deadline()
		// Clear Suspend, so that the pull responds after its wake-up even if it finds nothing. The
		// exceptions are the next two cases.
		r.Suspend = 0
		return frontend.Outcome{Next: frontend.AwaitsMessage, Until: until}
	case r.held.Unfiltered && res.Code == wire.ResponsePullNotFound && r.holdUntil > message.SteadyNow():
		// The pull was woken for a message that its scan had already passed, so there is nothing
		// new. Hold it again until its old deadline.
		return frontend.Outcome{Next: frontend.AwaitsMessage, Until: r.holdUntil}
	case r.waitsAgain(res):
		return frontend.Outcome{Next: frontend.Again}
	}
	r.chargeQuota(res)
	c.writePull(r, res)
	return frontend.Outcome{Next: frontend.Done}
}

func (r *pullRequest) meters() quota.Meters {
	return r.conn.server.o.Quotas.Find(quota.Consume, r.Account, r.Topic())
}

// awaitQuota holds a pull until it may read. An empty response would make a client that does not
// poll think that it is at the end.
//
// hot: 0 allocs.
func (r *pullRequest) awaitQuota() (outcome frontend.Outcome, passes bool) {
	meters := r.meters()
	if !meters.IsLimited() || !r.MayFind() {
		return outcome, true
	}
	left := time.Duration(r.deadline()-message.SteadyNow()) * time.Millisecond
	outcome, passes = r.front.AwaitQuota(&meters, left)
	if passes {
		r.Count, r.QuotaBytes = meters.Clamp(r.Count)
	}
	return outcome, passes
}

// Hold implements frontend.Reader.
//
// hot: 0 allocs, unless the pull waits for the disk.
func (r *pullRequest) Hold(awaits frontend.Step) *wire.Error {
	c := r.conn
	switch {
	case c.Readers() > heldPullsPerConnMax:
		if awaits == frontend.AwaitsRoom && c.Net.IsBackedUp() {
			c.Net.CloseAfterIteration(netio.ErrOutboundHard)
		}
		return frontend.ErrHoldsFull
	case awaits == frontend.AwaitsRoom && !r.wasDeferred:
		r.wasDeferred = true
		c.loop.count[countDeferred]++
	case awaits == frontend.AwaitsDisk:
		c.Net.NoteBacklog()
		// Use context.AfterFunc and not a waiting goroutine. A client that has fallen behind has a
		// pull for each of its queues, and there may be thousands.
		r.stopDiskWait = context.AfterFunc(r.diskRead, r.front.Wake)
	case awaits == frontend.AwaitsMessage:
		r.stopDiskWait = nil
		r.held.Wake = wakePull
		r.held.Owner = r
		if isParked := c.server.o.Fetch.Park(&r.Request, &r.held); !isParked {
			r.front.Wake() // the queue has grown since the scan
		}
	}
	return nil
}

func wakePull(h *longpoll.Held) { h.Owner.(*pullRequest).front.Wake() }

// Unpark implements frontend.Reader.
func (r *pullRequest) Unpark() bool {
	if r.stopDiskWait != nil {
		return r.stopDiskWait()
	}
	return r.conn.server.o.Polls.Remove(&r.held)
}

// Cancelling implements frontend.Reader. A pull takes nothing from other consumers, so it may
// finish.
func (r *pullRequest) Cancelling() {}

var errNoRoom = wire.Busy(wire.CauseOutbound, "[OVERLOAD]too many responses are pending, start flow control for a while")

// Interrupted implements frontend.Reader.
func (r *pullRequest) Interrupted(awaits frontend.Step, rejection *wire.Error) frontend.Outcome {
	c := r.conn
	var err *wire.Error
	switch {
	case !c.Attach():
		return frontend.Outcome{Next: frontend.Done}
	case rejection != nil:
		err = frontend.ForAccount(rejection, c.Net.Account())
	case awaits == frontend.AwaitsDisk:
		// The wait for the disk has ended without records. Answer with an empty result that makes
		// the client pull again at once. After an error the client would pause, although another
		// master may be ready for it.
		r.AskAgain(&c.loop.pullResult)
		c.writePull(r, &c.loop.pullResult)
	case awaits == frontend.AwaitsQuota:
		err = frontend.ErrHoldsFull
	case awaits == frontend.AwaitsRoom:
		err = errNoRoom
		// Close the connection only if this client is at fault. If it is not backed up, the pull
		// has waited for its own cold reads or for memory that other clients hold. A link also
		// counts as backed up while the node that forwards is short of memory.
		if !r.front.Cancelled() && !c.Forwarded && c.Net.IsBackedUp() {
			c.Net.CloseAfterIteration(netio.ErrNotReading)
		}
	}
	if err != nil {
		c.server.front.Throttled(err.Cause, err.Remark)
	}
	if awaits != frontend.AwaitsMessage {
		return frontend.Outcome{Err: err}
	}

	// A hold has timed out, been cancelled or been refused. Scan once more instead of responding
	// here, so that the response has the present offsets of the queue.
	if rejection != nil {
		c.loop.count[countHoldsRejected]++
	}
	// End the hold, so that Try and waitsAgain do not hold the pull again.
	r.holdUntil = message.SteadyNow()
	return frontend.Outcome{Next: frontend.Again}
}

// End implements frontend.Job.
//
// hot: 0 allocs.
func (r *pullRequest) End(err *wire.Error) {
	c := r.conn
	ls := c.loop
	if err != nil && c.Attach() {
		c.Net.Out = r.appendError(c.Net.Out, err)
	}
	r.ReleaseViews()
	*r = pullRequest{}
	ls.freePulls.Put(r, freePullsMax)
}

// hot: 0 allocs.
func (r *pullRequest) chargeQuota(res *fetch.Result) {
	if res.Messages > 0 && r.droppedBytes == 0 && r.conn.server.o.Quotas.Version() != 0 {
		meters := r.meters()
		meters.Charge(res.Messages, res.Bytes)
	}
}

// deadline returns when the pull's hold ends. The first call starts the time.
func (r *pullRequest) deadline() message.Millis {
	if r.holdUntil == 0 {
		r.holdUntil = message.SteadyAfter(r.Suspend)
	}
	return r.holdUntil
}

// waitsAgain reports whether a pull whose filter has rejected the rest of the queue is to be held.
// Every message wakes a pull with SQL92, or one among thousands with tags, and responding each time
// would cost a round trip per message.
func (r *pullRequest) waitsAgain(res *fetch.Result) bool {
	if !r.IsSQL() && !r.held.Unfiltered {
		return false
	}
	// The queue has no new message, and the pull came to a cold reader only to have its filter
	// parsed. Hold it if the client has asked for long polling.
	if res.Code == wire.ResponsePullNotFound {
		return r.Suspend > 0
	}
	deadline, now := r.deadline(), message.SteadyNow()
	r.holdUntil = min(deadline, now+skippingHoldMax)
	return r.holdUntil > now && r.Skip(res, time.Duration(r.holdUntil-now)*time.Millisecond)
}

// writePull responds with res, and counts it.
//
// hot: 0 allocs.
func (c *conn) writePull(r *pullRequest, res *fetch.Result) {
	c.server.o.Fetch.Delivered(&r.Request, res)
	c.loop.countPull(res.Messages, res.Bytes)
	if isBehind := int64(res.Max-res.Next) > int64(r.Count); isBehind {
		c.Net.NoteBacklog()
	}
	var first message.View
	if r.front.Waited() && res.Messages > 0 && message.ParseView(res.Records[0], &first) == nil {
		c.TimeDelivery(&r.front, &first, res.Messages)
	}
	c.Net.Out = r.appendHeader(c.Net.Out, res)
	if res.Bytes <= netio.CopiedBytesMax {
		prefetch(res.Records)
	}
	c.Net.Writev(res.Records, res.Bytes)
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

func (r *pullRequest) appendError(dst []byte, err *wire.Error) []byte {
	h := &wire.PullMessageResponse{ForbiddenType: r.forbidden}
	if err.Cause != 0 {
		// A rejection by flow control has no header, as in Apache RocketMQ, which rejects such a
		// pull before its processor runs.
		h = nil
	}
	return wire.AppendPullResponse(dst, r.enc, r.opaque, err.Code, err.Remark, h, 0)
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
