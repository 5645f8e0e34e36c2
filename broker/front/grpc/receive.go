package grpc

import (
	"fmt"
	"slices"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/front/frontend"
	"peregrine/broker/pop"
	"peregrine/broker/tables/topics"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/wire"
)

// receiver is the state of a ReceiveMessage call. It implements frontend.Consumer; deliver.go
// continues where that has messages.
type receiver struct {
	pop       frontend.Pop
	call      *call
	topic     []byte    // the encoded Resource of the request, which each message repeats
	polling   timeValue // the long-polling timeout in the request
	queueID   int32     // the queue id in the request
	autoRenew bool
	isLite    bool // its group consumes lite topics

	hasNamespace bool

	hasSlot bool
	element linked.Element[*receiver] // in conn.awaitsSlot

	// isSimple means that the client is a simple consumer. A push consumer waits at all brokers at
	// once, and needs no watch.
	isSimple bool
	watchers []watcher // empty unless the receive waits

	// handles has the handle of each message in pop.Result. The field sent counts how many of those
	// messages have been encoded.
	handles         []pop.Handle
	sent            int
	recordBytes     int  // of the result
	inflated        int  // bytes that were decompressed for the messages that have been encoded
	needsRoom       int  // payload.needsRoom of the next message
	hasCopies       bool // the unsent records of the result are copies, and no longer views
	encoding        bool // another goroutine has the result, or the next piece waits for room
	isUndeliverable bool // the response has only one message, which the client may be unable to take
}

// receive pops from a topic; queueOf says from which of its queues. The stream holds a status,
// the messages and the delivery time (ReceiveMessageActivity).
//
// hot: 0 allocs for a known session and filter, except for an attempt id.
func (c *call) receive(encoded []byte) {
	var decoded receiveRequest
	decoded.merge(encoded)
	isSimple := !decoded.autoRenew // checkReceive may clear the field
	request, err := c.checkReceive(&decoded)
	if err != nil {
		c.fail(err)
		return
	}
	r := c.conn.loop.spareReceivers.Take()
	r.reset(c)
	r.pop.Request = request
	r.pop.Principal = c.credentials.Principal
	r.topic = appendResource(r.topic, decoded.topic)
	r.polling = decoded.polling
	r.queueID = decoded.queueID
	r.autoRenew = decoded.autoRenew
	r.isSimple = isSimple
	r.hasNamespace = len(decoded.topic.namespace) > 0
	c.receiver = r
	c.stream.Charge(receiveBytes + len(request.AttemptID))
	// Parsing a new expression can take too much time and memory for an event loop.
	if request.Filter.Parsed() {
		r.join()
		return
	}
	parse := func() error {
		defer c.conn.beginCostly()()
		// The filter keeps the result, so join will see and report any error.
		_ = r.pop.Filter.Parse()
		return nil
	}
	c.onWorker(receiveBytes+len(encoded), parse, func(err error) {
		if err == nil && !c.isDone() {
			r.join()
		}
		c.failIf(err)
	})
}

// reset prepares a receiver, which may have been used before, and keeps its buffers.
func (r *receiver) reset(c *call) {
	released := r.pop.Result
	*r = receiver{call: c, topic: r.topic[:0], handles: r.handles[:0], watchers: r.watchers[:0]}
	r.pop.Result = released
	r.element.Value = r
}

// checkReceive makes the checks that need neither a parsed filter nor a session.
//
// hot: 0 allocs on success, except for an attempt id or a new filter.
func (c *call) checkReceive(r *receiveRequest) (request pop.Request, err error) {
	topic, group, err := c.checkConsumerCall(r.topic, r.group)
	if err != nil {
		return request, err
	}
	request = pop.Request{Group: group, Topic: topic, QueueID: pop.AnyQueue, Count: int(min(r.batchSize, pop.CountMax)),
		Invisible: r.invisible.asDuration(), AttemptID: string(r.attemptID), FromCreation: true}
	cfg := c.conn.server.Config.Get()
	r.autoRenew = r.autoRenew && cfg.EnableProxyAutoRenew
	if r.autoRenew {
		request.Invisible = message.Millis(cfg.DefaultInvisibleTimeMills).Duration()
	} else if err := checkInvisible(cfg, request.Invisible, message.Millis(cfg.MinInvisibleTimeMillsForRecv).Duration()); err != nil {
		return request, err
	}
	if request.Count <= 0 {
		return request, errorf(pb.Code_BAD_REQUEST, "batch_size must be positive")
	}
	matcher, rejection := c.conn.server.filters.Lookup(expressionType(r.filterType, r.expression), r.expression)
	request.Filter = matcher
	return request, filterError(rejection)
}

func filterError(rejection *wire.Error) error {
	if rejection == nil {
		return nil
	}
	return errorf(pb.Code_ILLEGAL_FILTER_EXPRESSION, "filter_expression: %s", rejection.Remark)
}

// join continues a receive whose filter has been parsed, by entering its session.
//
// hot: 0 allocs if the session exists.
func (r *receiver) join() {
	c := r.call
	if err := r.applyGroup(); err != nil {
		c.fail(err)
		return
	}
	c.stream.Charge(r.pop.Filter.Bytes())
	if c.rejoinSession() {
		r.poll()
	} else {
		c.enterSession(receiveBytes+r.pop.Filter.Bytes()+len(r.pop.AttemptID), r.poll)
	}
}

// applyGroup makes the remaining checks, and completes the request with the group's settings.
//
// hot: 0 allocs if the group exists.
func (r *receiver) applyGroup() error {
	s, request := r.call.conn.server, &r.pop.Request
	if err := filterError(request.Filter.Parse()); err != nil {
		return err
	}
	topic := s.Topics.Find(request.Topic)
	if topic == nil {
		return s.noTopic(pb.Code_TOPIC_NOT_FOUND, request.Topic)
	}
	if err := r.enterGroup(topic); err != nil {
		return err
	}
	config, err := s.groupConfig(request.Group)
	if err != nil {
		return err
	}
	request.Ordered = config.ConsumeMessageOrderly
	request.QueueID = r.queueOf(topic.Config())
	request.AttemptsMax = attemptsMax(config)
	request.CountsRepeat = request.AttemptID != "" && s.wasUndeliverable(request.Group, request.AttemptID)
	if bound := wire.LiteParentOf(config); bound != "" {
		r.isLite = true
		return checkBinding(request.Group, bound, request.Topic)
	}
	return nil
}

// enterGroup applies to a group what its first receive decides. The client may have sent its
// settings only to another broker, or before it subscribed to the topic.
//
// hot: 0 allocs after the group's first receive.
func (r *receiver) enterGroup(topic *topics.Topic) error {
	s := r.call.conn.server
	group := s.Groups.Find(r.pop.Group)
	isFIFO := topicType(topic.Config()) == "FIFO"
	if group == nil && isFIFO {
		group = s.Groups.LookupOrCreate(r.call.access.Account(), r.pop.Group)
	}
	if group == nil {
		return nil // the pop creates it, once it has passed all checks
	}
	s.Groups.NoteSubscription(group, isFIFO)
	if !s.Groups.AdmitsConsumer(group, r.hasNamespace) {
		return errorf(pb.Code_FORBIDDEN, "consumers with and without a namespace cannot share group %s, because they would take "+
			"each other's messages; use another group name", group.Name())
	}
	return nil
}

// queueOf returns the queue to pop. An ordered push consumer polls each queue separately and works
// through a response in order, so with several queues in one, a slow message would hold up the
// others. A simple consumer has one poll for all queues, and priorities exist only across them.
//
// hot: 0 allocs.
func (r *receiver) queueOf(topic *wire.TopicConfig) message.QueueID {
	kind := topicType(topic)
	ignoresQueueID := kind == "PRIORITY" || kind == "LITE"
	if !r.pop.Ordered || !r.autoRenew || r.queueID < 0 || r.queueID >= topic.ReadQueueNums || ignoresQueueID {
		return pop.AnyQueue
	}
	return message.QueueID(r.queueID)
}

// poll starts the pop. Respond follows.
//
// hot: see frontend.Conn.Pop.
func (r *receiver) poll() {
	c := r.call
	wait, err := r.pollingTime()
	if err != nil {
		c.fail(err)
		return
	}
	// The session may have ended while a worker was entering it. call.interrupt had no pop to
	// cancel then, so check here instead of starting a poll that nothing would interrupt.
	if c.session.isOver() {
		c.respondWithoutMessages(statusNoMessage)
		return
	}
	c.session.consumes.Store(true)
	r.pop.Wait = wait
	r.pop.Client = c.session.client.Conn
	if r.isLite {
		r.pop.Lite = c.session.liteClient()
	}
	if r.isSimple && !r.isLite {
		r.noteSimpleReceive()
	}
	if r.autoRenew {
		r.pop.Owner = c.session.client.Conn
	}
	c.pinned = true
	c.conn.front.Pop(&r.pop, r)
}

// lacksIllegalPollingTime reports whether an SDK is older than 5.0.3, which added the status code
// ILLEGAL_POLLING_TIME. A version that does not begin with a number counts as new.
func lacksIllegalPollingTime(version string) bool {
	var major, minor, patch int
	parsed, _ := fmt.Sscanf(version, "%d.%d.%d", &major, &minor, &patch) // a missing part stays 0
	return parsed > 0 && slices.Compare([]int{major, minor, patch}, []int{5, 0, 3}) < 0
}

// pollingTime returns how long a receive may wait.
func (r *receiver) pollingTime() (time.Duration, error) {
	c := r.call
	cfg := c.conn.server.Config.Get()
	pollingMin := message.Millis(cfg.GrpcClientConsumerMinLongPollingTimeoutMillis).Duration()
	pollingMax := message.Millis(cfg.GrpcClientConsumerMaxLongPollingTimeoutMillis).Duration()
	pollingMin = min(pollingMin, pollingMax)
	wait, left := r.polling.asDuration(), 2*pop.WaitMax
	if !c.deadline.IsZero() {
		left = time.Until(c.deadline)
	}
	if left+pollingMargin < pollingMin {
		if lacksIllegalPollingTime(c.version) {
			return 0, errorf(pb.Code_BAD_REQUEST, "the call's gRPC deadline must leave at least %v for long polling", pollingMin)
		}
		return 0, errorf(pb.Code_ILLEGAL_POLLING_TIME,
			"long_polling_timeout: the call's gRPC deadline must leave at least %v for long polling", pollingMin)
	}
	if !r.polling.present {
		c.session.mu.Lock()
		wait = left - c.session.requestTimeout/2
		c.session.mu.Unlock()
	}
	if r.stopsQuickly() {
		pollingMax = min(pollingMax, devPollingMax)
	}
	return min(max(wait, pollingMin), pollingMax, left-pollingMargin), nil
}

// Ready implements frontend.Consumer. A receive needs one of its connection's slots to search, and
// keeps it until its messages are written; see deliveriesMax.
//
// hot: 0 allocs.
func (r *receiver) Ready() bool {
	c, conn := r.call, r.call.conn
	r.element.Remove()
	r.leaveWatches()
	switch {
	case c.isDone() || c.stream.IsBackedUp():
		// Do not search now. Either call.Closed will cancel the pop, or call.Drained will resume
		// it.
		return false
	case !conn.hasSlotLeft():
		conn.awaitsSlot.PushBack(&r.element)
		return false
	}
	conn.slots++
	r.hasSlot = true
	return true
}

// Parked implements frontend.Consumer.
//
// hot: see joinWatches.
func (r *receiver) Parked() {
	// A receive that waits for the disk has found its message here. And the messages of a lite
	// consumer belong to its session, so no other broker can ask for them on its behalf.
	if r.isSimple && !r.isLite && !r.pop.AwaitsDisk() {
		r.joinWatches()
	}
	r.returnSlot()
}

// returnSlot lets the receives that have waited longest search.
//
// hot: 0 allocs.
func (r *receiver) returnSlot() {
	conn := r.call.conn
	r.element.Remove()
	if r.hasSlot {
		r.hasSlot = false
		conn.slots--
	}
	conn.passSlots()
}

// hasSlotLeft reports whether another receive of the connection may take messages. A client that is
// not reading gets none, because they would wait for it while other members of its group are idle.
func (c *conn) hasSlotLeft() bool {
	return c.slots < c.server.limits.deliveries && len(c.receipts.handles) < unconfirmedMax && !c.receipts.isStalled
}

// hot: 0 allocs.
func (c *conn) passSlots() {
	// Prevent recursion. A resumed receive usually finds nothing and returns its slot at once,
	// which calls passSlots again. With thousands of waiting receives the stack would grow as deep.
	if c.passingSlot {
		return
	}
	c.passingSlot = true
	for c.awaitsSlot.Len() > 0 && c.hasSlotLeft() {
		next := c.awaitsSlot.Front().Value
		next.element.Remove()
		next.pop.Resume()
	}
	c.passingSlot = false
}

// Respond implements frontend.Consumer.
//
// hot: 0 allocs.
func (r *receiver) Respond(err *wire.Error) {
	c, result := r.call, &r.pop.Result
	c.pinned = false
	r.leaveWatches()

	// Do not deliver for a session that has ended. Its end released the messages that it had then,
	// but may have missed these, which would go on being renewed. Give them back instead.
	hasMessages := len(result.Messages) > 0 && err == nil
	if hasMessages && !c.isDone() && !c.session.isOver() {
		r.deliver()
		return
	}
	c.conn.front.Loop.GiveBack(r.pop.Group, r.pop.Topic, result.Messages)
	result.Release()
	r.returnSlot()
	switch {
	case err != nil:
		c.fail(err)
	case c.session.revoked.Load():
		c.fail(errRevoked)
	case r.stopsQuickly() && !c.session.isOver():
		// After MESSAGE_NOT_FOUND, the Go SDK counts the receive as open for ever.
		c.respondWithoutMessages(statusOK)
	default:
		c.respondWithoutMessages(statusNoMessage)
	}
}
