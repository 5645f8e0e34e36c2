package processor

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/lite"
	"peregrine/broker/pop"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/wire"
)

// The requests of LiteSubscriptionCtlProcessor and LiteManagerProcessor. A pop of lite topics
// begins on an event loop, like any other.

// liteListMax bounds the subscribers, names or backlogs in a response.
const liteListMax = 10_000

// liteSubscription is one entry of the body of code 200071 (common.lite.LiteSubscriptionDTO).
type liteSubscription struct {
	Action   lite.Action `json:"action"`
	ClientID string      `json:"clientId"`
	Group    string      `json:"group"`
	Topic    string      `json:"topic"`
	Names    []string    `json:"liteTopicSet"`
	Start    *lite.Start `json:"offsetOption"`
}

// liteSubscriptionCtl serves LITE_SUBSCRIPTION_CTL (200071). An invalid entry changes nothing.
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
	var changes []*lite.Change
	for _, d := range body.SubscriptionSet {
		if d == nil {
			return failure(wire.ResponseSystemError, "an entry of subscriptionSet is null")
		}
		if d.ClientID == "" || d.Group == "" || d.Topic == "" {
			continue // Apache RocketMQ skips such an entry too
		}
		if err := r.Access.AuthorizeNames(&d.Group, d.Topic); err != nil {
			return err.Reply()
		}
		if !d.Action.IsValid() {
			return failure(wire.ResponseSystemError,
				"the action of a lite subscription is missing or unknown: "+names.Quote(string(d.Action)))
		}
		change := s.liteChange(r, d)
		if rejection := s.Lite.Check(change); rejection != nil {
			return rejection.Reply()
		}
		changes = append(changes, change)
	}
	for _, change := range changes {
		if rejection := s.Lite.Apply(change); rejection != nil {
			return rejection.Reply()
		}
	}
	return success(nil, nil)
}

func (s *service) liteChange(r *Request, d *liteSubscription) *lite.Change {
	change := &lite.Change{Action: d.Action, Group: d.Group, Parent: d.Topic, Names: d.Names, Start: d.Start}
	change.LiteClient = pop.LiteClient{ID: d.ClientID}
	if r.Access != nil {
		change.Account = r.Access.UserAccount()
	}
	// Copy what Displaced needs. That function outlives the request, and would keep all of r and d
	// in memory if it referred to them.
	proxy := r.Peer
	client := wire.ClientGroup{ClientID: d.ClientID, Group: d.Group}
	change.Displaced = func(name string) {
		h := wire.NotifyUnsubscribeLiteRequestHeader{LiteTopic: name, ConsumerGroup: client.Group, ClientID: client.ClientID}
		s.Relay.Oneway(proxy, wire.RequestNotifyUnsubscribeLite, h, nil)
	}
	return change
}

// brokerLiteInfo serves GET_BROKER_LITE_INFO (200074).
func (s *service) brokerLiteInfo(*Request) wire.Reply {
	lifetimes, groupsOf := map[string]int{}, map[string][]string{}
	all, _ := s.Topics.Snapshot()
	for _, topic := range all {
		if topic.IsLiteParent() {
			lifetimes[topic.Name()] = lite.Minutes(topic)
		}
	}
	subscribers, _, _ := s.Groups.Snapshot()
	for _, group := range subscribers {
		if bound, ok := group.Config().Attributes["lite.bind.topic"]; ok {
			groupsOf[bound] = append(groupsOf[bound], group.Name())
		}
	}
	_, offsets := s.Offsets.Pairs(0)
	offsets += len(s.Offsets.LitePairs())
	stats := s.Lite.Stats()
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
		EventMapSize: stats.Clients, LiteSubscriptionCount: int(stats.Subscriptions), OrderInfoCount: stats.Batches,
		StoreType: s.Config.Get().StoreType, TopicMeta: lifetimes}))
}

// parentTopicInfo serves GET_PARENT_TOPIC_INFO (200075).
func (s *service) parentTopicInfo(r *Request, h wire.TopicRequestHeader) wire.Reply {
	topic, rejection := s.liteTopic(h.Topic)
	if rejection != nil {
		return rejection.Reply()
	}
	var bound []string
	subscribers, _, _ := s.Groups.Snapshot()
	for _, group := range subscribers {
		if group.LiteParent() == h.Topic && !r.hides(group.Name(), "") {
			bound = append(bound, group.Name())
		}
	}
	count, err := s.Lite.Count(h.Topic)
	if err != nil {
		return failure(wire.ResponseSystemError, err.Error())
	}
	info := wire.ParentTopicInfo{Groups: bound, LiteTopicCount: count, LmqNum: s.lmqQueues(), Topic: h.Topic, TTL: lite.Minutes(topic)}
	return success(nil, wire.EncodeBody(info))
}

// liteTopicInfo serves GET_LITE_TOPIC_INFO (200076).
func (s *service) liteTopicInfo(r *Request, h wire.GetLiteTopicInfoRequestHeader) wire.Reply {
	if _, rejection := s.liteTopic(h.ParentTopic); rejection != nil {
		return rejection.Reply()
	}
	if h.LiteTopic == "" {
		return fieldMissing("liteTopic")
	}
	// ShardingToBroker is always true, because each broker keeps the subscriptions for all lite
	// topics.
	info := wire.LiteTopicInfo{LiteTopic: h.LiteTopic, ParentTopic: h.ParentTopic, ShardingToBroker: true,
		Subscriber: s.Lite.Subscribers(h.ParentTopic, h.LiteTopic, liteListMax)}
	info.Subscriber = slices.DeleteFunc(info.Subscriber, func(c wire.ClientGroup) bool { return r.hides(c.Group, "") })
	if q := s.Lite.Queue(h.ParentTopic, h.LiteTopic); q != nil {
		info.TopicOffset = wire.TopicOffset{MinOffset: int64(q.Min()), MaxOffset: int64(q.Max()),
			LastUpdateTimestamp: max(s.Lite.StoreTime(h.ParentTopic, h.LiteTopic, q.Max()-1), 0)}
	}
	return success(nil, wire.EncodeBody(info))
}

// liteClientInfo serves GET_LITE_CLIENT_INFO (200077).
func (s *service) liteClientInfo(r *Request) wire.Reply {
	h := wire.GetLiteClientInfoRequestHeader{MaxCount: 1000}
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
	case group.LiteParent() != h.ParentTopic:
		return failure(wire.ResponseInvalidParameter, fmt.Sprintf("Subscription [%s]-[%s] not match.", *h.Group, h.ParentTopic))
	case h.ClientID == nil:
		return fieldMissing("clientId")
	}
	return success(nil, wire.EncodeBody(s.Lite.ClientInfo(*h.Group, h.ParentTopic, *h.ClientID, min(int(h.MaxCount), liteListMax))))
}

// liteGroupInfo serves GET_LITE_GROUP_INFO (200078).
func (s *service) liteGroupInfo(r *Request, h wire.GetLiteGroupInfoRequestHeader) wire.Reply {
	group, rejection := s.liteGroup(h.Group)
	if rejection != nil {
		return rejection.Reply()
	}
	// Check the permission for the parent topic too. A user who may change a group can bind it to
	// any parent, and could otherwise learn about another tenant's lite topics.
	parent := group.LiteParent()
	if rejection := r.Access.AuthorizeNames(nil, parent); rejection != nil {
		return rejection.Reply()
	}
	info := wire.LiteGroupInfo{EarliestUnconsumedTimestamp: -1, Group: h.Group, LiteTopic: h.LiteTopic, ParentTopic: parent}
	switch {
	case h.LiteTopic != nil && *h.LiteTopic != "":
		info.TotalLagCount = -1 // stays -1 if there is no such lite topic
		if p := s.Lite.ProgressIn(group, *h.LiteTopic); p.End > 0 {
			info.TotalLagCount = p.Lag()
			info.EarliestUnconsumedTimestamp = s.Lite.StoreTime(parent, p.Name, p.Committed)
			info.LiteTopicOffsetWrapper = new(offsetsOfLite(p))
			info.LiteTopicOffsetWrapper.LastTimestamp = max(s.Lite.StoreTime(parent, p.Name, p.Committed-1), 0)
		}
	case h.TopK <= 0:
		return failure(wire.ResponseSystemError, "topK is not positive: "+strconv.Itoa(int(h.TopK)))
	default:
		if rejection := s.rankLiteLags(&info, group, min(int(h.TopK), liteListMax)); rejection != nil {
			return rejection.Reply()
		}
	}
	return success(nil, wire.EncodeBody(info))
}

// rankLiteLags adds the total lag, and the k largest and the k oldest backlogs.
func (s *service) rankLiteLags(info *wire.LiteGroupInfo, group *groups.Group, k int) *wire.Error {
	largest := []wire.LiteLag{}
	oldest := []wire.LiteLag{}
	trim := func() {
		slices.SortStableFunc(largest, func(a, b wire.LiteLag) int { return cmp.Compare(b.LagCount, a.LagCount) })
		slices.SortStableFunc(oldest, func(a, b wire.LiteLag) int {
			return cmp.Compare(a.EarliestUnconsumedTimestamp, b.EarliestUnconsumedTimestamp)
		})
		largest = largest[:min(k, len(largest))]
		oldest = oldest[:min(k, len(oldest))]
	}
	sum, rejection := s.Lite.Total(group, func(p lite.Progress) {
		if p.Lag() == 0 {
			return
		}
		stored := s.Lite.StoreTime(info.ParentTopic, p.Name, p.Committed)
		lag := wire.LiteLag{LiteTopic: p.Name, LagCount: p.Lag(), EarliestUnconsumedTimestamp: stored}
		largest = append(largest, lag)
		if stored >= 0 {
			oldest = append(oldest, lag)
		}
		if len(largest) == 2*k {
			trim()
		}
	})
	trim()
	info.TotalLagCount = sum.Lag()
	info.LagCountTopK = &largest
	info.LagTimestampTopK = &oldest
	if len(oldest) > 0 {
		info.EarliestUnconsumedTimestamp = oldest[0].EarliestUnconsumedTimestamp
	}
	return rejection
}

func offsetsOfLite(p lite.Progress) wire.OffsetWrapper {
	return wire.OffsetWrapper{BrokerOffset: int64(p.End), ConsumerOffset: int64(p.Committed), PullOffset: int64(p.Delivered)}
}

// asksForLite reports whether a request for progress is about the lite topics of a group.
func asksForLite(group *groups.Group, h *wire.GetConsumeStatsRequestHeader) bool {
	parent := group.LiteParent()
	return parent != "" && strings.Contains(";"+cmp.Or(h.TopicList, h.Topic, parent)+";", ";"+parent+";")
}

// liteConsumeStats is consumeStats for a lite group. Queue 0 of the parent stands for the sum over
// the lite topics, which are too many to list.
func (s *service) liteConsumeStats(r *Request, group *groups.Group) wire.Reply {
	parent := group.LiteParent()
	if rejection := r.Access.AuthorizeNames(nil, parent); rejection != nil {
		return rejection.Reply()
	}
	sum, rejection := s.Lite.Total(group, nil)
	if rejection != nil {
		return rejection.Reply()
	}
	table := map[wire.MessageQueue]wire.OffsetWrapper{s.messageQueue(parent, 0): offsetsOfLite(sum)}
	return success(nil, wire.EncodeBody(wire.ConsumeStats{OffsetTable: table, ConsumeTPS: s.getTPS(group.Name(), parent)}))
}

// resetLite is resetOffset for a lite group, and responds like liteConsumeStats.
func (s *service) resetLite(r *Request, group *groups.Group, h *wire.ResetOffsetRequestHeader) wire.Reply {
	if h.QueueID != nil && *h.QueueID >= 0 {
		return failure(wire.ResponseInvalidParameter, "group "+h.Group+" consumes lite topics and not queues; "+
			"reset all its offsets together, to a time")
	}
	sum, rejection := s.Lite.Reset(r.adminAccount(), group, h.Timestamp)
	if rejection != nil {
		return rejection.Reply()
	}
	s.Logger.Info("offsets reset by an administrator", "topic", h.Topic, "group", h.Group, "timestamp", h.Timestamp, "remote", r.Remote)
	table := map[wire.MessageQueue]int64{s.messageQueue(h.Topic, 0): int64(sum)}
	return success(nil, wire.EncodeBody(wire.ResetOffsetBody{OffsetTable: table}))
}

// triggerLiteDispatch serves TRIGGER_LITE_DISPATCH (200079), for all clients of the group.
func (s *service) triggerLiteDispatch(_ *Request, h wire.TriggerLiteDispatchRequestHeader) wire.Reply {
	group, rejection := s.liteGroup(h.Group)
	if rejection == nil {
		s.Lite.Redispatch(group)
	}
	return replyOf(rejection)
}

// liteTopic finds a topic whose message.type is LITE.
func (s *service) liteTopic(name string) (*topics.Topic, *wire.Error) {
	topic := s.Topics.Find(name)
	switch {
	case topic == nil:
		return nil, wire.NewError(wire.ResponseTopicNotExist, "Topic ["+names.Quote(name)+"] not exist.")
	case !topic.IsLiteParent():
		return nil, wire.NewError(wire.ResponseInvalidParameter, "Topic ["+name+"] "+wire.RemarkWrongType+".")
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
	case group.LiteParent() == "":
		return nil, wire.NewError(wire.ResponseInvalidParameter, "Group ["+name+"] is not a LITE group.")
	}
	return group, nil
}

// lmqQueues counts the light message queues, or without them the queues that have such names.
func (s *service) lmqQueues() (n int) {
	if s.Light.Active() {
		return s.Light.Stats().Queues
	}
	for q := range s.Store.Queues {
		if strings.HasPrefix(q.Topic(), topics.LightQueuePrefix) {
			n++
		}
	}
	return n
}

func noGroup(name string) wire.Reply {
	return failure(wire.ResponseSubscriptionGroupNotExist, "Group ["+names.Quote(name)+"] not exist.")
}

func fieldMissing(field string) wire.Reply {
	return wire.ReplyOf(&wire.HeaderError{Field: field, Reason: wire.ReasonMissing})
}
