package grpc

import (
	"slices"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/broker/pop"
	"peregrine/internal/message"
	"peregrine/wire"
)

// A response that has been written can still be lost: the connection breaks or falls silent, or the
// client cancels the call first. A renewed message would then stay invisible for hours, because its
// session lives on. So each response with messages has a receipt, which ends in one of these ways:
//
//	its messages are acknowledged soon        nothing to do, which is the usual case
//	the client answers a ping that followed   pop.Service.Confirm
//	the client resets the call                pop.Declined
//	the connection ends                       pop.Unconfirmed
//	the client runs, but shows no receipt     pop.Unconfirmed; see receipt.isLost
//	the client makes no call for too long     pop.Unconfirmed; see Server.silenceMax
//
// The last three apply only to renewed messages. The others return at the time that their client
// chose.
//
// Silence alone proves no loss. The Node SDK runs its listener on the thread that reads its socket,
// so a listener that blocks for a minute delays the answer to the ping by a minute. That answer
// comes after the deadline of the call, and proves nothing either: the client may instead have been
// blocked before the response arrived, and have failed the call without reading its messages. Such
// a late receipt stays until the client acknowledges one of its messages, or until it counts as
// lost.
//
// An answer in time proves only that the client's transport has read the response. The Java SDK
// decodes it on another thread. If that thread does not run until the deadline, as on an overloaded
// machine, the SDK drops the messages and resets the call. So a reset also counts after the answer;
// see receipts.confirmed.
//
// An HTTP/2 proxy answers pings itself. What it has lost shows only in the session's Telemetry
// stream, and so session.doubt gives back the deliveries of a whole period.

// receipt stands for a response that the client may not have read yet.
type receipt struct {
	group, topic string
	count        int            // how many of receipts.handles belong to this receipt
	number       uint32         // see frontend.Stream.Receipt
	renewedFor   *session       // nil unless its messages are renewed
	since        message.Millis // when it was written, or when wait was last called
	activity     uint32         // session.activity at that time
	deadline     time.Time      // of the call; zero without one, or once the client has used a handle
	isLate       bool           // a ping has been answered, but only after the deadline
}

// wait starts the time in which the client must show that it has the response.
//
// hot: 0 allocs.
func (r *receipt) wait() {
	r.since = message.SteadyNow()
	if r.renewedFor != nil {
		r.activity = r.renewedFor.activity.Load()
	}
}

// isLost reports whether the broker should stop waiting for a sign that the client has the
// response. For renewed messages, the client must have gone on with other calls meanwhile, on any
// connection. A client that makes no calls may only be busy, and gets Server.silenceMax.
func (r *receipt) isLost(now message.Millis) bool {
	waited := now - r.since
	switch {
	case waited < receiptTimeout:
		return false
	case r.renewedFor == nil || r.renewedFor.isOver():
		return true
	case r.renewedFor.silence() > r.renewedFor.server.silenceMax():
		return true
	case r.isLate && r.renewedFor.resetsFailedCalls():
		return false
	}
	return r.renewedFor.activity.Load()-r.activity >= receiptActivity
}

// resetsFailedCalls reports whether the client resets a call whose deadline has passed while it was
// blocked, even if the whole response is waiting in its socket. The Node SDK does. Without a reset
// it has the messages, and its listener may go on with long work that does not block.
// Version 1.0.8 of that SDK gives HTTP as its language.
func (c *session) resetsFailedCalls() bool {
	return c.client.Language == wire.LanguageHTTP || c.client.Language == wire.LanguageNodeJS
}

// receipts are those of one connection, oldest first. They belong to its loop.
type receipts struct {
	server *Server
	loop   *frontend.Loop
	conn   *conn // nil for loopState.unprovable

	list    []receipt
	handles []pop.Handle // the handles of all receipts, in the order of list
	next    frontend.Deadline

	pinging  bool           // a ping is unanswered
	pinged   int            // how many receipts of list were written before the ping
	pingedAt message.Millis // when the ping was sent
	// The ping has been unanswered for receiptPoll, so the client is not reading.
	isStalled bool
	closed    bool

	// confirmed has the confirmed responses whose calls may still be reset, by their numbers.
	confirmed     map[uint32]confirmedResponse
	confirmedRoom int // how many handles may be added before pruneConfirmed runs again

	dropsAcks *session // the last recipient on this connection for which mayDropAcks holds, or nil
}

// confirmedResponse is what remains of a receipt after the answer to the ping.
type confirmedResponse struct {
	receipt
	handles []pop.Handle
}

// awaitReceipt follows a response that has been written completely. handles is borrowed.
//
// hot: 0 allocs once the lists have grown.
func (r *receiver) awaitReceipt(handles []pop.Handle, number uint32) {
	c := r.call
	added := receipt{group: r.pop.Group, topic: r.pop.Topic, count: len(handles), number: number, deadline: c.deadline}
	if r.autoRenew {
		added.renewedFor = c.session
	}
	added.wait()
	switch {
	case number != 0:
		c.conn.receipts.add(added, handles)
		if r.autoRenew && c.session.mayDropAcks() {
			c.conn.receipts.dropsAcks = c.session
		}
	case r.autoRenew:
		// There is no receipt number, because the call came through a proxy. A proxy may close its
		// connection after each call, so the loop keeps the receipt instead of the connection.
		c.session.proxied.Store(true)
		c.conn.loop.unprovable.add(added, handles)
	}
}

// hot: 0 allocs once the lists have grown.
func (rs *receipts) add(r receipt, handles []pop.Handle) {
	// The connection can be closed before its last calls are, and then no ping can follow.
	if rs.closed {
		rs.giveBack(&r, handles, pop.Unconfirmed)
		return
	}
	rs.list = append(rs.list, r)
	rs.handles = append(rs.handles, handles...)
	if !rs.next.Scheduled() {
		rs.schedule(r.since + receiptDelay)
	}
}

func (rs *receipts) schedule(earliest message.Millis) {
	rs.loop.Schedule(&rs.next, earliest+receiptDelay-earliest%receiptDelay, rs)
}

// RunOnLoop implements frontend.Task.
func (rs *receipts) RunOnLoop() {
	rs.review(receiptDelay)
	if rs.conn != nil {
		rs.conn.passSlots()
	}
}

// review ends the receipts that are settled or lost, and pings if another has the given age.
//
// hot: 0 allocs if all are settled.
func (rs *receipts) review(age message.Millis) {
	now := message.SteadyNow()
	rs.remove(func(_ int, r *receipt, handles []pop.Handle) bool {
		if !r.isLost(now) {
			return rs.server.Pop.IsSettled(r.group, r.topic, handles)
		}
		rs.giveBack(r, handles, pop.Unconfirmed)
		return true
	})
	rs.isStalled = rs.pinging && now-rs.pingedAt >= receiptPoll
	if len(rs.list) > 0 && !rs.pinging && now-rs.list[0].since >= age {
		rs.ping()
	}
	rs.scheduleNext()
}

func (rs *receipts) scheduleNext() {
	switch {
	case len(rs.list) == 0:
		rs.loop.Unschedule(&rs.next)
	case rs.pinging || rs.list[0].isLate:
		rs.schedule(message.SteadyNow() + receiptPoll)
	default:
		rs.schedule(rs.list[0].since + receiptDelay)
	}
}

func (rs *receipts) ping() {
	rs.pinging = true
	rs.pinged = len(rs.list)
	rs.pingedAt = message.SteadyNow()
	// The receipts without a connection are for calls that came through a proxy. The proxy would
	// answer a ping itself, which proves nothing. So confirm them without a ping; session.doubt
	// covers what a proxy loses.
	if rs.conn == nil {
		rs.confirm()
	} else {
		rs.conn.front.Streams.Ping(rs.answered)
	}
}

func (rs *receipts) answered() {
	// The answer can arrive after this broker has stopped serving the connection.
	if rs.closed {
		return
	}
	rs.confirm()
	rs.scheduleNext()
	rs.conn.passSlots()
}

// confirmation holds the arguments of pop.Service.Confirm.
type confirmation struct {
	group, topic string
	recipient    pop.Recipient
}

// confirm ends the receipts that have preceded the ping.
func (rs *receipts) confirm() {
	batches := map[confirmation][]pop.Handle{}
	pinged := rs.pinged
	rs.pinging = false
	rs.isStalled = false
	rs.remove(func(index int, r *receipt, handles []pop.Handle) bool {
		switch {
		case index >= pinged:
			// The answer says nothing about a response that was written after the ping.
			return false
		case r.renewedFor == nil:
			return true
		case rs.conn != nil && !r.deadline.IsZero() && time.Since(r.deadline) > deadlineSlack:
			if !r.isLate {
				r.isLate = true
				r.wait()
			}
			return false
		}
		key := confirmation{r.group, r.topic, r.renewedFor.recipient}
		batches[key] = append(batches[key], handles...)
		rs.keepConfirmed(r, handles)
		return true
	})
	if len(batches) == 0 {
		return
	}
	// Confirm takes the subscription's lock, so it must not run on the loop. These goroutines
	// cannot pile up: while they wait for the lock, no pop can make new deliveries, and the quota
	// of deliveries bounds the existing ones.
	pops := rs.server.Pop
	rs.server.Front.Go(func() {
		for key, handles := range batches {
			pops.Confirm(key.group, key.topic, handles, key.recipient)
		}
	})
}

// keepConfirmed adds a response to receipts.confirmed. handles is borrowed.
func (rs *receipts) keepConfirmed(r *receipt, handles []pop.Handle) {
	if rs.conn == nil {
		return // a proxy passes on no reset of a finished call
	}
	rs.confirmedRoom -= len(handles)
	if rs.confirmedRoom < 0 {
		rs.pruneConfirmed()
	}
	rs.confirmed[r.number] = confirmedResponse{*r, slices.Clone(handles)}
}

// pruneConfirmed forgets the responses that are settled, or whose deadline has long passed. It runs
// again when the rest has doubled, which keeps the work linear. No budget counts this memory, so it
// keeps about unconfirmedMax handles, and twice as many can gather until the next run. By default,
// the Java SDK holds only 1,024 messages.
func (rs *receipts) pruneConfirmed() {
	kept := map[uint32]confirmedResponse{}
	count := 0
	for number, r := range rs.confirmed {
		mayBeReset := time.Since(r.deadline) < receiptTimeout.Duration()
		if mayBeReset && count < unconfirmedMax && !rs.server.Pop.IsSettled(r.group, r.topic, r.handles) {
			kept[number] = r
			count += len(r.handles)
		}
	}
	rs.confirmed = kept
	rs.confirmedRoom = count
}

// noteUse follows a request that has a handle, such as an ack. The client can know the handle only
// from the response, so it also has the other messages of that response, and the answer to the next
// ping confirms them however late it comes.
//
// hot: 0 allocs, and no search while the client answers its pings in time.
func (rs *receipts) noteUse(group, topic string, h pop.Handle) {
	if len(rs.list) == 0 || !(rs.isStalled || rs.list[0].isLate) {
		return
	}
	rest := rs.handles
	for i := range rs.list {
		r := &rs.list[i]
		if r.group == group && r.topic == topic && slices.Contains(rest[:r.count], h) {
			r.deadline = time.Time{}
			r.wait()
			return
		}
		rest = rest[r.count:]
	}
}

// cancel gives back the messages of a call that the client has reset.
func (rs *receipts) cancel(number uint32) {
	if r, ok := rs.confirmed[number]; ok {
		delete(rs.confirmed, number)
		rs.giveBack(&r.receipt, r.handles, pop.Declined)
	}
	if !slices.ContainsFunc(rs.list, func(r receipt) bool { return r.number == number }) {
		return
	}
	rs.remove(func(_ int, r *receipt, handles []pop.Handle) bool {
		if r.number == number {
			rs.giveBack(r, handles, pop.Declined)
		}
		return r.number == number
	})
}

// close follows the end of the connection.
func (rs *receipts) close() {
	rs.closed = true
	rs.loop.Unschedule(&rs.next)
	rs.remove(func(_ int, r *receipt, handles []pop.Handle) bool {
		if !rs.server.Pop.IsSettled(r.group, r.topic, handles) {
			rs.giveBack(r, handles, pop.Unconfirmed)
		}
		return true
	})
	if rs.dropsAcks != nil {
		rs.dropsAcks.doubt(message.Millis(rs.server.Config.Get().RenewMaxTimeMillis).Duration())
	}
}

// mayDropAcks reports whether the client may never repeat an ack that has failed. Its confirmed
// deliveries then end with their connection too, as in Apache RocketMQ. The Rust SDK repeats only
// its oldest failed request, and does so for ever if that has a stale handle (AckEntryProcessor).
// With its FIFO accelerator it repeats none.
//
// hot: 0 allocs.
func (c *session) mayDropAcks() bool { return c.client.Language == wire.LanguageRust }

func (rs *receipts) giveBack(r *receipt, handles []pop.Handle, why pop.Cause) {
	// Do not give back unconfirmed messages whose invisible time the client has chosen. Such a
	// client may close its connection and acknowledge them later on a new connection.
	if r.renewedFor != nil || why != pop.Unconfirmed {
		rs.loop.GiveBackHandles(r.group, r.topic, slices.Clone(handles), why)
	}
}

// remove drops the receipts for which ends returns true. That borrows its arguments.
//
// hot: 0 allocs.
func (rs *receipts) remove(ends func(index int, r *receipt, handles []pop.Handle) bool) {
	list, handles := rs.list[:0], rs.handles[:0]
	rest, pinged := rs.handles, 0
	for i := range rs.list {
		r := &rs.list[i]
		own := rest[:r.count]
		rest = rest[r.count:]
		if ends(i, r, own) {
			continue
		}
		list = append(list, *r)
		handles = append(handles, own...)
		if i < rs.pinged {
			pinged++
		}
	}

	// An idle connection must not keep the memory of a burst, which no budget counts.
	if len(list) == 0 && cap(handles) > listKeepMax {
		list, handles = nil, nil
	}
	rs.list = list
	rs.handles = handles
	rs.pinged = pinged
}

// telemetryEnded follows a Telemetry stream. A proxy that has lost the client aborts it, and has
// then lost the responses that it had yet to pass on. If the stream has come through another node,
// the end of the link hides what has happened.
func (c *session) telemetryEnded(aborted, withConnection bool) {
	if aborted || (withConnection && c.proxied.Load()) {
		c.doubt(proxyDelayMax)
	}
}

// doubt gives back the messages that were delivered within the given time and are still renewed,
// and ends the polls, which would deliver more in the same way. It does not block, and uses one
// goroutine at a time.
func (c *session) doubt(within time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.doubtWithin = max(c.doubtWithin, within)
	if c.doubting {
		return
	}
	c.doubting = true
	began := time.Now()
	c.server.Front.Go(func() {
		for within := c.takeDoubt(); within > 0; within = c.takeDoubt() {
			c.eachCall((*call).endRenewedPoll)
			c.server.Pop.Doubt(c.client.Conn, within+time.Since(began))
		}
	})
}

func (c *session) takeDoubt() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	within := c.doubtWithin
	c.doubtWithin = 0
	c.doubting = within > 0
	return within
}

func (c *call) endRenewedPoll() {
	if c.receiver != nil && c.receiver.autoRenew {
		c.receiver.pop.Cancel()
	}
}
