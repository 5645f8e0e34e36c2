package fetch

import (
	"fmt"
	"time"

	"peregrine/broker/filter"
	"peregrine/broker/groups"
	"peregrine/broker/names"
	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Request is an accepted pull. It does not refer to the header it came from, so it may be copied,
// kept and passed to another goroutine.
type Request struct {
	Offset  message.QueueOffset
	Count   int           // maximum number of messages
	Suspend time.Duration // how long to wait if there are none; 0 means respond at once
	// MaxBytes, if not 0, is the largest first message that a Blocking scan may copy; see
	// ErrTooLarge.
	MaxBytes int

	TopicSysFlag, GroupSysFlag int32 // for the response

	group  *groups.Group
	topic  *topics.Topic
	id     message.QueueID
	queue  *store.Queue // unusedQueue if the store does not have it
	filter *filter.Matcher
	// inline is set if the filter came with the request. Otherwise it comes from the group's
	// heartbeats and must be at least as new as subVersion.
	inline     bool
	subVersion int64

	pending *pendingPull // set until Prepare has parsed the filter and accepted the pull
	skipped bool         // Skip has moved Offset
}

// BeforeLog reports whether r begins in a tier or an archive, and so is likely to get a full
// result.
func (r *Request) BeforeLog() bool { return r.queue != nil && r.Offset < r.queue.Min() }

// Queue returns the queue that r reads.
func (r *Request) Queue() *store.Queue { return r.queue }

// Names returns the group and topic of r. They must not be modified.
func (r *Request) Names() (group, topic []byte) {
	if r.pending != nil {
		return r.pending.header.ConsumerGroup, r.pending.header.Topic
	}
	return r.group.NameBytes(), r.topic.NameBytes()
}

// FilterBytes returns the memory that keeping r retains besides r itself.
func (r *Request) FilterBytes() (n int) {
	if r.pending == nil && r.isLight() {
		n = lightBytes
	}
	if !r.inline && r.pending == nil {
		return n
	}
	return n + r.filter.Bytes()
}

func (r *Request) isLight() bool {
	return r.topic != nil && (r.topic.IsLight() || r.group.IsLight())
}

// Values of forbiddenType in a NO_PERMISSION response (ForbiddenType in 5.5.0).
const (
	forbiddenBroker       = 1
	forbiddenGroup        = 2
	forbiddenTopic        = 3
	forbiddenBroadcast    = 4
	forbiddenSubscription = 5
)

// Accept validates a pull in the order of PullMessageProcessor, fills in r, and commits the
// consumer offset that the pull carries. lite marks a LITE_PULL_MESSAGE. With a NO_PERMISSION
// error, forbidden is the response's forbiddenType. h is borrowed for the call. If the pull has an
// SQL92 expression that was never parsed, Prepare finishes the work.
//
// hot: 0 allocs on success.
func (s *Service) Accept(h *wire.PullMessageHeader, lite bool, r *Request) (forbidden int32, err *wire.Error) {
	return s.accept(h, lite, store.NonBlocking, r)
}

// hot: 0 allocs on success.
func (s *Service) accept(h *wire.PullMessageHeader, lite bool, mode store.ReadMode, r *Request) (forbidden int32, err *wire.Error) {
	if forbidden, err = s.checkReadable(); err != nil {
		return forbidden, err
	}
	if lite && !s.config.Load().LitePullMessageEnable {
		return forbiddenBroker, wire.NewError(wire.ResponseNoPermission,
			"the broker["+s.config.Load().BrokerIP1+"] for lite pull consumer is forbidden")
	}
	// A new group is created only after all checks, so that a rejected pull leaves no state.
	group, groupConfig := s.groups.Lookup(h.ConsumerGroup), &newGroupConfig
	if group != nil {
		groupConfig = group.Config()
		if forbidden, err = checkGroupPull(group); err != nil {
			return forbidden, err
		}
	} else if !s.groups.AutoCreates(string(h.ConsumerGroup)) {
		return 0, noGroup(h.ConsumerGroup)
	}
	topic := s.topics.Lookup(h.Topic)
	if topic == nil {
		return 0, noTopic(h.Topic)
	}
	config := topic.Config()
	if forbidden, err = checkTopicPull(topic, h.QueueID); err != nil {
		return forbidden, err
	}
	var f *filter.Matcher
	r.inline = h.SysFlag&wire.PullSysFlagSubscription != 0
	if r.inline {
		if err = filter.CheckType(h.ExpressionType, s.config.Load().EnablePropertyFilter); err == nil {
			f, err = s.filters.Lookup(h.ExpressionType, h.Subscription)
		}
	} else {
		f, forbidden, err = s.heartbeatFilter(h, topic, groupConfig)
	}
	if err != nil {
		return forbidden, err
	}
	r.filter = f
	r.pending = nil
	r.skipped = false
	if f.IsSQL() {
		if mode == store.NonBlocking && !f.Parsed() {
			r.pending, r.MaxBytes = newPendingPull(h, lite), 0
			return 0, nil
		}
		if err = r.parseFilter(); err != nil {
			return 0, err
		}
	}
	if group == nil {
		if group = s.groups.LookupOrCreate(string(h.ConsumerGroup)); group == nil {
			return 0, noGroup(h.ConsumerGroup)
		}
	}
	r.group = group
	r.topic = topic
	r.MaxBytes = 0
	r.id = message.QueueID(h.QueueID)
	r.Offset = message.QueueOffset(h.QueueOffset)
	r.Count = int(h.MaxMsgNums)
	r.subVersion = h.SubVersion
	r.TopicSysFlag, r.GroupSysFlag = config.TopicSysFlag, groupConfig.GroupSysFlag
	r.Suspend = s.suspendOf(h)
	s.findQueue(r)
	commit := h.SysFlag&wire.PullSysFlagCommitOffset != 0 && h.CommitOffset >= 0
	if id := message.QueueID(h.QueueID); commit && !s.offsets.ResetPending(h.ConsumerGroup, h.Topic, id) {
		s.offsets.Commit(h.ConsumerGroup, h.Topic, id, message.QueueOffset(h.CommitOffset))
	}
	return 0, nil
}

const (
	// queueBytes is a generous estimate of the memory of an empty queue.
	queueBytes = 1 << 10
	// lightBytes estimates the topic, group and queue that exist only while a light queue is read.
	lightBytes = 3 << 10
	// unusedQueuePoll is how long a pull waits on unusedQueue, where no message wakes it.
	unusedQueuePoll = time.Second
)

// unusedQueue stands in for the queues that never had a message. It stays empty.
var unusedQueue = new(store.Queue)

// findQueue sets r.queue. A queue stays in memory once it is created, so a pull creates one only to
// wait on it, and only within queuesMax. Beyond that it polls.
//
// hot: 0 allocs if the queue exists.
func (s *Service) findQueue(r *Request) {
	if r.Suspend > 0 && s.store.QueueCount() < s.queuesMax && !r.topic.IsLight() {
		r.queue = r.topic.Queue(r.id)
		return
	}
	r.queue = s.store.LookupQueue(r.topic.NameBytes(), r.id)
	if r.queue == nil {
		r.queue, r.Suspend = unusedQueue, min(r.Suspend, unusedQueuePoll)
	}
}

var errSlaveRead = wire.NewError(wire.ResponseSystemBusy, "[REJECTREQUEST]system busy, this broker is a slave without slaveReadEnable")

// newGroupConfig holds the settings of an auto-created group. It is read-only.
var newGroupConfig = wire.NewSubscriptionGroupConfig("")

func noGroup(name []byte) *wire.Error {
	return wire.NewError(wire.ResponseSubscriptionGroupNotExist,
		"subscription group ["+names.Quote(string(name))+"] does not exist, \n"+topics.Hint)
}

func noTopic(name []byte) *wire.Error {
	return wire.NewError(wire.ResponseTopicNotExist, "topic["+names.Quote(string(name))+"] not exist, apply first please! \n"+topics.Hint)
}

// Revalidate repeats the permission checks for a pull that has waited, and refreshes its filter. A
// stale filter would skip messages that the group has subscribed to in the meantime.
func (s *Service) Revalidate(r *Request) (forbidden int32, err *wire.Error) {
	if r.pending != nil {
		return 0, nil
	}
	if forbidden, err = s.checkReadable(); err != nil {
		return forbidden, err
	}
	if forbidden, err = checkGroupPull(r.group); err != nil {
		return forbidden, err
	}
	if r.queue.Gone() || r.queue == unusedQueue {
		if s.topics.Lookup(r.topic.NameBytes()) != r.topic {
			return 0, noTopic(r.topic.NameBytes())
		}
		s.findQueue(r)
	}
	if forbidden, err = checkTopicPull(r.topic, int32(r.id)); err != nil || r.inline {
		return forbidden, err
	}
	h := wire.PullMessageHeader{ConsumerGroup: r.group.NameBytes(), Topic: r.topic.NameBytes(), SubVersion: r.subVersion}
	r.filter, forbidden, err = s.heartbeatFilter(&h, r.topic, r.group.Config())
	return forbidden, err
}

// hot: 0 allocs on success.
func (s *Service) checkReadable() (forbidden int32, err *wire.Error) {
	if s.slave.Load() && !s.config.Load().SlaveReadEnable {
		return 0, errSlaveRead
	}
	if int32(s.config.Load().BrokerPermission)&topics.PermRead == 0 {
		return forbiddenBroker, wire.NewError(wire.ResponseNoPermission,
			"the broker["+s.config.Load().BrokerIP1+"] pulling message is forbidden")
	}
	return 0, nil
}

func checkGroupPull(group *groups.Group) (forbidden int32, err *wire.Error) {
	if !group.Config().ConsumeEnable {
		return forbiddenGroup, wire.NewError(wire.ResponseNoPermission, "subscription group no permission, "+group.Name())
	}
	return 0, nil
}

func checkTopicPull(topic *topics.Topic, queueID int32) (forbidden int32, err *wire.Error) {
	config := topic.Config()
	if config.Perm&topics.PermRead == 0 {
		return forbiddenTopic, wire.NewError(wire.ResponseNoPermission, "the topic["+topic.Name()+"] pulling message is forbidden")
	}
	if queueID < 0 || queueID >= config.ReadQueueNums {
		return 0, wire.NewError(wire.ResponseInvalidParameter,
			fmt.Sprintf("queueId[%d] is illegal, topic:[%s] topicConfig.readQueueNums:[%d]",
				queueID, topic.Name(), config.ReadQueueNums))
	}
	return 0, nil
}

// heartbeatFilter takes the group's subscription from its heartbeats.
func (s *Service) heartbeatFilter(
	h *wire.PullMessageHeader, topic *topics.Topic, config *wire.SubscriptionGroupConfig,
) (f *filter.Matcher, forbidden int32, err *wire.Error) {
	group := s.clients.LookupGroup(h.ConsumerGroup)
	if group == nil {
		return nil, 0, wire.NewError(wire.ResponseSubscriptionNotExist, "the consumer's group info not exist\n"+topics.Hint)
	}
	if !config.ConsumeBroadcastEnable && group.Broadcasting() {
		return nil, forbiddenBroadcast, wire.NewError(wire.ResponseNoPermission,
			"the consumer group["+string(h.ConsumerGroup)+"] can not consume by broadcast way")
	}
	if s.groups.ReadForbidden(h.ConsumerGroup, topic.Name()) {
		return nil, forbiddenSubscription, wire.NewError(wire.ResponseNoPermission,
			"the consumer group["+string(h.ConsumerGroup)+"] is forbidden for topic["+topic.Name()+"]")
	}
	subscription := group.Subscription(h.Topic)
	if subscription == nil {
		return nil, 0, wire.NewError(wire.ResponseSubscriptionNotExist, "the consumer's subscription not exist\n"+topics.Hint)
	}
	if subscription.SubVersion < h.SubVersion {
		group.MarkOutdated()
		return nil, 0, wire.NewError(wire.ResponseSubscriptionNotLatest, "the consumer's subscription not latest")
	}
	if err = filter.CheckType(subscription.ExpressionType, s.config.Load().EnablePropertyFilter); err != nil {
		return nil, 0, err
	}
	return &subscription.Matcher, 0, nil
}

// suspendOf returns how long the pull may be held.
func (s *Service) suspendOf(h *wire.PullMessageHeader) time.Duration {
	if h.SysFlag&wire.PullSysFlagSuspend == 0 {
		return 0
	}
	if set := s.config.Load(); !set.LongPollingEnable {
		return time.Duration(set.ShortPollingTimeMills) * time.Millisecond
	}
	return time.Duration(min(max(h.SuspendTimeoutMillis, 0), suspendMax.Milliseconds())) * time.Millisecond
}
