package processor

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// updateTopic serves UPDATE_AND_CREATE_TOPIC (17).
func (s *service) updateTopic(r *Request, h wire.CreateTopicRequestHeader) wire.Reply {
	return s.setTopic(r, h, nil)
}

// updateStaticTopic serves UPDATE_AND_CREATE_STATIC_TOPIC (513).
func (s *service) updateStaticTopic(r *Request, h wire.CreateTopicRequestHeader) wire.Reply {
	var mapping wire.QueueMapping
	if err := wire.DecodeBody(r.Cmd.Body, &mapping); err != nil {
		return wire.ReplyOf(err)
	}
	return s.setTopic(r, h, &mapping)
}

// toPhysical replaces the id of a logical queue by that of the queue that stores it.
func (s *service) toPhysical(r *Request, topic string, id *int32) (rejection *wire.Error) {
	if t := s.Topics.Find(topic); t.IsStatic() && !r.Cmd.NamesPhysicalQueue() {
		*id, rejection = t.PhysicalQueue(*id)
	}
	return rejection
}

func (s *service) setTopic(r *Request, h wire.CreateTopicRequestHeader, mapping *wire.QueueMapping) wire.Reply {
	h.TopicFilterType = cmp.Or(h.TopicFilterType, wire.TopicFilterSingleTag)
	if h.TopicFilterType != wire.TopicFilterSingleTag && h.TopicFilterType != wire.TopicFilterMultiTag {
		return failure(wire.ResponseSystemError, "topicFilterType = ["+names.Quote(h.TopicFilterType)+"] value invalid")
	}
	config := wire.TopicConfig{Order: h.Order, Perm: h.Perm, ReadQueueNums: h.ReadQueueNums, WriteQueueNums: h.WriteQueueNums,
		TopicFilterType: h.TopicFilterType, TopicName: h.Topic, Mapping: mapping}
	if h.TopicSysFlag != nil {
		config.TopicSysFlag = *h.TopicSysFlag
	}
	if h.Attributes != nil {
		var rejection *wire.Error
		config.Attributes, rejection = topics.ParseAttributes(*h.Attributes)
		if rejection != nil {
			return rejection.Reply()
		}
	}
	rejection := s.fitReadQueues(&config)
	if rejection == nil {
		rejection = s.setTopics(r, []wire.TopicConfig{config})
	}
	return s.replyToChange(r, rejection, "topic set by an administrator",
		"topic", h.Topic, "read", config.ReadQueueNums, "write", h.WriteQueueNums, "perm", h.Perm)
}

// updateTopicList serves UPDATE_AND_CREATE_TOPIC_LIST (18).
func (s *service) updateTopicList(r *Request) wire.Reply {
	var body struct {
		TopicConfigList []wire.TopicConfig `json:"topicConfigList"`
	}
	if err := wire.DecodeBody(r.Cmd.Body, &body); err != nil {
		return wire.ReplyOf(err)
	}
	if err := authorizeEach(r, body.TopicConfigList, func(t *wire.TopicConfig) *wire.Error {
		return r.Access.AuthorizeNames(nil, t.TopicName)
	}); err != nil {
		return err.Reply()
	}
	if body.TopicConfigList == nil {
		return failure(wire.ResponseSystemError, "the body lacks topicConfigList")
	}
	for i := range body.TopicConfigList {
		if rejection := s.fitReadQueues(&body.TopicConfigList[i]); rejection != nil {
			return s.replyToChange(r, rejection, "")
		}
	}
	rejection := s.setTopics(r, body.TopicConfigList)
	return s.replyToChange(r, rejection, "topics set by an administrator", "topics", len(body.TopicConfigList))
}

// setTopics stores topics, and warns of each reserve.time that the request sets and the broker
// cannot keep. Such a value is no error. Apache RocketMQ accepts it, and scripts with mqadmin rely
// on that. A rejection would only leave them without their topic, and keep no message longer.
func (s *service) setTopics(r *Request, configs []wire.TopicConfig) *wire.Error {
	hours := map[string]string{}
	for _, config := range configs {
		if value, isSet := config.Attributes["+reserve.time"]; isSet {
			hours[config.TopicName] = value
		}
	}
	rejection := s.Topics.UpdateOrCreateAll(r.adminAccount(), configs)
	if rejection != nil || len(hours) == 0 {
		return rejection
	}
	for _, topic := range s.Store.UnkeptReserveTimes() {
		if value, isSet := hours[topic]; isSet {
			s.Logger.Warn("the reserve.time of a topic cannot be kept; its messages are deleted after fileReservedTime",
				"topic", topic, "hours", names.Quote(value), "fileReservedTime", s.Config.Get().FileReservedTime, "remote", r.Remote,
				"hint", "set peregrine.tier to a directory or a bucket, or raise fileReservedTime")
		}
	}
	return nil
}

// fitReadQueues gives a new topic as many read queues as write queues. It rejects settings that
// would take from consumers a queue that producers write to, or in which an active group has unread
// messages. Such settings are rarely meant: "mqadmin updateTopic" sets 8 queues unless it is given
// a number.
//
// More write queues than read queues are the first step to grow an ordered topic. Their messages
// are owed until the second step.
func (s *service) fitReadQueues(config *wire.TopicConfig) *wire.Error {
	name, topic := config.TopicName, s.Topics.Find(config.TopicName)
	if config.ReadQueueNums < 0 || config.WriteQueueNums > topics.QueueNumsMax {
		return nil // the table rejects that
	}
	if topic == nil {
		config.ReadQueueNums = max(config.ReadQueueNums, config.WriteQueueNums)
		return nil
	}
	old := topic.Config()
	if config.ReadQueueNums == 0 && config.WriteQueueNums > 0 { // Go's admin leaves out the number
		config.ReadQueueNums = max(old.ReadQueueNums, config.WriteQueueNums)
	}
	readable := config.ReadQueueNums
	if readable < min(old.ReadQueueNums, config.WriteQueueNums) {
		return wire.NewError(wire.ResponseInvalidParameter, fmt.Sprintf("topic %s would have writeQueueNums=%d and readQueueNums=%d, "+
			"so consumers would lose queues that producers write to; give it as many read queues", name, config.WriteQueueNums, readable))
	}
	kept, present := max(readable, config.WriteQueueNums), max(old.ReadQueueNums, old.WriteQueueNums)
	if kept >= present {
		return nil
	}
	if group, id, isOwed := s.Progress.OwedInQueuesFrom(topic, message.QueueID(kept)); isOwed {
		return wire.NewError(wire.ResponseInvalidParameter, fmt.Sprintf("%d read queues would hide messages that group %s "+
			"has yet to consume in queue %d of topic %s; keep %d read queues and lower only the write queues "+
			"until the group has caught up, or delete the group", readable, group, id, name, present))
	}
	return nil
}

// pageOf returns the range of a paged response. It restarts at 0 if the table has changed since the
// client's first page.
func pageOf(seq, count *int32, theirs *string, current wire.DataVersion) (from, n int) {
	if seq == nil || count == nil {
		return 0, 0
	}
	if theirs != nil && *theirs != "" && *seq > 0 {
		var version wire.DataVersion
		if wire.DecodeBody([]byte(*theirs), &version) == nil && version == current {
			from = int(*seq)
		}
	}
	return from, max(int(*count), 1)
}

// allTopicConfig serves GET_ALL_TOPIC_CONFIG (21).
func (s *service) allTopicConfig(_ *Request, h wire.GetAllTopicConfigRequestHeader) wire.Reply {
	from, count := pageOf(h.TopicSeq, h.MaxTopicNum, h.DataVersion, s.Topics.DataVersion())
	page, total, version := s.Topics.Page(from, count)
	wrapper := wire.TopicConfigSerializeWrapper{DataVersion: version, MappingDataVersion: version}
	for _, config := range page {
		wrapper.Add(config, true)
	}
	n := int32(total)
	return success(wire.GetAllTopicConfigResponseHeader{TotalTopicNum: &n}, wire.EncodeBody(wrapper))
}

// topicConfig serves GET_TOPIC_CONFIG (351).
func (s *service) topicConfig(_ *Request, h wire.TopicRequestHeader) wire.Reply {
	topic := s.Topics.Find(h.Topic)
	if topic == nil {
		return failure(wire.ResponseTopicNotExist, "No topic in this broker. topic: "+names.Quote(h.Topic))
	}
	return success(nil, wire.EncodeBody(topic.Config()))
}

// systemTopics serves GET_SYSTEM_TOPIC_LIST_FROM_BROKER (305).
func (s *service) systemTopics(*Request) wire.Reply {
	return success(nil, wire.EncodeBody(wire.TopicList{TopicList: s.Topics.SystemNames()}))
}

// statsWaitMax is how long a request for statistics waits for dispatch. It is well below the
// timeouts of tools, so that a broker with a stalled disk can still be examined.
const statsWaitMax = time.Second

// awaitQueues waits until the queues of a topic have its acknowledged messages. A send is
// acknowledged before dispatch, which can take long if it must create a queue's file. A tool that
// runs right after the send would otherwise report an empty topic, or too small a lag.
func (s *service) awaitQueues(topic string, deadline time.Time) {
	isBehind := func(q *store.Queue) bool { return q.Max() < q.Next() }
	if slices.ContainsFunc(s.Store.QueuesOf(topic), isBehind) {
		_ = s.Engine.WaitDispatched(s.Store.Confirmed(), deadline) // after a timeout, report what consumers can read
	}
}

// topicStats serves GET_TOPIC_STATS_INFO (202).
func (s *service) topicStats(r *Request, h wire.TopicRequestHeader) wire.Reply {
	topic := s.Topics.Find(h.Topic)
	if topic == nil {
		return failure(wire.ResponseTopicNotExist, "topic["+names.Quote(h.Topic)+"] not exist")
	}
	config := topic.Config()
	if isTooWide(config) {
		return tooWide
	}
	s.awaitQueues(h.Topic, time.Now().Add(statsWaitMax))
	body := wire.TopicStatsTable{OffsetTable: map[wire.MessageQueue]wire.TopicOffset{}, TopicPutTPS: s.putTPS(h.Topic)}
	for id := range min(max(config.ReadQueueNums, config.WriteQueueNums), topics.QueueNumsMax) {
		var o wire.TopicOffset
		if q := s.Store.LookupQueue([]byte(h.Topic), message.QueueID(id)); q != nil {
			o.MinOffset = int64(q.First())
			o.MaxOffset = int64(q.Max())
			o.LastUpdateTimestamp = s.storeTimeOf(q, q.Max()-1)
		}
		body.OffsetTable[s.messageQueue(h.Topic, id)] = o
	}
	if h.Unlisted {
		body.Unlisted, body.IsCounted = s.countUnlisted(r, h.Topic, len(body.OffsetTable))
	}
	return success(nil, wire.EncodeBody(body))
}

// countUnlisted returns TopicStatsTable.Unlisted for a topic that has listed queues. A service that
// cannot count is no error, because a broker in trouble must still let its topics be deleted.
func (s *service) countUnlisted(r *Request, topic string, listed int) (counts map[string]int64, isComplete bool) {
	isOwn := func(name []byte) bool { return string(name) == topic }
	timers, timersErr := s.Timers.List(r.Context, wire.PendingMax, "", isOwn)
	halves, halvesErr := s.Transactions.List(math.MaxInt, "", isOwn)
	delayed, isPartial := s.Delays.CountFor(topic, time.Now().Add(delayedTimeMax))
	counts = map[string]int64{"timer message": int64(len(timers.Messages)), "delayed message": delayed,
		"half message": int64(len(halves.Messages))}
	if timers.More {
		// The counter is only the second choice, because it includes recalled timers.
		counts["timer message"] = s.Timers.CountFor(topic)
	}
	for _, name := range append(s.Deletions.PopRetryTopics(topic), topic) {
		for _, q := range s.Store.QueuesOf(name) {
			if name != topic {
				counts["retry message"] += int64(q.Max() - q.First())
			} else if int(q.ID()) >= listed {
				counts["hidden message"] += int64(q.Max() - q.First())
			}
		}
	}
	return counts, timersErr == nil && halvesErr == nil && !halves.More && !isPartial
}

func (s *service) messageQueue(topic string, id int32) wire.MessageQueue {
	return wire.MessageQueue{BrokerName: s.Config.Get().BrokerName, QueueID: id, Topic: topic}
}

// storeTimeOf returns the store time of the message at offset in Unix milliseconds, or 0 if there
// is none.
func (s *service) storeTimeOf(q *store.Queue, offset message.QueueOffset) int64 {
	if offset < 0 || offset >= q.Max() {
		return 0
	}
	if stored, at := q.StoreTimeAt(offset); at < q.Max() {
		return max(int64(stored), 0)
	}
	return 0
}
