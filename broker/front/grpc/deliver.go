package grpc

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/pop"
	"peregrine/internal/message"
	"peregrine/netio/h2"
)

var (
	statusNoMessage = &pb.Status{Code: pb.Code_MESSAGE_NOT_FOUND, Message: "no new message"}
	receivedOK      = appendStatusResponse(nil, statusOK)
)

// respondWithoutMessages ends a receive.
//
// hot: 0 allocs.
func (c *call) respondWithoutMessages(status *pb.Status) {
	if c.isDone() {
		return
	}
	response := appendStatusResponse(c.conn.loop.out[:0], status)
	c.conn.loop.keepOut(response)
	c.stream.Send(response)
	// Apache's proxy rejects an unauthorized call before ReceiveMessageActivity runs, and so sends
	// no delivery time after the status.
	if status.Code == pb.Code_UNAUTHORIZED {
		c.finish(h2.OK, "")
	} else {
		c.endReceive()
	}
}

// endReceive sends the delivery time, which is the last response.
//
// hot: 0 allocs.
func (c *call) endReceive() {
	if c.isDone() {
		return
	}
	response := appendTimestamp(c.conn.loop.out[:0], deliveryTimestampField, c.conn.server.Now())
	c.conn.loop.keepOut(response)
	c.stream.Send(response)
	c.finish(h2.OK, "")
}

// deliver responds with the messages of the pop. The bodies go to the socket from their views.
//
// hot: 0 allocs, unless another goroutine must encode them.
func (r *receiver) deliver() {
	c, result := r.call, &r.pop.Result
	l := c.conn.loop
	inflates := false
	for i := range result.Messages {
		m := &result.Messages[i]
		r.handles = append(r.handles, m.Handle)
		r.recordBytes += len(m.Record)
		inflates = inflates || needsInflating(&m.View)
	}
	e := r.encoder()
	if inflates || (!e.checksCRC32 && r.recordBytes > encodedBytesMax) {
		r.encodeOffLoop()
		return
	}

	c.stream.Send(receivedOK)
	c.conn.front.Net.Borrow(r.recordBytes)
	// A failed write closes the call within Send, and that releases the result.
	for !c.isDone() && r.sent < len(r.handles) {
		m := &result.Messages[r.sent]
		body := storedBody(&m.View)
		head := e.appendHead(l.out[:0], receivedMessageField, &m.View, body, m)
		l.keepOut(head)
		r.sent++
		c.stream.SendWithBody(head, body.bytes)
	}
	c.conn.front.Net.EndBorrow()
	result.Release()
	c.endReceive()
}

func (r *receiver) encoder() encoder {
	c := r.call
	return encoder{Server: c.conn.server, topic: r.topic, checksCRC32: checksCRC32(c.language, c.version), bodies: c.session.bodies}
}

// piece is a part of the response to a receive.
type piece struct {
	messages  []encodedMessage
	bodyBytes int  // of these messages, as they are sent
	inflated  int  // receiver.inflated after these messages
	isFirst   bool // no message of the result has been sent
	hasViews  bool // see receiver.hasCopies
	isLast    bool // any further messages of the result are left for another receive
	// needsRoom, if not 0, is payload.needsRoom of the message that follows.
	needsRoom int
	// problem, if not empty, says why the client may be unable to take the only message.
	problem string
}

// encodedMessage is a result of encoder.appendHead, with the body that follows it.
type encodedMessage struct{ head, body []byte }

// encodeOffLoop delivers the next piece of a result whose digests or decompression would take too
// long for the loop. A small record can inflate to 16 MiB, so each piece waits until the client has
// taken the previous piece.
func (r *receiver) encodeOffLoop() {
	c := r.call
	// The other goroutine must not read r.sent, which the loop resets if the stream closes.
	rest := r.pop.Result.Messages[r.sent:]
	e := r.encoder()
	next := piece{inflated: r.inflated, isFirst: r.sent == 0, hasViews: !r.hasCopies}
	nc, reserved := c.conn.front.Net, r.needsRoom
	work := func() error {
		defer c.conn.beginCostly()()
		// While memory for responses is short, the pop was admitted by its stored size. So the
		// bodies then stay compressed, unless they are small.
		next.encode(e, rest, nc.ResponseBytesMax(), reserved)
		return nil
	}

	// Neither the views of the pop nor a reservation may wait for a client. So a piece that has one
	// of them cannot use a control worker, which pauses the jobs of a connection whose client does
	// not read.
	run, size := c.onWorker, 0
	if next.hasViews || reserved > 0 {
		run = c.onGoroutine
		size = r.recordBytes + reserved
	}
	nc.Reserve(size, true)
	r.encoding = true
	run(r.recordBytes, work, func(err error) {
		if !nc.Closed() {
			nc.Release(size, true)
		}
		r.endStep(err == nil, err, func() { r.sendPiece(&next) })
	})
}

// endStep follows the encoding of a piece, or a wait for room. It calls proceed if that step has
// succeeded and the stream is open. err is nil for a step that has only run out of time.
func (r *receiver) endStep(ok bool, err error, proceed func()) {
	c := r.call
	r.encoding = false
	switch {
	case c.stream == nil:
		// The stream has closed during the step, so receiver.closed could not release the result.
		// Release it now.
		r.pop.Result.Release()
	case ok:
		proceed()
	case r.sent > 0:
		// The status OK has already been sent, so an error cannot be reported. End the response
		// normally, with fewer messages.
		c.endReceive()
	case err != nil:
		c.fail(err)
	default:
		c.respondWithoutMessages(statusNoMessage)
	}
}

// continueWithRoom encodes the next piece once the memory for responses has room for its first
// body. Without that wait, a few dozen consumers of bodies with 16 MiB of content would exceed the
// broker's memory. If no room comes in time, the receive ends, and receiver.closed gives the unsent
// messages back without counting an attempt.
func (r *receiver) continueWithRoom() {
	c := r.call
	// Leave half of the invisible time to the application, and half of the call's time for the
	// transfer. Messages that have been sent already must not wait at all, because the SDKs pass
	// them on only when the receive ends.
	wait := r.pop.Invisible / 2
	if r.sent > 0 {
		wait = 0
	} else if !c.deadline.IsZero() {
		wait = min(wait, time.Until(c.deadline)/2)
	}
	r.encoding = true
	c.conn.front.AwaitRoom(r.needsRoom, wait, func(fits bool) { r.endStep(fits, nil, r.encodeOffLoop) })
}

// encode adds unsent messages to p until their decompressed bodies reach encodedBytesMax.
// roomBytes, if not 0, replaces plainBytesMax because memory for responses is short. reserved,
// if not 0, is the room that the loop has reserved for the first body. encode stops before a body
// that lacks room, and replaces the views of the remaining messages with copies.
//
// A message that the client may be unable to take gets a receive of its own. The SDKs drop all
// messages of a receive if one message fails, so its neighbours would fail with it in every
// attempt, and become dead letters with it.
func (p *piece) encode(e encoder, rest []pop.Message, roomBytes, reserved int) {
	bytesMax := cmp.Or(roomBytes, plainBytesMax)
	for end := p.inflated + encodedBytesMax; p.inflated < end && !p.isLast && len(rest) > 0; rest = rest[1:] {
		m := &rest[0]
		body := e.bodyOf(&m.View, room{plainBytes: max(bytesMax-p.inflated, 0), bytesMax: cmp.Or(reserved, bytesMax),
			isReserved: reserved > 0, isShort: roomBytes > 0 && reserved == 0})
		if body.needsRoom > 0 {
			p.needsRoom = body.needsRoom
			break
		}
		reserved = 0
		head := e.appendHead(nil, receivedMessageField, &m.View, body, m)
		problem := e.whyUndeliverable(len(head), body)
		p.inflated += body.inflated
		p.isLast = problem != "" || p.inflated >= inflatedBytesMax
		if isAlone := p.isFirst && len(p.messages) == 0; problem == "" || isAlone {
			p.messages = append(p.messages, encodedMessage{head, body.bytes})
			p.bodyBytes += len(body.bytes)
			p.problem = problem
		}
	}
	for i := 0; i < len(rest) && p.hasViews && !p.isLast; i++ {
		rest[i].Record = bytes.Clone(rest[i].Record)
		_ = message.ParseView(rest[i].Record, &rest[i].View) // these bytes have been parsed before
	}
}

func (r *receiver) sendPiece(p *piece) {
	c, stream := r.call, r.call.stream
	r.inflated = p.inflated
	r.needsRoom = p.needsRoom
	if p.problem != "" {
		r.isUndeliverable = true
		r.reportUndeliverable(p.problem)
	}
	if end := r.sent + len(p.messages); p.isLast {
		// Give the other messages back before the write, so that they do not wait for its outcome.
		c.conn.front.Loop.GiveBackHandles(r.pop.Group, r.pop.Topic, slices.Clone(r.handles[end:]), pop.Unsent)
		r.handles = r.handles[:end]
	}
	if p.isFirst && len(p.messages) > 0 {
		stream.Send(receivedOK)
	}
	c.conn.front.Net.Borrow(p.bodyBytes)
	// A failed write closes the call within Send. receiver.closed has then released the records,
	// and given the messages back.
	for i := 0; i < len(p.messages) && !c.isDone(); i++ {
		stream.SendWithBody(p.messages[i].head, p.messages[i].body)
	}
	c.conn.front.Net.EndBorrow()
	if c.isDone() {
		return
	}

	r.sent += len(p.messages)
	if r.sent == len(r.handles) {
		r.pop.Result.Release()
		c.endReceive()
		return
	}
	if p.hasViews {
		// The copies count for this connection. They are kept until the client has read them.
		r.hasCopies = true
		r.pop.Result.ReleaseRecords()
		stream.Charge(r.recordBytes)
	}
	if !stream.IsBackedUp() {
		r.continueWithRoom()
	}
}

// drained continues a receive that has waited for its client to read.
func (r *receiver) drained() {
	// sent and len(handles) are both 0 until the pop has messages. In that case it was Ready that
	// found the stream backed up, and the pop can search now. Otherwise the next piece is due.
	if r.sent == len(r.handles) {
		r.pop.Resume()
	} else if !r.encoding {
		r.continueWithRoom()
	}
}

// closed ends the pop, and makes the messages that were not written visible again. SDKs drop all
// messages of a stream that fails. The others await their receipt.
//
// hot: 0 allocs if all were written.
func (r *receiver) closed(undelivered bool, receipt uint32) {
	if r.call.pinned {
		// The pop is still running. Cancelling it leads to Respond, which gives back any messages.
		r.pop.Cancel()
		return
	}
	// A client that refuses a message resets the call. If the message were then given back, it
	// would return at once and without a counted attempt, and keep that client busy. So it stays
	// invisible, like a message that the application has failed.
	if r.isUndeliverable && !r.autoRenew {
		r.handles = r.handles[:0]
		r.sent = 0
	}
	written := r.sent
	if undelivered || !r.call.succeeded {
		written = 0
	}
	if written > 0 {
		r.awaitReceipt(r.handles[:written], receipt)
	}
	if lost := r.handles[written:]; len(lost) > 0 {
		// GiveBackHandles keeps the slice, so the next use of this receiver must not overwrite it.
		r.handles = nil
		r.sent = 0
		why := pop.Unsent
		if r.isUndeliverable {
			why = pop.Abandoned // the attempt counts, or the message would never become a dead letter
		}
		r.call.conn.front.Loop.GiveBackHandles(r.pop.Group, r.pop.Topic, lost, why)
	}
	// A goroutine that is encoding still reads the records; endStep releases them afterwards.
	if !r.encoding {
		r.pop.Result.Release()
	}
	r.returnSlot()
}
