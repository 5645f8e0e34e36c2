package processor

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"peregrine/broker/groups"
	"peregrine/broker/names"
	"peregrine/broker/topics"
	"peregrine/store"
	"peregrine/wire"
)

// Requests for lite topics (PopLiteMessageProcessor, LiteSubscriptionCtlProcessor,
// LiteManagerProcessor) behave as in Apache RocketMQ 5.5.0 with enableLmq and enableMultiDispatch
// off, whatever those say: topics and groups can be marked as lite, but no message reaches a lite
// topic.

const (
	lmqPrefix = topics.LightQueuePrefix
	// liteReviveQueue is Apache's id for "no revive queue".
	liteReviveQueue = 999

	popMessagesMax = 32
	litePopsMax    = 4096 // pending pops; each costs about 300 bytes
	popLateMs      = 500  // this long after its poll time, the client has given up
)

// popLite serves POP_LITE_MESSAGE (200070). There is never a message. The response is delayed as in
// short polling, because the client would otherwise retry in a tight loop.
func (s *service) popLite(r *Request, h wire.PopLiteMessageRequestHeader) wire.Reply {
	now := int64(s.Now())
	if h.BornTime == 0 {
		h.BornTime = now
	}
	if rejection := s.admitPopLite(&h, now); rejection != nil {
		reply := rejection.Reply()
		reply.Header = wire.PopLiteMessageResponseHeader{}
		return reply
	}
	reply := wire.Reply{Code: wire.ResponsePollingTimeout, Remark: "NO_MESSAGE_IN_QUEUE", Header: wire.PopLiteMessageResponseHeader{
		PopTime: now, InvisibleTime: h.InvisibleTime, ReviveQID: liteReviveQueue, OrderCountInfo: new(string)}}
	wait := min(h.BornTime+h.PollTime-now, s.Config.Get().ShortPollingTimeMills)
	if wait <= 0 {
		return reply
	}
	if s.litePops.Add(1) > litePopsMax {
		s.litePops.Add(-1)
		return reply
	}
	later := r.Later()
	time.AfterFunc(time.Duration(wait)*time.Millisecond, func() {
		s.litePops.Add(-1)
		later(reply)
	})
	return Pending
}

// admitPopLite applies Apache's checks in the same order.
func (s *service) admitPopLite(h *wire.PopLiteMessageRequestHeader, now int64) *wire.Error {
	config := s.Config.Get()
	broker := "the broker[" + config.BrokerIP1 + "] pop message"
	switch {
	case now-h.BornTime-h.PollTime > popLateMs:
		return wire.NewError(wire.ResponsePollingTimeout, broker+" is timeout too much")
	case int32(config.BrokerPermission)&wire.PermRead == 0:
		return wire.NewError(wire.ResponseNoPermission, broker+" is forbidden")
	case h.MaxMsgNum > popMessagesMax:
		return wire.NewError(wire.ResponseInvalidParameter, broker+"'s num is greater than "+strconv.Itoa(popMessagesMax))
	}
	name := "the topic [" + names.Quote(h.Topic) + "]"
	topic := s.Topics.Find(h.Topic)
	switch {
	case topic == nil:
		return wire.NewError(wire.ResponseTopicNotExist, "topic ["+names.Quote(h.Topic)+"] not exist, apply first please! \n"+topics.Hint)
	case topic.Config().Perm&wire.PermRead == 0:
		return wire.NewError(wire.ResponseNoPermission, name+" peeking message is forbidden")
	case !isLite(topic):
		return wire.NewError(wire.ResponseInvalidParameter, name+" message type not match")
	}
	group := s.Groups.Peek(h.ConsumerGroup)
	switch {
	case group == nil:
		return wire.NewError(wire.ResponseSubscriptionGroupNotExist,
			"subscription group ["+names.Quote(h.ConsumerGroup)+"] not exist, \n"+topics.Hint)
	case !group.Config().ConsumeEnable:
		return wire.NewError(wire.ResponseNoPermission, "subscription group no permission, "+h.ConsumerGroup)
	case boundTopic(group) != h.Topic:
		return wire.NewError(wire.ResponseInvalidParameter, "subscription bind topic not match, "+h.ConsumerGroup)
	}
	return nil
}

// liteSubscription is one entry of the body of code 200071 (common.lite.LiteSubscriptionDTO).
type liteSubscription struct {
	Action   string `json:"action"`
	ClientID string `json:"clientId"`
	Group    string `json:"group"`
	Topic    string `json:"topic"`
}

// liteSubscriptionCtl serves LITE_SUBSCRIPTION_CTL (200071). Subscriptions are not stored, so
// removing one succeeds and, unlike in Apache RocketMQ, adding one fails.
func (s *service) liteSubscriptionCtl(r *Request) wire.Reply {
	if len(r.Cmd.Body) == 0 {
		return failure(wire.ResponseIllegalOperation, "Request body is null.")
	}
	var body *struct {
		SubscriptionSet []*liteSubscription `json:"subscriptionSet"`
	}
	if err := wire.DecodeBody(r.Cmd.Body, &body); err != nil {
		return wire.ReplyOf(err)
	}
	if body == nil {
		return failure(wire.ResponseSystemError, "the body is null")
	}
	if len(body.SubscriptionSet) == 0 {
		return failure(wire.ResponseIllegalOperation, "LiteSubscriptionCtlRequestBody is empty.")
	}
	for _, d := range body.SubscriptionSet {
		if d == nil {
			return failure(wire.ResponseSystemError, "an entry of subscriptionSet is null")
		}
		if d.ClientID == "" || d.Group == "" || d.Topic == "" {
			continue // as in Apache RocketMQ
		}
		if err := r.Access.AuthorizeNames(&d.Group, d.Topic); err != nil {
			return err.Reply()
		}
		switch d.Action {
		case "PARTIAL_REMOVE", "COMPLETE_REMOVE":
		case "PARTIAL_ADD", "COMPLETE_ADD":
			return failure(wire.ResponseIllegalOperation, "lite subscriptions are not kept by this broker")
		default:
			return failure(wire.ResponseSystemError, "the action of a lite subscription is missing or unknown: "+names.Quote(d.Action))
		}
	}
	return success(nil, nil)
}

// brokerLiteInfo serves GET_BROKER_LITE_INFO (200074).
func (s *service) brokerLiteInfo(*Request) wire.Reply {
	lifetimes, groupsOf := map[string]int{}, map[string][]string{}
	all, _ := s.Topics.Snapshot()
	for _, topic := range all {
		if isLite(topic) {
			lifetimes[topic.Name()] = liteMinutes(topic)
		}
	}
	subscribers, _, _ := s.Groups.Snapshot()
	for _, group := range subscribers {
		if bound, ok := group.Config().Attributes["lite.bind.topic"]; ok {
			groupsOf[bound] = append(groupsOf[bound], group.Name())
		}
	}
	_, offsets := s.Offsets.Pairs(0)
	return success(nil, wire.EncodeBody(struct {
		CqTableSize           int                 `json:"cqTableSize"`
		CurrentLmqNum         int                 `json:"currentLmqNum"`
		EventMapSize          int                 `json:"eventMapSize"`
		GroupMeta             map[string][]string `json:"groupMeta"`
		LiteSubscriptionCount int                 `json:"liteSubscriptionCount"`
		MaxLmqNum             int                 `json:"maxLmqNum"`
		OffsetTableSize       int                 `json:"offsetTableSize"`
		OrderInfoCount        int                 `json:"orderInfoCount"`
		StoreType             string              `json:"storeType"`
		TopicMeta             map[string]int      `json:"topicMeta"`
	}{CqTableSize: len(s.Store.Topics()), CurrentLmqNum: s.lmqQueues(), GroupMeta: groupsOf,
		MaxLmqNum: s.Config.Get().MaxLmqConsumeQueueNum, OffsetTableSize: offsets,
		StoreType: s.Config.Get().StoreType, TopicMeta: lifetimes}))
}

// parentTopicInfo serves GET_PARENT_TOPIC_INFO (200075).
func (s *service) parentTopicInfo(_ *Request, h wire.TopicRequestHeader) wire.Reply {
	topic, rejection := s.liteTopic(h.Topic)
	if rejection != nil {
		return rejection.Reply()
	}
	var bound []string
	subscribers, _, _ := s.Groups.Snapshot()
	for _, group := range subscribers {
		if boundTopic(group) == h.Topic {
			bound = append(bound, group.Name())
		}
	}
	return success(nil, wire.EncodeBody(struct {
		Groups         []string `json:"groups,omitempty"`
		LiteTopicCount int      `json:"liteTopicCount"`
		LmqNum         int      `json:"lmqNum"`
		Topic          string   `json:"topic"`
		TTL            int      `json:"ttl"`
	}{Groups: bound, LmqNum: s.lmqQueues(), Topic: h.Topic, TTL: liteMinutes(topic)}))
}

// liteTopicInfo serves GET_LITE_TOPIC_INFO (200076).
func (s *service) liteTopicInfo(_ *Request, h wire.GetLiteTopicInfoRequestHeader) wire.Reply {
	if _, rejection := s.liteTopic(h.ParentTopic); rejection != nil {
		return rejection.Reply()
	}
	if h.LiteTopic == "" {
		return fieldMissing("liteTopic")
	}
	return success(nil, wire.EncodeBody(struct {
		LiteTopic        string           `json:"liteTopic"`
		ParentTopic      string           `json:"parentTopic"`
		ShardingToBroker bool             `json:"shardingToBroker"` // there is no other broker
		Subscriber       []struct{}       `json:"subscriber"`
		TopicOffset      wire.TopicOffset `json:"topicOffset"`
	}{LiteTopic: h.LiteTopic, ParentTopic: h.ParentTopic, ShardingToBroker: true, Subscriber: []struct{}{}}))
}

// liteClientInfo serves GET_LITE_CLIENT_INFO (200077): no client has a lite subscription.
func (s *service) liteClientInfo(r *Request) wire.Reply {
	h := wire.GetLiteClientInfoRequestHeader{MaxCount: 1}
	if err := wire.DecodeHeader(r.Cmd, &h); err != nil {
		return wire.ReplyOf(err)
	}
	if h.MaxCount <= 0 {
		return failure(wire.ResponseSystemError, "[maxCount] field invalid")
	}
	if _, rejection := s.liteTopic(h.ParentTopic); rejection != nil {
		return rejection.Reply()
	}
	if h.Group == nil {
		return fieldMissing("group")
	}
	group := s.Groups.Peek(*h.Group)
	switch {
	case group == nil:
		return noGroup(*h.Group)
	case boundTopic(group) != h.ParentTopic:
		return failure(wire.ResponseInvalidParameter, fmt.Sprintf("Subscription [%s]-[%s] not match.", *h.Group, h.ParentTopic))
	case h.ClientID == nil:
		return fieldMissing("clientId")
	}
	return success(nil, wire.EncodeBody(struct {
		ClientID        string `json:"clientId"`
		Group           string `json:"group"`
		LastAccessTime  int64  `json:"lastAccessTime"`
		LastConsumeTime int64  `json:"lastConsumeTime"`
		LiteTopicCount  int    `json:"liteTopicCount"`
		ParentTopic     string `json:"parentTopic"`
	}{ClientID: *h.ClientID, Group: *h.Group, LastAccessTime: -1, LiteTopicCount: -1, ParentTopic: h.ParentTopic}))
}

// liteLag is the element type of the lists in liteGroupInfo, which are always empty.
type liteLag struct{}

// liteGroupInfo serves GET_LITE_GROUP_INFO (200078).
func (s *service) liteGroupInfo(_ *Request, h wire.GetLiteGroupInfoRequestHeader) wire.Reply {
	group, rejection := s.liteGroup(h.Group)
	if rejection != nil {
		return rejection.Reply()
	}
	body := struct {
		EarliestUnconsumedTimestamp int64      `json:"earliestUnconsumedTimestamp"`
		Group                       string     `json:"group"`
		LagCountTopK                *[]liteLag `json:"lagCountTopK,omitempty"`
		LagTimestampTopK            *[]liteLag `json:"lagTimestampTopK,omitempty"`
		LiteTopic                   *string    `json:"liteTopic,omitempty"`
		ParentTopic                 string     `json:"parentTopic"`
		TotalLagCount               int64      `json:"totalLagCount"`
	}{EarliestUnconsumedTimestamp: -1, Group: h.Group, LiteTopic: h.LiteTopic, ParentTopic: boundTopic(group)}
	switch {
	case h.LiteTopic != nil && *h.LiteTopic != "":
		body.TotalLagCount = -1 // there is no such queue
	case h.TopK <= 0:
		return failure(wire.ResponseSystemError, "topK is not positive: "+strconv.Itoa(int(h.TopK)))
	default:
		body.LagCountTopK = &[]liteLag{}
		body.LagTimestampTopK = &[]liteLag{}
	}
	return success(nil, wire.EncodeBody(body))
}

// triggerLiteDispatch serves TRIGGER_LITE_DISPATCH (200079). There are no subscribers to notify.
func (s *service) triggerLiteDispatch(_ *Request, h wire.TriggerLiteDispatchRequestHeader) wire.Reply {
	_, rejection := s.liteGroup(h.Group)
	return replyOf(rejection)
}

// liteTopic finds a topic whose message.type is LITE.
func (s *service) liteTopic(name string) (*topics.Topic, *wire.Error) {
	topic := s.Topics.Find(name)
	switch {
	case topic == nil:
		return nil, wire.NewError(wire.ResponseTopicNotExist, "Topic ["+names.Quote(name)+"] not exist.")
	case !isLite(topic):
		return nil, wire.NewError(wire.ResponseInvalidParameter, "Topic ["+name+"] type not match.")
	}
	return topic, nil
}

// liteGroup finds a group that is bound to a topic.
func (s *service) liteGroup(name string) (*groups.Group, *wire.Error) {
	group := s.Groups.Peek(name)
	switch {
	case group == nil:
		reply := noGroup(name)
		return nil, wire.NewError(reply.Code, reply.Remark)
	case boundTopic(group) == "":
		return nil, wire.NewError(wire.ResponseInvalidParameter, "Group ["+name+"] is not a LITE group.")
	}
	return group, nil
}

// lmqQueues counts the light message queues, or without them the queues that have such names.
func (s *service) lmqQueues() (n int) {
	if s.Light != nil {
		return s.Light.Stats().Queues
	}
	s.Store.Queues(func(q *store.Queue) bool {
		if strings.HasPrefix(q.Topic(), lmqPrefix) {
			n++
		}
		return true
	})
	return n
}

func isLite(topic *topics.Topic) bool { return topic.Config().Attributes["message.type"] == "LITE" }

func boundTopic(group *groups.Group) string { return group.Config().Attributes["lite.bind.topic"] }

// liteMinutes returns the retention of a lite topic, or -1 if it is unlimited.
func liteMinutes(topic *topics.Topic) int {
	if minutes, err := strconv.Atoi(topic.Config().Attributes["lite.topic.expiration"]); err == nil {
		return minutes
	}
	return -1
}

func noGroup(name string) wire.Reply {
	return failure(wire.ResponseSubscriptionGroupNotExist, "Group ["+names.Quote(name)+"] not exist.")
}

func fieldMissing(field string) wire.Reply {
	return wire.ReplyOf(&wire.HeaderError{Field: field, Reason: wire.ReasonMissing})
}
