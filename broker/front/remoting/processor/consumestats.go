package processor

import (
	"iter"
	"slices"
	"strings"
	"time"

	"peregrine/broker/progress"
	"peregrine/broker/stats"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/wire"
)

// consumeStats serves GET_CONSUME_STATS (208; AdminBrokerProcessor.getConsumeStats). It returns a
// group's progress in each queue.
func (s *service) consumeStats(r *Request, h wire.GetConsumeStatsRequestHeader) wire.Reply {
	if rejection := checkGroupLength(h.ConsumerGroup); rejection != nil {
		return rejection.Reply()
	}
	if group := s.Groups.Find(h.ConsumerGroup); asksForLite(group, &h) {
		return s.liteConsumeStats(r, group)
	}
	var list iter.Seq[string]
	switch {
	case h.TopicList != "":
		list = strings.SplitSeq(h.TopicList, ";")
	case h.Topic != "":
		list = slices.Values([]string{h.Topic})
	default:
		list = slices.Values(s.Offsets.TopicsOf(h.ConsumerGroup))
	}
	body := wire.ConsumeStats{OffsetTable: map[wire.MessageQueue]wire.OffsetWrapper{}}
	progress := s.Progress.Recorded
	if h.Deliverable {
		progress = s.Progress.InQueue
	}
	if h.Scheduled {
		body.Scheduled = new(s.Redelivery.CountScheduled(h.ConsumerGroup))
	}
	deadline := time.Now().Add(statsWaitMax)
	seen := make(map[string]bool)
	for name := range list {
		if seen[name] || s.Topics.Find(name) == nil || r.hides(h.ConsumerGroup, name) {
			continue
		}
		seen[name] = true
		topic := s.shownTo(h.ConsumerGroup, name)
		if h.Deliverable && topic == nil && s.holdsRetriesOf(h.ConsumerGroup, name, deadline) {
			// shownTo has hidden the topic because no member subscribes to it. Show it anyway: it
			// holds this group's retries, whatever the members read now.
			topic = s.Topics.Find(name)
		}
		if topic != nil {
			if len(body.OffsetTable)+int(topic.Config().ReadQueueNums) > responseQueuesMax() {
				return failure(wire.ResponseSystemError, "too many queues for one response; query each topic separately")
			}
			s.addConsumeStats(&body, h.ConsumerGroup, topic, topic.Config().ReadQueueNums, progress, deadline)
		}
	}
	return success(nil, wire.EncodeBody(body))
}

// holdsRetriesOf reports whether a topic is the group's retry topic for pulls, or one for
// POP in which retries wait.
func (s *service) holdsRetriesOf(group, name string, deadline time.Time) bool {
	if _, retry := wire.PopBaseTopic(group, name); retry == 0 {
		return name == wire.RetryPrefix+group
	}
	topic := s.Topics.Find(name)
	if topic == nil {
		return false
	}
	stats := wire.ConsumeStats{OffsetTable: map[wire.MessageQueue]wire.OffsetWrapper{}}
	s.addConsumeStats(&stats, group, topic, topic.Config().ReadQueueNums, s.Progress.InQueue, deadline)
	for _, queue := range stats.OffsetTable {
		if queue.ConsumerOffset < queue.BrokerOffset {
			return true
		}
	}
	return false
}

// checkGroupLength rejects a name that no version of Apache RocketMQ allows. It guards requests
// that look a group up once per topic or queue.
func checkGroupLength(group string) *wire.Error {
	const groupBytesMax = 255
	if len(group) > groupBytesMax {
		return wire.NewError(wire.ResponseInvalidParameter, "the group name is too long: "+names.Quote(group))
	}
	return nil
}

// shownTo returns a topic, or nil if it is unknown or the group is online without subscribing to
// it.
func (s *service) shownTo(group, topic string) *topics.Topic {
	popped, _ := wire.PopBaseTopic(group, topic)
	if subscribes, online := s.Clients.Subscribes(group, popped); online && !subscribes {
		return nil
	}
	return s.Topics.Find(topic)
}

// progressFunc is Tracker.InQueue or Tracker.Recorded.
type progressFunc func(group string, topic *topics.Topic, id message.QueueID) progress.InQueue

func (s *service) addConsumeStats(body *wire.ConsumeStats, group string, topic *topics.Topic, queues int32, progress progressFunc,
	deadline time.Time) {
	s.awaitQueues(topic.Name(), deadline)
	for id := range min(queues, topics.QueueNumsMax) {
		p := progress(group, topic, message.QueueID(id))
		// Tools compute the lag and the number in flight by subtracting these offsets. POP
		// acknowledges out of order, so its committed offset would overstate both. Report a
		// ConsumerOffset for which the differences are right.
		o := wire.OffsetWrapper{BrokerOffset: int64(p.End), PullOffset: int64(p.Delivered), ConsumerOffset: int64(p.Delivered) - p.InFlight}
		if q := s.Store.LookupQueue(topic.NameBytes(), p.ID); q != nil && p.HasOffset {
			o.LastTimestamp = s.storeTimeOf(q, p.Committed-1)
		}
		body.OffsetTable[s.messageQueue(topic.Name(), id)] = o
	}
	body.ConsumeTPS += s.getTPS(group, topic.Name())
}

// putTPS and getTPS are messages per second over the last minute.
func (s *service) putTPS(topic string) float64 {
	return minuteTPS(s.Stats.Find(stats.TopicPutNums, topic))
}
func (s *service) getTPS(group, topic string) float64 {
	return minuteTPS(s.Stats.Find(stats.GroupGetNums, topic+"@"+group))
}

func minuteTPS(item *stats.Item) float64 {
	if item == nil {
		return 0
	}
	return item.Minute().TPS
}

// brokerConsumeStats serves GET_BROKER_CONSUME_STATS (317;
// AdminBrokerProcessor.fetchAllConsumeStatsInBroker). Apache RocketMQ leaves pullOffset at 0 here,
// which makes the in-flight total meaningless; the same value is returned for compatibility.
func (s *service) brokerConsumeStats(_ *Request, h wire.GetBrokerConsumeStatsRequestHeader) wire.Reply {
	body := wire.ConsumeStatsList{BrokerAddr: s.Addr(), ConsumeStatsList: []map[string][]wire.ConsumeStats{}}
	groups, _, _ := s.Groups.Snapshot()
	left := responseQueuesMax()
	deadline := time.Now().Add(statsWaitMax)
	for _, group := range groups {
		list := []wire.ConsumeStats{}
		for _, name := range s.Offsets.TopicsOf(group.Name()) {
			topic := s.shownTo(group.Name(), name)
			if topic == nil || (h.IsOrder && !topic.Config().Order) {
				continue
			}
			if isTooWide(topic.Config()) {
				return tooWide
			}
			one := wire.ConsumeStats{OffsetTable: map[wire.MessageQueue]wire.OffsetWrapper{}}
			s.addConsumeStats(&one, group.Name(), topic, topic.Config().WriteQueueNums, s.Progress.Recorded, deadline)
			for queue, o := range one.OffsetTable {
				o.PullOffset = 0
				one.OffsetTable[queue] = o
				body.TotalDiff += o.BrokerOffset - o.ConsumerOffset
				body.TotalInflightDiff += o.PullOffset - o.ConsumerOffset
			}
			if left -= len(one.OffsetTable); left < 0 {
				return failure(wire.ResponseSystemError,
					"too many queues for one response (limit responseQueuesMax); query each group separately")
			}
			list = append(list, one)
		}
		body.ConsumeStatsList = append(body.ConsumeStatsList, map[string][]wire.ConsumeStats{group.Name(): list})
	}
	return success(nil, wire.EncodeBody(body))
}

// responseQueuesMax keeps a response that lists queues, at about 150 bytes each, within one frame
// and the memory budget.
func responseQueuesMax() int { return min(80_000, budget.Process().Items()) }

func isTooWide(c *wire.TopicConfig) bool {
	return int(max(c.ReadQueueNums, c.WriteQueueNums)) > responseQueuesMax()
}

var tooWide = failure(wire.ResponseSystemError, "the topic has too many queues for one response; give the broker more memory")

// consumeTimeSpan serves QUERY_CONSUME_TIME_SPAN (303; AdminBrokerProcessor.queryConsumeTimeSpan).
// It returns the store times at a group's offsets.
func (s *service) consumeTimeSpan(_ *Request, h wire.TopicGroupRequestHeader) wire.Reply {
	topic := s.Topics.Find(h.Topic)
	if topic == nil {
		return failure(wire.ResponseTopicNotExist, "topic["+names.Quote(h.Topic)+"] not exist")
	}
	if rejection := checkGroupLength(h.Group); rejection != nil {
		return rejection.Reply()
	}
	if isTooWide(topic.Config()) {
		return tooWide
	}
	body := wire.ConsumeTimeSpanBody{ConsumeTimeSpanSet: []wire.QueueTimeSpan{}}
	for id := range min(topic.Config().WriteQueueNums, topics.QueueNumsMax) {
		span := wire.QueueTimeSpan{MessageQueue: s.messageQueue(h.Topic, id), MinTimeStamp: -1, MaxTimeStamp: -1}
		if q := s.Store.LookupQueue([]byte(h.Topic), message.QueueID(id)); q != nil && q.Max() > q.First() {
			span.MinTimeStamp = s.storeTimeOf(q, q.First())
			span.MaxTimeStamp = s.storeTimeOf(q, q.Max()-1)
			span.ConsumeTimeStamp = span.MinTimeStamp
			committed, _ := s.Offsets.Query([]byte(h.Group), []byte(h.Topic), message.QueueID(id))
			if committed > 0 {
				span.ConsumeTimeStamp = s.storeTimeOf(q, committed-1)
			}
			if committed < q.Max() {
				span.DelayTime = int64(s.Now()) - s.storeTimeOf(q, max(committed, q.First()))
			}
		}
		body.ConsumeTimeSpanSet = append(body.ConsumeTimeSpanSet, span)
	}
	return success(nil, wire.EncodeBody(body))
}
