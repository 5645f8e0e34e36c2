package clients

import (
	"cmp"
	"fmt"
	"hash/crc32"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/filter"
	"peregrine/broker/tables/names"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Heartbeat is a client's heartbeat without the groups that the broker rejected.
type Heartbeat struct {
	Client    Client // LastSeen is the time of the heartbeat
	Consumers []wire.ConsumerData
	Producers []string // group names
	// Fingerprint is 0 in a V1 heartbeat. WithoutSub is set if a V2 heartbeat omits the
	// subscriptions.
	Fingerprint int32
	WithoutSub  bool
}

// Heartbeat registers the client in its groups and returns the response's IS_SUB_CHANGE. That is
// always true for V1. For V2 it is true if a group's fingerprint changed, or if the client omitted
// subscriptions that the broker does not have. The latter happens after a broker restart or
// MarkOutdated; Apache RocketMQ does not report it, and the group then pulls nothing.
func (r *Registry) Heartbeat(b *Heartbeat) (subscriptionChanged bool) {
	if len(b.Client.ID) > ClientIDBytesMax {
		b.Client.ID = strings.Clone(b.Client.ID[:ClientIDBytesMax])
	}
	var changed, resubscribed []string
	v2 := b.Fingerprint != 0
	subscriptionChanged = !v2
	r.change.Lock()
	// Read the limit before the heartbeat is charged. Limit never returns less than what is in use,
	// so a later call would include this heartbeat, and nothing would be evicted.
	limit := r.memory.Limit()
	for i := range b.Consumers {
		data := &b.Consumers[i]
		g, isNew := r.join(b, data)
		if g == nil {
			continue
		}
		m := g.members[b.Client.Conn]
		if !(v2 && b.WithoutSub) {
			m.outdated = g.outdated.Load()
			topicsChanged, rewritten := r.subscribe(g, data, &b.Client)
			isNew = topicsChanged || isNew
			resubscribed = append(resubscribed, rewritten...)
		} else if len(*g.subscriptions.Load()) == 0 || m.declared == "" || m.outdated != g.outdated.Load() {
			subscriptionChanged = true
		}
		r.chargeMember(g, m)
		if !(v2 && b.WithoutSub) || g.bytes == 0 {
			r.chargeGroup(g, b.Client.Conn)
		}
		if v2 {
			subscriptionChanged = subscriptionChanged || (g.fingerprint != 0 && g.fingerprint != b.Fingerprint)
			g.fingerprint = b.Fingerprint
		}
		if isNew {
			changed = append(changed, data.GroupName)
		}
	}
	for _, group := range b.Producers {
		r.joinProducers(b, group)
	}
	evicted, left := r.evict(limit)
	r.change.Unlock()
	for _, peer := range evicted {
		peer.Close("the groups and subscriptions that clients have registered exceed the memory budget")
	}
	r.notifyGroups(append(changed, left...))
	if r.resubscribed != nil {
		slices.Sort(resubscribed)
		for _, topic := range slices.Compact(resubscribed) {
			r.resubscribed(topic)
		}
	}
	return subscriptionChanged
}

// join adds the client to a group and updates the group's settings. isNew reports whether the
// connection is a new member. g is nil if a limit was reached.
func (r *Registry) join(b *Heartbeat, data *wire.ConsumerData) (g *ConsumerGroup, isNew bool) {
	g = r.find(data.GroupName)
	var known *member
	if g != nil {
		known = g.members[b.Client.Conn]
	}
	if known == nil {
		if !r.admit(b, data.GroupName, false) {
			return nil, false
		}
		if g == nil {
			g = &ConsumerGroup{name: data.GroupName, members: make(map[ConnID]*member)}
			g.subscriptions.Store(&map[string]*filter.Subscription{})
		}
		known = &member{joined: b.Client.LastSeen}
		g.mu.Lock()
		g.members[b.Client.Conn] = known
		g.mu.Unlock()
		isNew = true
	} else {
		r.charge(known.Conn, -memberSize(g.name, &known.Client))
	}
	r.charge(b.Client.Conn, memberSize(g.name, &b.Client))
	if key := (memberID{g, b.Client.ID}); isNew || known.ID != key.id {
		r.unindexMember(g, known)
		r.warnOnDuplicateID(g, &b.Client)
		r.memberIDs[key] = append(r.memberIDs[key], known)
	}
	known.Client = b.Client
	known.broadcasts = CanonicalModel(data.MessageModel) == wire.ModelBroadcasting
	g.settings.Store(&GroupSettings{ConsumeType: data.ConsumeType, MessageModel: CanonicalModel(data.MessageModel),
		ConsumeFromWhere: data.ConsumeFromWhere})
	if r.find(g.name) != g {
		r.mu.Lock()
		r.consumers[g.name] = g
		r.mu.Unlock()
	}
	return g, isNew
}

// CanonicalModel returns the Java spelling of a message model. The Go client sends "Clustering" and
// "BroadCasting", and the C++ client sends the position of the constant in Java's enumeration.
func CanonicalModel(model string) string {
	for ordinal, known := range []string{wire.ModelBroadcasting, wire.ModelClustering} {
		if strings.EqualFold(model, known) || model == strconv.Itoa(ordinal) {
			return known
		}
	}
	return model
}

func (r *Registry) joinProducers(b *Heartbeat, group string) {
	clients := r.producers[group]
	if clients[b.Client.Conn] == nil {
		if !r.admit(b, group, true) {
			return
		}
		if clients == nil {
			clients = make(map[ConnID]*Client)
			r.producers[group] = clients
		}
	} else {
		r.releaseProducer(group, clients[b.Client.Conn])
	}
	client := b.Client
	r.charge(client.Conn, memberSize(group, &client))
	r.connections[client.Conn].producerIDs[client.ID]++
	clients[b.Client.Conn] = &client
	r.indexProducer(&client)
}

// admit registers a new (connection, group) pair unless a limit is reached.
func (r *Registry) admit(b *Heartbeat, group string, producer bool) bool {
	m := r.connections[b.Client.Conn]
	groups := 0
	if m != nil {
		groups = len(m.consumers) + len(m.producers)
	}
	if groups >= GroupsPerConnectionMax {
		if suppressed, write := r.full.due(b.Client.LastSeen); write {
			r.logger.Warn("client not registered: too many registrations", "client", b.Client.ID, "remote", b.Client.Remote,
				"group", group, "connectionGroups", groups, "suppressed", suppressed)
		}
		return false
	}
	if m == nil {
		m = &membership{consumers: make(map[string]bool), producers: make(map[string]bool), producerIDs: make(map[string]int),
			peer: b.Client.Peer, remote: b.Client.Remote, account: b.Client.Access.Account()}
		r.connections[b.Client.Conn] = m
	}
	if producer {
		m.producers[group] = true
	} else {
		m.consumers[group] = true
	}
	return true
}

// subscribe stores the subscriptions of a member, and makes them the group's. Where the members
// differ, the group keeps the filter with the highest version. subscribe returns whether the set of
// topics or the list of members has changed, and the topics in which a filter has changed. As
// observed on 5.5.0, only the former triggers a rebalance.
func (r *Registry) subscribe(g *ConsumerGroup, data *wire.ConsumerData, from *Client) (changed bool, rewritten []string) {
	wanted := data.SubscriptionDataSet[:min(len(data.SubscriptionDataSet), TopicsPerGroupMax)]
	m := g.members[from.Conn]
	before := m.Subscriptions
	if len(g.Subscriptions()) == 0 {
		r.expectSavedMembers(g, wanted)
	}
	g.declare(m, wanted)
	r.warnOnConflict(g, from)

	old := g.Subscriptions()
	fresh := make(map[string]*filter.Subscription, len(wanted))
	for _, s := range wanted {
		differs := func(had *filter.Subscription) bool {
			return had != nil && (s.SubString != had.SubString || s.ExpressionType != had.ExpressionType)
		}
		had := cmp.Or(fresh[s.Topic], old[s.Topic])
		if differs(cmp.Or(before[s.Topic], had)) {
			rewritten = append(rewritten, s.Topic)
		}
		// Versions are client clocks, which can step back. Keep the higher version, because a pull
		// with a higher version than the broker's would be rejected.
		if had != nil && s.SubVersion <= had.SubVersion && (g.IsDivided() || !differs(had)) {
			fresh[s.Topic] = had
			continue
		}
		if had != nil {
			s.SubVersion = max(s.SubVersion, had.SubVersion)
		}
		fresh[s.Topic] = filter.NewSubscription(s)
		changed = changed || had == nil
	}
	g.subscriptions.Store(&fresh)
	return changed || len(fresh) != len(old), rewritten
}

// warnOnConflict logs a warning if two members have different subscriptions. That is normal
// during a deployment, and otherwise a mistake.
func (r *Registry) warnOnConflict(g *ConsumerGroup, from *Client) {
	m := g.members[from.Conn]
	var mixed *member
	for _, c := range g.cohorts {
		switch other := c.sample(); {
		case other.declared != m.declared:
			if !g.MayDiffer() {
				g.dividedSince.Store(int64(message.SteadyNow()))
			}
			g.isDivided.Store(true)
			if suppressed, write := g.conflict.due(from.LastSeen); write {
				r.logger.Warn("members of a consumer group subscribe differently",
					"group", g.name, "client", from.ID, "subscribes", names.Quote(m.declared), "other", other.ID,
					"otherSubscribes", names.Quote(other.declared), "suppressed", suppressed)
			}
			return
		case other.retries != m.retries:
			mixed = other
		}
	}
	g.isDivided.Store(false)
	if mixed == nil {
		return
	}
	if suppressed, write := g.conflict.due(from.LastSeen); write {
		r.logger.Warn("push and pull consumers are mixed in a group; retries may not be delivered", "group", g.name,
			"client", from.ID, "other", mixed.ID, "suppressed", suppressed, "hint", "give the pull consumers their own group")
	}
}

// warnOnDuplicateID logs a warning if another member has the client's id. Both then take the same
// queues, and consume each of their messages twice.
func (r *Registry) warnOnDuplicateID(g *ConsumerGroup, c *Client) {
	for _, other := range r.memberIDs[memberID{g, c.ID}] {
		if c.Forwarded || other.Forwarded {
			continue
		}
		if suppressed, write := g.duplicateID.due(c.LastSeen); write {
			r.logger.Warn("two members of a consumer group have the same client id", "group", g.name, "client", c.ID,
				"remote", c.Remote, "otherRemote", other.Remote, "suppressed", suppressed,
				"hint", "unless the client has just reconnected, give each process its own instanceName")
		}
		return
	}
}

// declaration returns a short text that is equal for equal subscriptions. It omits the group's
// retry topic, and reports whether that is among them.
func declaration(group string, wanted []wire.SubscriptionData) (text string, retries bool) {
	var parts []string
	retryTopic := wire.RetryPrefix + group
	for i := range wanted {
		if wanted[i].Topic == retryTopic {
			retries = true
		} else {
			parts = append(parts, wanted[i].Topic+":"+canonicalFilter(&wanted[i]))
		}
	}
	slices.Sort(parts)
	if text = strings.Join(parts, "; ") + "."; len(text) > declarationBytesMax {
		text = fmt.Sprintf("%s… (%08x)", text[:declarationBytesMax], crc32.ChecksumIEEE([]byte(text)))
	}
	return text, retries
}

// canonicalFilter returns the same text for "paid||refund" and "refund || paid".
func canonicalFilter(s *wire.SubscriptionData) string {
	parsed, _ := wire.BuildSubscription("", s.SubString, s.ExpressionType) // empty after an error
	slices.Sort(parsed.TagsSet)
	return cmp.Or(strings.Join(parsed.TagsSet, "||"), parsed.SubString, s.SubString)
}

// Conflict is a group whose members subscribe differently, and how many different subscriptions
// they have.
type Conflict struct {
	Group         string
	Subscriptions int
}

// Conflicting returns the groups whose members currently subscribe differently, sorted by name.
func (r *Registry) Conflicting() []Conflict {
	r.change.Lock()
	defer r.change.Unlock()
	r.mu.RLock()
	defer r.mu.RUnlock()
	var list []Conflict
	for name, g := range r.consumers {
		if !g.IsDivided() {
			continue
		}
		declarations := map[string]bool{}
		for _, c := range g.cohorts {
			declarations[c.sample().declared] = true
		}
		if len(declarations) > 1 {
			list = append(list, Conflict{name, len(declarations)})
		}
	}
	slices.SortFunc(list, func(a, b Conflict) int { return strings.Compare(a.Group, b.Group) })
	return list
}
