package simulation

import (
	"context"
	"slices"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

// rebalanceInterval is how often the Java client assigns the queues again, and renews its locks.
const rebalanceInterval = 20 * time.Second

// goClientVersion tells the broker that the response to a send-back is ignored.
const goClientVersion = 317

var pullResults = []wire.ResponseCode{wire.ResponseSuccess, wire.ResponsePullNotFound, wire.ResponsePullRetryImmediately,
	wire.ResponsePullOffsetMoved}

type topicQueue struct {
	topic string
	queue int
}

// puller consumes one queue for a push consumer of the Remoting clients.
type puller struct {
	*app
	topicQueue
	assigned context.Context // ends when the queue goes to another member
	drop     context.CancelFunc
	offset   int64 // all before it is consumed; -1 until the broker has told it
	since    time.Time
	lastPull interval // the last pull whose commit the broker has accepted
}

func (g *liveGroup) retryTopic() string { return "%RETRY%" + g.name }

func (g *liveGroup) expression() (kind, text string) {
	switch g.filter {
	case "tag":
		return "TAG", "t0"
	case "sql":
		return "SQL92", "TAGS = 't0'"
	}
	return "TAG", "*"
}

func (a *app) startPulling() {
	g := a.group
	kind, text := g.expression()
	own, err := wire.BuildSubscription(g.topic.name, text, kind)
	if err != nil {
		panic(err)
	}
	own.SubVersion = 1
	retries := wire.SubscriptionData{Topic: g.retryTopic(), ExpressionType: "TAG", SubString: "*", SubVersion: 1}
	a.heartbeat = &wire.HeartbeatData{ClientID: a.id, ConsumerDataSet: []wire.ConsumerData{{GroupName: g.name,
		ConsumeType: "CONSUME_PASSIVELY", MessageModel: "CLUSTERING", ConsumeFromWhere: "CONSUME_FROM_FIRST_OFFSET",
		SubscriptionDataSet: []wire.SubscriptionData{own, retries}}}}
	a.pullers = map[topicQueue]*puller{}
	g.pullingMembers++
	a.spawn(a.keepRegistered)
	for pause := time.Duration(0); a.await(a.membersChanged, pause) && !a.leaving; {
		pause = rebalanceInterval
		if !a.rebalance() {
			pause = time.Second
		}
	}
}

// rebalance takes the member's share of the queues, and reports whether it has them all.
func (a *app) rebalance() (complete bool) {
	g := a.group
	r := a.call(wire.RequestGetConsumerListByGroup, &wire.ConsumerGroupRequestHeader{ConsumerGroup: g.name}, nil)
	var members wire.ConsumerListBody
	if !r.ok() || wire.DecodeBody(r.Body, &members) != nil {
		return false
	}
	ids := slices.Sorted(slices.Values(members.ConsumerIDList))
	if len(slices.Compact(slices.Clone(ids))) < len(ids) {
		a.failf("repeated member", "the members of %s are %v, so a queue has no consumer", g.name, ids)
	}
	var queues []topicQueue
	for queue := range g.topic.queues {
		queues = append(queues, topicQueue{g.topic.name, queue})
	}
	if !g.ordered || g.hasRedeliveries || !g.converted.IsZero() { // or else an orderly group has no retries
		queues = append(queues, topicQueue{g.retryTopic(), 0})
	}
	complete = slices.Contains(ids, a.id)
	for i, q := range queues {
		if len(ids) > 0 && ids[i%len(ids)] == a.id {
			complete = a.take(q) && complete
		} else if p := a.pullers[q]; p != nil {
			p.drop()
		}
	}
	return complete
}

// take starts to consume a queue or goes on with that, and reports whether it could.
func (a *app) take(q topicQueue) bool {
	if p := a.pullers[q]; p != nil && p.assigned.Err() != nil || a.leaving {
		return false
	}
	if a.group.ordered && !a.lock(q) {
		return false
	}
	if a.pullers[q] == nil && !a.leaving {
		p := &puller{app: a, topicQueue: q, offset: -1}
		p.assigned, p.drop = context.WithCancel(a.ctx)
		a.pullers[q] = p
		a.spawn(p.run)
	}
	return true
}

func (a *app) lockBody(q topicQueue) []byte {
	return wire.EncodeBody(wire.LockBatchBody{ConsumerGroup: a.group.name, ClientID: a.id,
		MQSet: []wire.MessageQueue{{BrokerName: brokerName, Topic: q.topic, QueueID: int32(q.queue)}}})
}

func (a *app) lock(q topicQueue) (granted bool) {
	before := a.pullers[q]
	r := a.call(wire.RequestLockBatchMQ, nil, a.lockBody(q))
	var body wire.LockBatchResponseBody
	if !a.expect("a lock", r) || wire.DecodeBody(r.Body, &body) != nil {
		return false // it goes on trusting the lock that it has
	}
	if unlocks := before != nil && before.assigned.Err() != nil; unlocks || a.leaving {
		return false
	}
	if len(body.LockOKMQSet) == 0 {
		a.distrust(a.lockID(q))
		return false
	}
	a.printf("%s locks queue %d", a.id, q.queue)
	a.grant(a.lockID(q))
	return true
}

func (a *app) unlock(q topicQueue) (acknowledged bool) {
	a.distrust(a.lockID(q))
	a.printf("%s unlocks queue %d", a.id, q.queue)
	return a.call(wire.RequestUnlockBatchMQ, nil, a.lockBody(q)).ok()
}

func (p *puller) run() {
	for p.assigned.Err() == nil {
		if !p.step() {
			p.await(p.assigned.Done(), retryPause)
		}
	}
	if p.hasOffset() && p.runs() {
		commit := p.beginCommit()
		r := p.call(wire.RequestUpdateConsumerOffset, &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: p.group.name, Topic: p.topic,
			QueueID: int32(p.queue), CommitOffset: p.offset}, nil)
		p.endCommit(commit, r, r.ok() && !p.mayHavePendingReset())
	}
	if p.group.ordered && p.runs() {
		p.unlock(p.topicQueue)
	}
	delete(p.pullers, p.topicQueue)
}

// hasOffset is false if a fault may have shortened the queue, unless the puller's application is
// the only member that its group has had. The broker cannot recognise a stale position that it has
// given to another member again, so such a consumer is taken to have restarted.
func (p *puller) hasOffset() bool {
	return p.offset >= 0 && (p.group.pullingMembers == 1 || !p.faultSince(p.since, losesSends))
}

// step makes one pull and processes its messages. It reports whether the next may follow at once.
func (p *puller) step() bool {
	if p.group.ordered && !p.trusts(p.lockID(p.topicQueue)) || !p.hasOffset() && !p.queryOffset() {
		return false
	}
	r := p.pull()
	if !slices.Contains(pullResults, r.code) {
		p.group.doubt(0)
		// The broker creates the retry topic, and learns the subscription, with a heartbeat.
		awaitsHeartbeat := r.code == wire.ResponseTopicNotExist || r.code == wire.ResponseSubscriptionNotExist
		if p.assigned.Err() == nil && !awaitsHeartbeat {
			p.expect("a pull", r)
		}
		return false
	}
	isRetry := p.topic != p.group.topic.name
	if !isRetry && r.code != wire.ResponsePullOffsetMoved && p.hasOffset() {
		p.checkPoll(r, readyToPull(p.queue, p.offset))
	}
	records := p.s.records(r.Body)
	next := header[wire.PullMessageResponseHeader](p.s, r.Command).NextBeginOffset
	p.checkAdvance(r.interval, records, next)
	var batch []*attempt
	for _, got := range records {
		if p.group.selects(p.read(p.group.topic, got, r.interval, p.id)) { // the clients check tags again
			batch = append(batch, p.deliver(&attempt{record: got, request: r.interval, popHandle: popHandle{isRetry: isRetry}}))
		}
	}
	for _, d := range batch {
		if !p.consume(d) {
			return false
		}
		p.offset = d.record.offset + 1
	}
	p.offset = next
	p.rest(r, len(batch))
	return true
}

func (p *puller) queryOffset() bool {
	r := p.call(wire.RequestQueryConsumerOffset,
		&wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: p.group.name, Topic: p.topic, QueueID: int32(p.queue)}, nil)
	switch r.code {
	case wire.ResponseSuccess:
		p.offset = header[wire.OffsetResponseHeader](p.s, r.Command).Offset
	case wire.ResponseQueryNotFound:
		p.offset = 0
	default:
		return false
	}
	p.since = r.began
	p.printf("%s starts %s/%d at %d", p.id, p.topic, p.queue, p.offset)
	p.checkStart(r.interval)
	return p.hasOffset()
}

// pull commits the offset too. Like the Go client, it leaves the filter to the heartbeat.
func (p *puller) pull() reply {
	kind, _ := p.group.expression()
	if p.topic != p.group.topic.name {
		kind = "TAG"
	}
	h := &wire.PullMessageHeader{ConsumerGroup: []byte(p.group.name), Topic: []byte(p.topic), QueueID: int32(p.queue),
		QueueOffset: p.offset, CommitOffset: p.offset, MaxMsgNums: int32(1 + p.random.IntN(32)), SubVersion: 1,
		SysFlag: wire.PullSysFlagSuspend | wire.PullSysFlagCommitOffset, ExpressionType: []byte(kind),
		SuspendTimeoutMillis: pollTime.Milliseconds()}
	commit := p.beginCommit()
	r := p.do(p.assigned, client.Pull(h), pollTime+requestTimeout)
	accepted := slices.Contains(pullResults, r.code) && r.code != wire.ResponsePullOffsetMoved
	p.endCommit(commit, r, accepted)
	if accepted {
		p.lastPull = r.interval
	}
	return r
}

// consume reports whether the offset may pass a message.
func (p *puller) consume(d *attempt) bool {
	for p.assigned.Err() == nil && p.hasOffset() && (!p.group.ordered || p.trusts(p.lockID(p.topicQueue))) {
		if p.process(d) {
			return true
		}
		if !p.group.ordered && p.sendBack(d) {
			return true
		}
		p.sleep(retryPause)
	}
	return false
}

// sendBack reports whether there was a response. Like the Go client, it ignores the code.
func (p *puller) sendBack(d *attempt) bool {
	p.group.of(d.message).sendBacks++
	r := p.call(wire.RequestConsumerSendMsgBack, &wire.ConsumerSendMsgBackRequestHeader{Offset: d.record.position, Group: p.group.name,
		DelayLevel: 1, OriginMsgID: d.message.id, OriginTopic: p.group.topic.name, MaxReconsumeTimes: new(int32(p.group.retries))}, nil)
	p.printf("%s sends %s back: code %d %s", p.id, d.message.id, r.code, failure(r))
	p.counts["send-backs"]++
	return r.code != noResponse
}

func (a *app) stopPulling() {
	for _, p := range a.pullers {
		p.drop()
	}
	for len(a.pullers) > 0 && a.sleep(time.Millisecond) {
	}
	a.call(wire.RequestUnregisterClient, &wire.UnregisterClientRequestHeader{ClientID: a.id, ConsumerGroup: a.group.name}, nil)
}
