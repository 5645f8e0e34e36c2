package simulation

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/types/known/durationpb"

	"peregrine/wire"
	"peregrine/wire/client"
)

// cacheMax is the number of messages at which a push consumer stops receiving.
const cacheMax = 64

// popHandle is what a consumer knows of a popped message.
type popHandle struct {
	header    wire.AckMessageRequestHeader
	receipt   string // takes its place over gRPC
	attemptID string
	isRetry   bool
	failed    bool // its consumer has asked for a retry, even if the response was lost
	returned  bool // its consumer has announced its end without having failed it
}

func (a *app) startPopping() {
	g := a.group
	if g.grpc {
		a.settings = g.settings()
		a.spawn(a.keepSession)
	}
	if g.lite {
		a.insist("a subscription", a.subscribeLite)
		a.spawn(func() {
			for a.sleep(heartbeatInterval) && !a.leaving {
				a.subscribeLite()
			}
		})
	}
	switch {
	case g.renews && !g.lite:
		for queue := range g.topic.queues {
			a.spawn(func() { a.keepPopping(queue) })
		}
	default:
		for range 1 + a.random.IntN(2) {
			a.spawn(func() { a.keepPopping(-1) })
		}
	}
}

func (g *liveGroup) filterExpression() *pb.FilterExpression {
	kind, text := g.expression()
	types := map[string]pb.FilterType{"TAG": pb.FilterType_TAG, "SQL92": pb.FilterType_SQL}
	return &pb.FilterExpression{Type: types[kind], Expression: text}
}

func (g *liveGroup) settings() *pb.Settings {
	kind := pb.ClientType_SIMPLE_CONSUMER
	if g.lite {
		kind = pb.ClientType_LITE_PUSH_CONSUMER
	} else if g.renews {
		kind = pb.ClientType_PUSH_CONSUMER
	}
	subscription := &pb.Subscription{Group: named(g.name),
		Subscriptions: []*pb.SubscriptionEntry{{Topic: named(g.topic.name), Expression: g.filterExpression()}}}
	return &pb.Settings{ClientType: &kind, PubSub: &pb.Settings_Subscription{Subscription: subscription}}
}

func (a *app) subscribeLite() reply {
	request := &pb.SyncLiteSubscriptionRequest{Action: pb.LiteSubscriptionAction_COMPLETE_ADD, Topic: named(a.group.topic.name),
		Group: named(a.group.name), LiteTopicSet: strings.Fields(liteNames)}
	_, r := rpc(a, requestTimeout, func(ctx context.Context, c stub) (*pb.SyncLiteSubscriptionResponse, error) {
		return c.SyncLiteSubscription(ctx, request)
	})
	return r
}

// keepPopping receives from one queue, or from all if that is negative.
func (a *app) keepPopping(queue int) {
	g := a.group
	// The Java SDK 5.2 keeps its attempt id after any failure, and the other SDKs take a new one.
	keepsID := a.random.IntN(2) == 0
	attemptID := ""
	for a.runs() && !a.leaving {
		if len(a.working) >= cacheMax {
			a.sleep(10 * time.Millisecond)
			continue
		}
		if attemptID == "" && g.renews {
			attemptID = fmt.Sprint("attempt-", a.random.Uint64())
		}
		batch, r := a.pop(queue, attemptID)
		answered := r.ok() || r.code == wire.ResponsePollingTimeout
		if answered || !keepsID {
			attemptID = ""
		}
		if !answered {
			a.popFailed(r)
			continue
		}
		a.working = append(a.working, batch...)
		a.handle(batch)
		a.rest(r, len(batch))
	}
}

func (a *app) popFailed(r reply) {
	g := a.group
	if a.inDoubt(r) {
		g.doubt(time.Until(r.began.Add(pollTime)))
	}
	if !g.topic.changing && !a.leaving {
		a.expect("a pop", r)
	}
	a.sleep(retryPause)
}

// handle processes a batch. A push consumer does that while it receives the next.
func (a *app) handle(batch []*attempt) {
	g := a.group
	switch {
	case !g.renews:
		a.handleInOrder(batch)
	case g.ordered:
		a.spawn(func() { a.handleInOrder(batch) })
	default:
		for _, d := range batch {
			a.spawn(func() { a.handleInOrder([]*attempt{d}) })
		}
	}
}

func (a *app) handleInOrder(batch []*attempt) {
	g := a.group
	for i, d := range batch {
		if a.leaving || !a.runs() {
			return
		}
		a.mayExtend(d)
		succeeded := a.process(d)
		if !succeeded && g.lite && a.random.IntN(2) == 0 {
			a.handleInOrder(a.suspend(batch[i:]))
			return
		}
		// A push consumer of an ordered group retries by itself, and then gives up.
		for tries := 0; !succeeded && g.ordered && g.renews && tries < g.retries && a.sleep(retryPause); tries++ {
			succeeded = a.process(d)
		}
		if a.leaving {
			return
		}
		a.finish(d, succeeded)
		a.working = slices.DeleteFunc(a.working, func(other *attempt) bool { return other == d })
		for _, later := range batch[i+1:] {
			// The model may not know the queue of a message in a topic that has shrunk.
			if g.ordered && (g.sharesOrder(d.message, later.message) || g.topic.resized) {
				later.follows = append(later.follows, d)
			}
		}
	}
}

// mayExtend now and then renews the invisible time of a message, as a simple consumer does for long
// work. It may wait with that until the broker is about to retry the message.
func (a *app) mayExtend(d *attempt) {
	g := a.group
	if g.renews || g.ordered || !g.isHidden(d) || a.random.IntN(10) > 0 {
		return
	}
	if a.random.IntN(8) == 0 {
		a.sleep(time.Until(d.hidden) - 2*time.Millisecond)
		a.awaitStall(6*time.Millisecond, "broker/pop")
	}
	a.retryAfter(d, g.invisible)
}

// suspend gives the first message of a batch back for a while, with the later ones of its lite
// topic. It returns the others.
func (a *app) suspend(batch []*attempt) (others []*attempt) {
	pause := 10*time.Millisecond + a.upTo(2*time.Second).Truncate(time.Millisecond)
	for _, d := range batch {
		if d.message.lite != batch[0].message.lite {
			others = append(others, d)
			continue
		}
		// The rest of the batch may return with the first.
		d.mayRepeat = d.mayRepeat || d != batch[0]
	}
	for _, d := range batch {
		if d.message.lite == batch[0].message.lite {
			a.retryAfter(d, pause)
			a.working = slices.DeleteFunc(a.working, func(other *attempt) bool { return other == d })
		}
	}
	return others
}

// finish tells the broker how a delivery has ended.
func (a *app) finish(d *attempt, succeeded bool) {
	g := a.group
	switch {
	case succeeded:
		a.end(d, "ack", a.ack)
	case g.ordered && g.renews:
		g.of(d.message).forwarded = true
		a.end(d, "dead letter", a.forwardToDeadLetters)
		g.of(d.message).dead = g.of(d.message).dead || !d.ack.ended.IsZero()
		d.ack = interval{}
		d.returns = time.Now()
	case g.renews || !g.ordered && a.random.IntN(2) == 0:
		d.failed = true
		a.retryAfter(d, 10*time.Millisecond+a.upTo(2*time.Second).Truncate(time.Millisecond))
	}
}

// end makes a request that ends a delivery. A push consumer repeats it until it gets a response,
// and a move to the dead letter queue until that succeeds.
func (a *app) end(d *attempt, what string, request func(*attempt) reply) {
	g := a.group
	for {
		r := request(d)
		isValid := g.isHidden(d) && !d.released && g.resetsSince(d.request.began) == 0 && d.message.isTracked()
		isValid = isValid && !a.mayBeUndone(d.request) && !d.mayRepeat && !g.wasRepeated(d) && !(g.lite && g.forgets(d))
		isValid = isValid && !(d.isRetry && g.mayBeSkipped(d.request.began))
		a.printf("%s: %s of %s: code %d, valid %v %s", a.id, what, d.message.id, r.code, isValid, failure(r))
		if isValid {
			a.expect("the "+what+" of "+d.message.id, r)
		}
		if r.ok() && g.isHidden(d) && !d.released {
			d.ack = r.interval
		}
		isFinal := r.ok() || !a.inDoubt(r) && what == "ack"
		if isFinal || !g.renews || !a.sleep(time.Second) {
			break
		}
		d.released = true
	}
	d.released = true
	if d.renewed {
		d.returns = g.afterDoubt(time.Now())
	}
}

// wasRepeated reports whether the message has been delivered again since d.
func (g *liveGroup) wasRepeated(d *attempt) bool {
	attempts := g.of(d.message).attempts
	return attempts[len(attempts)-1] != d
}

// retryAfter changes the invisible time of a message.
func (a *app) retryAfter(d *attempt, invisible time.Duration) {
	g := a.group
	for {
		wasReleased := d.released
		returns := d.returns
		d.released = true
		d.returns = time.Time{}
		r := a.changeInvisible(d, invisible)
		a.printf("%s retries %s after %v: code %d %s", a.id, d.message.id, invisible, r.code, failure(r))
		if r.ok() {
			d.released = wasReleased || !g.isHidden(d)
			d.renewed = false
			d.request = r.interval
			d.hidden = r.began.Add(invisible - clockTick - a.ahead - a.behind)
			d.returns = a.returnAfter(r, d.popTime(a.s), invisible)
			return
		}
		d.returns = latest(returns, r.ended.Add(invisible))
		if !a.inDoubt(r) || !g.renews || !a.sleep(time.Second) {
			break
		}
	}
	if d.renewed {
		d.returns = g.afterDoubt(time.Now())
	}
}

// returnAfter returns the end of an invisible time. The broker's stamp may be ahead of its clock.
func (a *app) returnAfter(r reply, stamp wall, invisible time.Duration) time.Time {
	return latest(r.ended, a.momentOf(stamp)).Add(invisible + a.ahead + a.behind)
}

func (p *popHandle) popTime(s *simulation) wall {
	if p.receipt != "" {
		return wall(s.receiptField(p.receipt, receiptPopTime))
	}
	return wall(numberAfter("", strings.Fields(p.header.ExtraInfo)[1]))
}

// keeps reports whether the broker must go on renewing a message that the member is working on.
func (a *app) keeps(d *attempt) bool {
	// The broker needs confirmTime to learn that the member has the message. From then on it waits
	// for a member that is away, through breaks and restarts.
	const confirmTime, awayMax = 2 * time.Second, 30 * time.Second
	confirming := interval{d.request.began, d.request.ended.Add(confirmTime)}
	outages := slices.Clone(a.breaks)
	for _, f := range a.faults {
		outages = append(outages, interval{f.began, cmp.Or(f.ended, time.Now()).Add(recoveryTime)})
	}
	var away time.Duration
	for _, outage := range outages {
		switch {
		case outage.endedBefore(confirming.began):
		case confirming.endedBefore(outage.began):
			away += outage.ended.Sub(outage.began)
		default:
			return false
		}
	}
	return away < awayMax && !a.mayBeUndone(confirming)
}

func (a *app) pop(queue int, attemptID string) (batch []*attempt, r reply) {
	g := a.group
	request := a.popOverRemoting
	if g.grpc {
		request = a.popOverGRPC
	}
	inFlight := a.beginPop()
	records, handles, r := request(queue, attemptID)
	a.endPop(inFlight, r)
	if r.ok() || r.code == wire.ResponsePollingTimeout {
		a.checkPoll(r, a.readyToPop(queue))
	}
	if !a.runs() {
		return nil, r
	}
	for i, got := range records {
		d := &attempt{record: got, request: r.interval, popHandle: handles[i], wasPopped: true}
		d.attemptID = attemptID
		stamp := d.popTime(a.s)
		d.request.began = latest(r.began, earliest(a.momentOf(stamp).Add(-a.ahead-time.Second), r.ended))
		d.renewed = g.renews
		if !g.renews {
			d.hidden = earliest(a.momentOf(stamp), r.ended).Add(g.invisible - clockTick - a.ahead - a.behind)
			d.returns = a.returnAfter(r, stamp, g.invisible)
		}
		batch = append(batch, a.deliver(d))
	}
	return batch, r
}

func (a *app) popOverRemoting(queue int, _ string) (records []record, handles []popHandle, r reply) {
	g := a.group
	h := &wire.PopMessageRequestHeader{ConsumerGroup: g.name, Topic: g.topic.name, QueueID: int32(queue), Order: g.ordered,
		MaxMsgNums: int32(1 + a.random.IntN(32)), InvisibleTime: g.invisible.Milliseconds(), PollTime: pollTime.Milliseconds()}
	h.ExpType, h.Exp = g.expression()
	r = a.do(a.ctx, client.Request{Code: wire.RequestPopMessage, Header: h}, pollTime+requestTimeout)
	if !r.ok() {
		return nil, nil, r
	}
	response := header[wire.PopMessageResponseHeader](a.s, r.Command)
	records = a.s.records(r.Body)
	for _, got := range records {
		handles = append(handles, popHandle{header: ackHeader(g.name, got, response), isRetry: wire.PopRetryMarker(got.handle) != 0})
	}
	return records, handles, r
}

func (a *app) popOverGRPC(queue int, attemptID string) (records []record, handles []popHandle, r reply) {
	g := a.group
	request := &pb.ReceiveMessageRequest{Group: named(g.name), FilterExpression: g.filterExpression(), AutoRenew: g.renews,
		MessageQueue: &pb.MessageQueue{Topic: named(g.topic.name), Id: int32(queue), Broker: &pb.Broker{Name: brokerName}},
		BatchSize:    int32(1 + a.random.IntN(32)), LongPollingTimeout: durationpb.New(pollTime), AttemptId: &attemptID}
	if !g.renews {
		request.InvisibleDuration = durationpb.New(g.invisible)
	}
	result, r := rpc(a, pollTime+requestTimeout, func(ctx context.Context, c stub) (received, error) {
		return readReceived(ctx, c, request)
	})
	if !r.ok() {
		return nil, nil, r
	}
	for _, m := range result.messages {
		got := a.s.recordOfMessage(m)
		records = append(records, got)
		handles = append(handles, popHandle{receipt: m.SystemProperties.GetReceiptHandle(), isRetry: got.handle != ""})
	}
	return records, handles, r
}

func (a *app) ack(d *attempt) reply {
	if d.receipt == "" {
		return a.call(wire.RequestAckMessage, &d.header, nil)
	}
	request := &pb.AckMessageRequest{Group: named(a.group.name), Topic: named(a.group.topic.name),
		Entries: []*pb.AckMessageEntry{{MessageId: d.message.id, ReceiptHandle: d.receipt, LiteTopic: d.liteTopic()}}}
	_, r := rpc(a, requestTimeout, func(ctx context.Context, c stub) (*pb.AckMessageResponse, error) { return c.AckMessage(ctx, request) })
	return r
}

func (d *attempt) liteTopic() *string {
	if !d.member.group.lite {
		return nil
	}
	return &d.message.lite
}

func (a *app) forwardToDeadLetters(d *attempt) reply {
	request := &pb.ForwardMessageToDeadLetterQueueRequest{Group: named(a.group.name), Topic: named(a.group.topic.name),
		MessageId: d.message.id, ReceiptHandle: d.receipt, LiteTopic: d.liteTopic()}
	_, r := rpc(a, requestTimeout, func(ctx context.Context, c stub) (*pb.ForwardMessageToDeadLetterQueueResponse, error) {
		return c.ForwardMessageToDeadLetterQueue(ctx, request)
	})
	return r
}

// changeInvisible also updates the handle.
func (a *app) changeInvisible(d *attempt, invisible time.Duration) reply {
	if d.receipt == "" {
		r := a.call(wire.RequestChangeMessageInvisibleTime, changeOf(d.header, invisible), nil)
		if r.ok() {
			d.header = changedHandle(d.header, header[wire.ChangeInvisibleTimeResponseHeader](a.s, r.Command))
		}
		return r
	}
	request := &pb.ChangeInvisibleDurationRequest{Group: named(a.group.name), Topic: named(a.group.topic.name), MessageId: d.message.id,
		ReceiptHandle: d.receipt, InvisibleDuration: durationpb.New(invisible), LiteTopic: d.liteTopic(), Suspend: new(a.group.lite)}
	result, r := rpc(a, requestTimeout, func(ctx context.Context, c stub) (*pb.ChangeInvisibleDurationResponse, error) {
		return c.ChangeInvisibleDuration(ctx, request)
	})
	if r.ok() {
		d.receipt = result.ReceiptHandle
	}
	return r
}

// stopPopping leaves the messages that it has to the broker, as the C++ SDK does.
func (a *app) stopPopping() {
	g := a.group
	if g.grpc {
		_, r := rpc(a, requestTimeout, func(ctx context.Context, c stub) (*pb.NotifyClientTerminationResponse, error) {
			return c.NotifyClientTermination(ctx, &pb.NotifyClientTerminationRequest{Group: named(g.name)})
		})
		a.announcedEnd = a.expect("the termination", r)
		if a.announcedEnd && g.renews {
			for _, d := range a.working {
				d.returned = !d.failed
			}
		}
	}
	g.doubt(0) // a response may be on its way
}
