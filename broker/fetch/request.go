package fetch

import (
	"bytes"
	"cmp"
	"fmt"
	"time"

	"peregrine/broker/filter"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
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
	// QuotaBytes, if not 0, limits the size of a result with more than one message.
	QuotaBytes int

	// Restricted leaves out the records that a permission for the topic does not cover; see
	// topics.IsForeignRetry. The caller sets it.
	Restricted bool
	// Account is whom the entries count for that the pull adds to tables. Set it before Accept.
	Account account.ID
	// Conn is the connection of the member that pulls. Set it before Accept.
	Conn clients.ConnID
	// Seeks belongs to that connection. Set it before Accept.
	Seeks *Seeks

	TopicSysFlag, GroupSysFlag int32 // for the response

	group  *groups.Group
	topic  *topics.Topic
	id     message.QueueID
	queue  *store.Queue // unusedQueue if the store does not have it
	filter *filter.Matcher
	// inline is set if the filter came with the request. Otherwise it comes from the member's
	// heartbeats; see heartbeatFilter for what happens if that is older than subVersion.
	inline         bool
	subVersion     int64
	isFromGoClient bool   // see mayServeUnfiltered and Shutdown
	isFromOldJava  bool   // see movesInPlace
	namesTags      bool   // the pull says that its filter is of tags
	wasHeld        bool   // Park has been called
	skipped        bool   // Skip has moved Offset
	rewound        Status // the response if rewindIfStale has moved Offset, and else StatusFound

	// See members.go. member is set during a scan for a member whose group has other filters.
	handedTo message.QueueOffset
	member   map[string]*filter.Subscription

	footprint footprint
	pending   *pendingPull // set until Prepare has parsed the filter and accepted the pull
}

// Queue returns the queue that r reads, or nil while its SQL92 filter has yet to be parsed.
func (r *Request) Queue() *store.Queue { return r.queue }

// Names returns the group and topic of r. They must not be modified.
func (r *Request) Names() (group, topic []byte) {
	if r.pending != nil {
		return r.pending.header.ConsumerGroup, r.pending.header.Topic
	}
	return r.group.NameBytes(), r.topic.NameBytes()
}

// Topic returns the name of the topic of r.
//
// hot: 0 allocs, unless its SQL92 expression has yet to be parsed.
func (r *Request) Topic() string {
	if r.pending != nil {
		return string(r.pending.header.Topic)
	}
	return r.topic.Name()
}

// MayFind reports whether a scan could return messages.
//
// hot: 0 allocs.
func (r *Request) MayFind() bool { return r.pending != nil || r.Offset < r.queue.Max() }

// FilterBytes returns the memory that keeping r retains besides r itself.
func (r *Request) FilterBytes() int {
	switch {
	case r.pending != nil:
		return r.filter.Bytes()
	case r.inline:
		return r.footprint.heldBytes + r.filter.Bytes()
	}
	return r.footprint.heldBytes // a filter from a heartbeat is charged to its group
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
	r.wasHeld = false
	return s.accept(h, lite, store.NonBlocking, r)
}

// hot: 0 allocs on success.
func (s *Service) accept(h *wire.PullMessageHeader, lite bool, mode store.ReadMode, r *Request) (forbidden int32, err *wire.Error) {
	if forbidden, err = s.checkReadable(h.IsFromGoClient); err != nil {
		return forbidden, err
	}
	if lite && !s.config.Load().LitePullMessageEnable {
		return forbiddenBroker, wire.NewError(wire.ResponseNoPermission,
			"the broker["+s.config.Load().BrokerIP1+"] for lite pull consumer is forbidden")
	}
	// A new group is created only after all checks, so that a rejected pull leaves no state. Until
	// then it is judged by the settings that it would get.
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
	if forbidden, err = r.selectQueue(h, topic); err != nil {
		return forbidden, err
	}
	if forbidden, err = s.findFilter(h, topic, groupConfig, r); err != nil {
		return forbidden, err
	}

	r.pending = nil
	r.skipped = false
	r.handedTo = 0
	r.MaxBytes = 0
	if r.filter.IsSQL() {
		// An invalid expression rejects the pull, so nothing may take effect before it is parsed.
		if mode == store.NonBlocking && !r.filter.Parsed() {
			r.pending = newPendingPull(h, lite)
			r.Suspend = s.suspendOf(h)
			return 0, nil
		}
		if err = r.parseFilter(); err != nil {
			return 0, err
		}
	}
	if group == nil {
		group = s.groups.LookupOrCreate(r.Account, string(h.ConsumerGroup))
		if group == nil { // the table is full, or the setting has just changed
			return 0, s.groups.Rejection(r.Account, string(h.ConsumerGroup), noGroup(h.ConsumerGroup))
		}
	}
	s.fill(r, h, topic, group)
	r.GroupSysFlag = groupConfig.GroupSysFlag
	s.noteRetryPull(r)
	r.rewound = s.rewindIfStale(r, h, lite)
	if r.rewound != StatusFound {
		return 0, nil
	}
	return 0, s.commitOffset(r, h)
}

// selectQueue sets r.id to the physical queue that h means.
//
// hot: 0 allocs on success.
func (r *Request) selectQueue(h *wire.PullMessageHeader, topic *topics.Topic) (forbidden int32, err *wire.Error) {
	id := h.QueueID
	if topic.IsStatic() && !h.Physical {
		id, err = topic.PhysicalQueue(id)
	}
	if err != nil {
		return 0, err
	}
	r.id = message.QueueID(id)
	return checkTopicPull(topic, id)
}

// findFilter sets r.filter to the subscription in the header or, without one, to that of the group.
//
// hot: 0 allocs once the filter is cached.
func (s *Service) findFilter(
	h *wire.PullMessageHeader, topic *topics.Topic, config *wire.SubscriptionGroupConfig, r *Request,
) (forbidden int32, err *wire.Error) {
	var matcher *filter.Matcher
	r.inline = h.SysFlag&wire.PullSysFlagSubscription != 0
	if !r.inline {
		matcher, forbidden, err = s.heartbeatFilter(h, r.Conn, topic, config)
	} else if err = filter.CheckType(h.ExpressionType, s.config.Load().EnablePropertyFilter); err == nil {
		matcher, err = s.filters.Lookup(h.ExpressionType, h.Subscription)
	}
	if err != nil {
		return forbidden, err
	}
	r.filter = matcher
	return 0, nil
}

// fill copies into r what the pull needs once its header is gone.
//
// hot: 0 allocs if the queue exists.
func (s *Service) fill(r *Request, h *wire.PullMessageHeader, topic *topics.Topic, group *groups.Group) {
	r.group = group
	r.topic = topic
	r.footprint = footprintOf(topic, group)
	r.Offset = message.QueueOffset(h.QueueOffset)
	r.Count = int(h.MaxMsgNums)
	r.subVersion = h.SubVersion
	r.isFromGoClient = h.IsFromGoClient
	r.isFromOldJava = h.IsFromOldJava
	r.namesTags = bytes.Equal(h.ExpressionType, tagType)
	r.TopicSysFlag = topic.Config().TopicSysFlag
	r.Suspend = s.suspendOf(h)
	s.findQueue(r)
}

// commitOffset commits the consumer offset that a pull carries. It runs when the pull arrives, and
// not after a wait, when it could overwrite a newer commit.
//
// It rejects the pull if the table of offsets has no room for the group's progress. Most commits
// are one-way requests, so the consumer would never learn that they are dropped. At its next
// restart or rebalance it would find no offset, start at the end, and skip its backlog.
//
// hot: 0 allocs once the group has an offset for the queue.
func (s *Service) commitOffset(r *Request, h *wire.PullMessageHeader) *wire.Error {
	commits := h.SysFlag&wire.PullSysFlagCommitOffset != 0 && h.CommitOffset >= 0
	if commits && s.offsets.CommitForClient(r.Account, r.group, r.topic, r.id, message.QueueOffset(h.CommitOffset)) {
		return nil
	}
	if s.slave.Load() || s.offsets.HasRoomFor(r.Account, r.group.Name(), r.topic.Name(), r.id) {
		return nil
	}

	// Tools that only look at messages have no members, and broadcasting members keep their
	// offsets themselves.
	online := s.clients.LookupGroup(r.group.NameBytes())
	if !commits && (online == nil || online.Broadcasting()) {
		return nil
	}
	return offsets.Rejection(r.Account, errOffsetsFull)
}

var errOffsetsFull = wire.NewError(wire.ResponseSystemError,
	"the broker has no memory left for the offsets of this group; delete unused groups, or give the broker more memory")

const (
	// queueBytes is a generous estimate of the memory of an empty queue.
	queueBytes = 1 << 10
	// unusedQueuePoll is how long a pull waits on unusedQueue, where no message wakes it.
	unusedQueuePoll = time.Second
)

// unusedQueue stands in for the queues that never had a message. It stays empty.
var unusedQueue = new(store.Queue)

// hot: no lock unless the number of queues has changed.
func (s *Service) hasRoomForQueue() bool {
	used := int64(s.store.QueueCount()) * queueBytes
	s.queues.SetUsed(used)
	return used+queueBytes <= s.queues.Limit()
}

// findQueue sets r.queue. A queue stays in memory once it is created, so a pull creates one only to
// wait on it, and only within the ledger or its account's share of spareQueues. Beyond that it
// polls.
//
// hot: 0 allocs if the queue exists.
func (s *Service) findQueue(r *Request) {
	mayCreate := r.Suspend > 0 && !r.footprint.noQueue
	if mayCreate && s.hasRoomForQueue() {
		r.queue = r.topic.Queue(r.id)
		return
	}
	r.queue = s.store.LookupQueue(r.topic.NameBytes(), r.id)
	if r.queue == nil && mayCreate && r.Account.IsTenant() && s.spareQueues.Take(r.Account, 1) {
		r.queue = r.topic.Queue(r.id)
	}
	if r.queue == nil {
		r.queue = unusedQueue
		r.Suspend = min(r.Suspend, unusedQueuePoll)
	}
}

var errSlaveRead = wire.NewError(wire.ResponseSystemBusy, "[REJECTREQUEST]system busy, this broker is a slave without slaveReadEnable")

var errStopping = wire.NewError(wire.ResponseServiceNotAvailable, "the broker is shutting down; pull again later")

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
		return 0, nil // Prepare has all the checks still to do
	}
	if forbidden, err = s.checkReadable(r.isFromGoClient); err != nil {
		return forbidden, err
	}
	if forbidden, err = checkGroupPull(r.group); err != nil {
		return forbidden, err
	}
	if r.queue.Gone() || r.queue == unusedQueue {
		// A topic that was deleted and created again is another one, in which the pull's offset
		// means nothing.
		if s.topics.Lookup(r.topic.NameBytes()) != r.topic {
			return 0, noTopic(r.topic.NameBytes())
		}
		s.findQueue(r)
	}
	if forbidden, err = checkTopicPull(r.topic, int32(r.id)); err != nil || r.inline {
		return forbidden, err
	}
	h := wire.PullMessageHeader{ConsumerGroup: r.group.NameBytes(), Topic: r.topic.NameBytes(), SubVersion: r.subVersion,
		IsFromGoClient: r.isFromGoClient}
	if r.namesTags {
		h.ExpressionType = tagType
	}
	r.filter, forbidden, err = s.heartbeatFilter(&h, r.Conn, r.topic, r.group.Config())
	return forbidden, err
}

// hot: 0 allocs on success.
func (s *Service) checkReadable(isFromGoClient bool) (forbidden int32, err *wire.Error) {
	if isFromGoClient && s.stopping.Load() {
		return 0, errStopping
	}
	if err := s.rejection.Load(); err != nil {
		return 0, err
	}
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

// heartbeatFilter takes the subscription of the member on conn from its heartbeats.
func (s *Service) heartbeatFilter(
	h *wire.PullMessageHeader, conn clients.ConnID, topic *topics.Topic, config *wire.SubscriptionGroupConfig,
) (f *filter.Matcher, forbidden int32, err *wire.Error) {
	group := s.clients.LookupGroup(h.ConsumerGroup)
	if group == nil && s.mayServeUnfiltered(h, topic, config) {
		return unfiltered, 0, nil
	}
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
	member, isMember := group.InterestOf(conn)
	// A client that filters by itself would drop the messages that only other members select.
	mayClientFilter := !group.MayDiffer() || group.Broadcasting()
	// After a restart, the first heartbeat of a Java client may have only a fingerprint, and its
	// subscriptions come up to 30 s later. Its pulls name the type of its filter, and it checks
	// tags itself. The filter of another member could skip messages that this member wants.
	if isMember && member.Subscriptions == nil && bytes.Equal(h.ExpressionType, tagType) && mayClientFilter {
		return unfiltered, 0, nil
	}
	subscription := cmp.Or(member.Subscriptions[topic.Name()], group.Subscription(h.Topic))
	if subscription == nil {
		return nil, 0, wire.NewError(wire.ResponseSubscriptionNotExist, "the consumer's subscription not exist\n"+topics.Hint)
	}
	isKnown := h.SubVersion <= member.Version
	if member.Subscriptions[topic.Name()] == nil {
		// The client has connected again, and has yet to send a heartbeat. The group's subscription
		// will do only if the members agree.
		isKnown = h.SubVersion <= subscription.SubVersion && !group.MayDiffer()
	}
	if !isKnown {
		// The heartbeat with the new subscription is still on its way, which can take 30 s. The old
		// filter would skip messages that the consumer now wants. But clients check the tags of
		// what they get, because the broker compares only hashes, so a consumer of tags can have
		// all messages meanwhile. No client evaluates SQL92. Some do not name it in their pulls, so
		// the known subscription must be of tags too.
		group.MarkOutdated()
		if filter.IsTag(wire.Borrow(h.ExpressionType)) && filter.IsTag(subscription.ExpressionType) && mayClientFilter {
			return unfiltered, 0, nil
		}
		return nil, 0, wire.NewError(wire.ResponseSubscriptionNotLatest, "the consumer's subscription not latest")
	}
	if err = filter.CheckType(subscription.ExpressionType, s.config.Load().EnablePropertyFilter); err != nil {
		return nil, 0, err
	}
	return &subscription.Matcher, 0, nil
}

var tagType = []byte(wire.ExpressionTag)

var unfiltered = &filter.NewSubscription(wire.SubscriptionData{SubString: "*"}).Matcher

// mayServeUnfiltered reports whether a pull needs no heartbeat. After a restart or a broken
// connection the Go client sends none for up to 30 s, and would get nothing until then. It checks
// the tags of what it gets, but its pulls do not tell an SQL92 subscription from another, or
// whether it broadcasts. So neither may be a reason to refuse messages here.
//
// hot: 0 allocs.
func (s *Service) mayServeUnfiltered(h *wire.PullMessageHeader, topic *topics.Topic, config *wire.SubscriptionGroupConfig) bool {
	return h.IsFromGoClient && !s.config.Load().EnablePropertyFilter && config.ConsumeBroadcastEnable &&
		!s.groups.ReadForbidden(h.ConsumerGroup, topic.Name()) &&
		s.clients.SavedFilters(wire.Borrow(h.ConsumerGroup), topic.Name()) == nil
}

// suspendOf returns how long the pull may be held.
func (s *Service) suspendOf(h *wire.PullMessageHeader) time.Duration {
	if h.SysFlag&wire.PullSysFlagSuspend == 0 {
		return 0
	}
	if set := s.config.Load(); !set.LongPollingEnable {
		// Consumers pull again as soon as they have a response, so even short polling must wait.
		return time.Duration(set.ShortPollingTimeMills) * time.Millisecond
	}
	return time.Duration(min(max(h.SuspendTimeoutMillis, 0), suspendMax.Milliseconds())) * time.Millisecond
}
