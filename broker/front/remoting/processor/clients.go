package processor

import (
	"cmp"
	"maps"
	"slices"

	"peregrine/broker/filter"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/offsets"
	"peregrine/internal/message"
	"peregrine/wire"
)

// NamespaceField is the header field that a client with namespaceV2 adds to every request
// (NamespaceRpcHook).
const NamespaceField = "ns"

// heartbeat serves HEART_BEAT (34; ClientManageProcessor.heartBeat).
func (s *service) heartbeat(r *Request) wire.Reply {
	var data *wire.HeartbeatData
	if err := wire.DecodeBody(r.Cmd.Body, &data); err != nil {
		return failure(wire.ResponseSystemError, "the heartbeat does not parse: "+err.Error())
	}
	if data == nil {
		return failure(wire.ResponseSystemError, "the heartbeat is null")
	}
	consumerNameless, producerNameless := nameless(r.Cmd.Body, data)
	if consumerNameless {
		return failure(wire.ResponseSystemError, "a consumer of the heartbeat has no groupName")
	}
	if len(data.ConsumerDataSet) > 0 && data.ClientID == "" && lacksClientID(r.Cmd.Body) {
		// A member without an id would be given a share of the queues, but would not find itself in
		// the list of members. No member would consume those queues.
		return failure(wire.ResponseSystemError, "the heartbeat has consumers, but no clientID")
	}
	if err := authorizeConsumers(r, data.ConsumerDataSet); err != nil {
		return err.Reply()
	}
	if err := s.checkNamespace(r, data.ConsumerDataSet); err != nil {
		return err.Reply()
	}
	beat := clients.Heartbeat{
		Client: clients.Client{Conn: r.Conn, Peer: r.Peer, Remote: cmp.Or(r.Claimed, r.Remote),
			ID: data.ClientID, Language: r.Cmd.Language,
			Version: r.Cmd.Version, LastSeen: s.SteadyNow(), Access: r.Access, Forwarded: r.Forwarded},
		Fingerprint: data.HeartbeatFingerprint, WithoutSub: data.WithoutSub,
	}
	beat.Consumers = names.LastOfEach(data.ConsumerDataSet, func(c wire.ConsumerData) string { return c.GroupName })
	if s.Config.Get().EnableRegisterProducer && !producerNameless {
		for _, producer := range names.LastOfEach(data.ProducerDataSet, func(p wire.ProducerData) string { return p.GroupName }) {
			beat.Producers = append(beat.Producers, producer.GroupName)
		}
	}
	if s.Config.Get().RejectPullConsumerEnable {
		beat.Consumers = slices.DeleteFunc(beat.Consumers, func(c wire.ConsumerData) bool { return c.ConsumeType == wire.ConsumeActively })
	}
	admission := clients.Admission{Registry: s.Clients, Groups: s.Groups, Topics: s.Topics, Writes: s.Writes,
		IsMaster: s.Replication.IsMaster}
	overShare, rejection := admission.Admit(r.Access.Account(), &beat)
	if rejection != nil {
		return rejection.Reply()
	}
	changed := s.Clients.Heartbeat(&beat)
	// Fail only now, because Apache RocketMQ too registers the consumers before it fails on the
	// producer.
	if producerNameless {
		return failure(wire.ResponseSystemError, "a producer of the heartbeat has no groupName")
	}
	if overShare != nil && len(beat.Consumers) == 0 {
		return overShare.Reply()
	}

	// Report success even if some groups were over the user's share, and mention that only in the
	// remark. The Java client learns the broker's version only from a successful heartbeat, and the
	// groups that did join need the version to pull with an SQL92 filter.
	reply := success(wire.HeartbeatResponseHeader{SupportHeartbeatV2: true, SubChange: changed}, nil)
	if overShare != nil {
		reply.Remark = overShare.Remark
	}
	return reply
}

// checkNamespace keeps a consumer out of its groups if one of its topics belongs to another
// namespace. As a member, it would be given queues that it may not read.
func (s *service) checkNamespace(r *Request, consumers []wire.ConsumerData) (err *wire.Error) {
	namespace, _ := r.Cmd.GetExt(NamespaceField)
	for _, c := range consumers {
		for _, d := range c.SubscriptionDataSet {
			err = cmp.Or(err, s.Topics.CheckNamespace(s.Topics.Find(d.Topic), namespace))
		}
	}
	return err
}

// lacksClientID tells a clientID that is missing or null from an empty one, which is a valid id.
func lacksClientID(body []byte) bool {
	var data struct {
		ClientID *string `json:"clientID"`
	}
	_ = wire.DecodeBody(body, &data) // cannot fail: heartbeat has decoded this body
	return data.ClientID == nil
}

// nameless reports whether an entry's groupName is missing or null. Apache RocketMQ treats an empty
// name differently: it skips such a consumer and registers such a producer. The body is decoded
// again only if some name is empty.
func nameless(body []byte, data *wire.HeartbeatData) (consumer, producer bool) {
	if !slices.ContainsFunc(data.ConsumerDataSet, func(d wire.ConsumerData) bool { return d.GroupName == "" }) &&
		!slices.ContainsFunc(data.ProducerDataSet, func(d wire.ProducerData) bool { return d.GroupName == "" }) {
		return false, false
	}
	type entry struct {
		GroupName *string `json:"groupName"`
	}
	var names struct {
		Consumers []entry `json:"consumerDataSet"`
		Producers []entry `json:"producerDataSet"`
	}
	_ = wire.DecodeBody(body, &names) // cannot fail: heartbeat has decoded this body
	missing := func(e entry) bool { return e.GroupName == nil }
	return slices.ContainsFunc(names.Consumers, missing), slices.ContainsFunc(names.Producers, missing)
}

// unregisterClient serves UNREGISTER_CLIENT (35).
func (s *service) unregisterClient(r *Request, h wire.UnregisterClientRequestHeader) wire.Reply {
	s.Clients.Unregister(r.Conn, h.ProducerGroup, h.ConsumerGroup)
	return success(noFields{}, nil)
}

// consumerList serves GET_CONSUMER_LIST_BY_GROUP (38).
func (s *service) consumerList(r *Request, h wire.ConsumerGroupRequestHeader) wire.Reply {
	ids := s.Clients.ConsumerIDs(h.ConsumerGroup)
	if len(ids) == 0 {
		return wire.Reply{Code: wire.ResponseSystemError, Remark: "no consumer for this group, " + names.Quote(h.ConsumerGroup),
			Header: noFields{}}
	}
	return success(noFields{}, wire.EncodeBody(wire.ConsumerListBody{ConsumerIDList: ids}))
}

// checkClientConfig serves CHECK_CLIENT_CONFIG (46). Clients send it at startup for each SQL92
// subscription.
func (s *service) checkClientConfig(r *Request) wire.Reply {
	if len(r.Cmd.Body) == 0 {
		return success(nil, nil)
	}
	var body wire.CheckClientConfigBody
	if err := wire.DecodeBody(r.Cmd.Body, &body); err != nil {
		return wire.ReplyOf(err)
	}
	var topics []string
	if body.SubscriptionData != nil {
		topics = append(topics, body.SubscriptionData.Topic)
	}
	if err := r.Access.AuthorizeNames(&body.Group, topics...); err != nil {
		return err.Reply()
	}
	if d := body.SubscriptionData; d != nil && !filter.IsTag(d.ExpressionType) {
		if err := filter.CheckType(d.ExpressionType, s.Config.Get().EnablePropertyFilter); err != nil {
			return err.Reply()
		}
		m := filter.Compile(&wire.SubscriptionData{ExpressionType: d.ExpressionType, SubString: d.SubString})
		if err := m.Parse(); err != nil {
			return err.Reply()
		}
	}
	return success(nil, nil)
}

// connection is one entry of the bodies of codes 203 and 204 (body.Connection).
type connection struct {
	ClientAddr string `json:"clientAddr"`
	ClientID   string `json:"clientId,omitempty"`
	Language   string `json:"language"`
	Version    int32  `json:"version"`
	// Model is peregrine's addition. It is set only for a consumer whose message model differs from
	// the group's, which is that of the latest heartbeat.
	Model string `json:"peregrineMessageModel,omitempty"`
}

func connectionsOf(list []clients.Client) []connection {
	set := make([]connection, 0, len(list))
	for i := range list {
		c := &list[i]
		set = append(set, connection{ClientAddr: c.Remote.String(), ClientID: c.ID, Language: c.Language.String(), Version: c.Version})
	}
	slices.SortFunc(set, func(a, b connection) int {
		return cmp.Or(cmp.Compare(a.ClientID, b.ClientID), cmp.Compare(a.ClientAddr, b.ClientAddr))
	})
	return set
}

// consumerConnections serves GET_CONSUMER_CONNECTION_LIST (203).
func (s *service) consumerConnections(r *Request, h wire.ConsumerGroupRequestHeader) wire.Reply {
	group, members := s.Clients.LookupGroup([]byte(h.ConsumerGroup)), s.Clients.Consumers(h.ConsumerGroup)
	if group == nil || len(members) == 0 {
		return failure(wire.ResponseConsumerNotOnline, "the consumer group["+names.Quote(h.ConsumerGroup)+"] not online")
	}
	settings := group.Settings()
	table := make(map[string]wire.SubscriptionData)
	for topic, subscription := range group.Subscriptions() {
		table[topic] = subscription.SubscriptionData
	}
	maps.DeleteFunc(table, func(topic string, _ wire.SubscriptionData) bool { return r.hides(h.ConsumerGroup, topic) })
	otherModels := map[string]string{}
	registered, _ := s.Clients.Members(h.ConsumerGroup)
	groupBroadcasts := settings.MessageModel == wire.ModelBroadcasting
	for _, m := range registered {
		if m.Broadcasts && !groupBroadcasts {
			otherModels[m.ID] = wire.ModelBroadcasting
		} else if !m.Broadcasts && groupBroadcasts {
			otherModels[m.ID] = wire.ModelClustering
		}
	}
	connections := connectionsOf(members)
	for i, c := range connections {
		connections[i].Model = otherModels[c.ClientID]
	}
	return success(nil, wire.EncodeBody(struct {
		ConnectionSet     []connection                     `json:"connectionSet"`
		ConsumeFromWhere  string                           `json:"consumeFromWhere"`
		ConsumeType       string                           `json:"consumeType"`
		MessageModel      string                           `json:"messageModel"`
		SubscriptionTable map[string]wire.SubscriptionData `json:"subscriptionTable"`
	}{connections, settings.ConsumeFromWhere, settings.ConsumeType, settings.MessageModel, table}))
}

// producerConnections serves GET_PRODUCER_CONNECTION_LIST (204).
func (s *service) producerConnections(_ *Request, h wire.ProducerGroupRequestHeader) wire.Reply {
	members, known := s.Clients.Producers(h.ProducerGroup)
	if !known {
		return failure(wire.ResponseSystemError, "the producer group["+names.Quote(h.ProducerGroup)+"] not exist")
	}
	return success(nil, wire.EncodeBody(struct {
		ConnectionSet []connection `json:"connectionSet"`
	}{connectionsOf(members)}))
}

// producerInfo is one entry of the body of code 328 (body.ProducerInfo).
type producerInfo struct {
	ClientID            string         `json:"clientId,omitempty"`
	Language            string         `json:"language"`
	LastUpdateTimestamp message.Millis `json:"lastUpdateTimestamp"`
	RemoteIP            string         `json:"remoteIP"`
	Version             int32          `json:"version"`
}

// allProducers serves GET_ALL_PRODUCER_INFO (328).
func (s *service) allProducers(*Request) wire.Reply {
	data := make(map[string][]producerInfo)
	for group, members := range s.Clients.AllProducers() {
		for i := range members {
			c := &members[i]
			seen := s.Now() - (s.SteadyNow() - c.LastSeen)
			data[group] = append(data[group], producerInfo{c.ID, c.Language.String(), seen, "/" + c.Remote.String(), c.Version})
		}
	}
	return success(nil, wire.EncodeBody(struct {
		Data map[string][]producerInfo `json:"data"`
	}{data}))
}

// topicsByConsumer serves QUERY_TOPICS_BY_CONSUMER (343). A parent stands for its lite topics.
func (s *service) topicsByConsumer(r *Request, h wire.GroupRequestHeader) wire.Reply {
	list := slices.DeleteFunc(s.Offsets.TopicsOf(h.Group), func(topic string) bool { return r.hides(h.Group, topic) })
	for i, name := range list {
		if message.IsLiteQueue(name) {
			list[i], _ = message.SplitLiteQueue(name)
		}
	}
	slices.Sort(list)
	return success(nil, wire.EncodeBody(wire.TopicList{BrokerAddr: s.Addr(), TopicList: slices.Compact(list)}))
}

// subscriptionByConsumer serves QUERY_SUBSCRIPTION_BY_CONSUMER (345).
func (s *service) subscriptionByConsumer(_ *Request, h wire.TopicGroupRequestHeader) wire.Reply {
	// Bound the names, because the response repeats both.
	if max(len(h.Group), len(h.Topic)) > clients.NameBytesMax {
		return failure(wire.ResponseInvalidParameter, "the group or topic name is too long")
	}
	body := struct {
		Group            string                 `json:"group"`
		SubscriptionData *wire.SubscriptionData `json:"subscriptionData,omitempty"`
		Topic            string                 `json:"topic"`
	}{Group: h.Group, Topic: h.Topic}
	if group := s.Clients.LookupGroup([]byte(h.Group)); group != nil {
		if subscription := group.Subscription([]byte(h.Topic)); subscription != nil {
			body.SubscriptionData = &subscription.SubscriptionData
		}
	}
	return success(nil, wire.EncodeBody(body))
}

// topicConsumeByWho serves QUERY_TOPIC_CONSUME_BY_WHO (300). It lists the groups that subscribe to
// the topic or have offsets for it.
func (s *service) topicConsumeByWho(r *Request, h wire.TopicRequestHeader) wire.Reply {
	all := slices.Concat(s.Clients.GroupsOf(h.Topic), s.Offsets.GroupsOf(h.Topic))
	all = slices.DeleteFunc(all, func(group string) bool {
		return group == offsets.MarksGroup || group == offsets.RestoreGroup || r.hides(group, "")
	})
	slices.Sort(all)
	return success(nil, wire.EncodeBody(struct {
		GroupList []string `json:"groupList"`
	}{slices.Compact(all)}))
}
