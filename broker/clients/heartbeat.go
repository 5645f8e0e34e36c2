package clients

import (
	"slices"
	"strings"

	"peregrine/broker/filter"
	"peregrine/broker/names"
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
// subscriptions that the broker does not have. The latter happens after a broker restart; Apache
// RocketMQ does not report it, and the group then pulls nothing.
func (r *Registry) Heartbeat(b *Heartbeat) (subscriptionChanged bool) {
	if len(b.Client.ID) > ClientIDBytesMax {
		b.Client.ID = b.Client.ID[:ClientIDBytesMax]
	}
	var changed, resubscribed []string
	v2 := b.Fingerprint != 0
	subscriptionChanged = !v2
	r.change.Lock()
	for i := range b.Consumers {
		data := &b.Consumers[i]
		g, isNew := r.join(b, data)
		if g == nil {
			continue
		}
		if !(v2 && b.WithoutSub) {
			topicsChanged, rewritten := r.subscribe(g, data, &b.Client)
			isNew = topicsChanged || isNew
			resubscribed = append(resubscribed, rewritten...)
		} else if len(*g.subscriptions.Load()) == 0 {
			subscriptionChanged = true
		}
		if v2 {
			subscriptionChanged = subscriptionChanged || g.fingerprint != 0 && g.fingerprint != b.Fingerprint
			g.fingerprint = b.Fingerprint
		}
		if isNew {
			changed = append(changed, data.GroupName)
		}
	}
	for _, group := range b.Producers {
		r.joinProducers(b, group)
	}
	r.change.Unlock()
	r.notifyGroups(changed)
	if r.resubscribed != nil {
		for _, topic := range resubscribed {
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
		known = &member{}
		g.members[b.Client.Conn] = known
		isNew = true
	}
	known.Client = b.Client
	g.settings.Store(&GroupSettings{ConsumeType: data.ConsumeType, MessageModel: canonicalModel(data.MessageModel),
		ConsumeFromWhere: data.ConsumeFromWhere})
	if r.find(g.name) != g {
		r.mu.Lock()
		r.consumers[g.name] = g
		r.mu.Unlock()
	}
	return g, isNew
}

// canonicalModel returns the Java spelling; the Go client sends "Clustering" and "BroadCasting".
func canonicalModel(model string) string {
	for _, known := range []string{wire.ModelClustering, wire.ModelBroadcasting} {
		if strings.EqualFold(model, known) {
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
	}
	client := b.Client
	clients[b.Client.Conn] = &client
	r.producerIDs[client.ID] = &client
}

// admit registers a new (connection, group) pair unless a limit is reached.
func (r *Registry) admit(b *Heartbeat, group string, producer bool) bool {
	m := r.connections[b.Client.Conn]
	groups := 0
	if m != nil {
		groups = len(m.consumers) + len(m.producers)
	}
	if r.registrations >= RegistrationsMax || groups >= GroupsPerConnectionMax {
		if suppressed, write := r.full.due(b.Client.LastSeen); write {
			r.logger.Warn("client not registered: too many registrations", "client", b.Client.ID, "remote", b.Client.Remote,
				"group", group, "registrations", r.registrations, "connectionGroups", groups, "suppressed", suppressed)
		}
		return false
	}
	if m == nil {
		m = &membership{consumers: make(map[string]bool), producers: make(map[string]bool)}
		r.connections[b.Client.Conn] = m
	}
	if producer {
		m.producers[group] = true
	} else {
		m.consumers[group] = true
	}
	r.registrations++
	return true
}

// subscribe replaces the group's subscriptions with those in the heartbeat. An existing
// subscription is replaced only by a newer version. It returns whether the set of topics changed,
// and the topics whose expression changed. As observed on 5.5.0, only the former triggers a
// rebalance.
func (r *Registry) subscribe(g *ConsumerGroup, data *wire.ConsumerData, from *Client) (changed bool, rewritten []string) {
	old := *g.subscriptions.Load()
	wanted := data.SubscriptionDataSet
	if len(wanted) > TopicsPerGroupMax {
		wanted = wanted[:TopicsPerGroupMax]
	}
	fresh := make(map[string]*filter.Subscription, len(wanted))
	replaced := false
	for i := range wanted {
		s := &wanted[i]
		had := old[s.Topic]
		if duplicate := fresh[s.Topic]; duplicate != nil {
			had = duplicate
		}
		switch {
		case had == nil:
			fresh[s.Topic] = filter.NewSubscription(*s)
			changed = true
		case s.SubVersion > had.SubVersion:
			fresh[s.Topic] = filter.NewSubscription(*s)
			replaced = true
			if s.SubString != had.SubString {
				rewritten = append(rewritten, s.Topic)
			}
		default:
			fresh[s.Topic] = had
		}
	}
	for topic := range old {
		if fresh[topic] == nil {
			changed = true
		}
	}
	if changed || replaced {
		g.subscriptions.Store(&fresh)
	}
	r.warnOnConflict(g, wanted, from)
	return changed, rewritten
}

// warnOnConflict logs a warning if two members have different subscriptions. That is allowed, but
// the group silently loses messages.
func (r *Registry) warnOnConflict(g *ConsumerGroup, wanted []wire.SubscriptionData, from *Client) {
	declared := declaration(wanted)
	g.members[from.Conn].declared = declared
	for conn, other := range g.members {
		if conn == from.Conn || other.declared == "" || other.declared == declared {
			continue
		}
		if suppressed, write := g.conflict.due(from.LastSeen); write {
			r.logger.Warn("members of a consumer group subscribe differently and may lose messages",
				"group", g.name, "client", from.ID, "subscribes", names.Quote(declared), "other", other.ID,
				"otherSubscribes", names.Quote(other.declared),
				"suppressed", suppressed)
		}
		return
	}
}

func declaration(wanted []wire.SubscriptionData) string {
	parts := make([]string, len(wanted))
	for i := range wanted {
		parts[i] = wanted[i].Topic + ":" + wanted[i].SubString
	}
	slices.Sort(parts)
	return strings.Join(parts, "; ") + "."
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
		first := ""
		var others map[string]bool // rarely needed
		for _, m := range g.members {
			switch {
			case first == "":
				first = m.declared
			case m.declared == "" || m.declared == first:
			case others == nil:
				others = map[string]bool{m.declared: true}
			default:
				others[m.declared] = true
			}
		}
		if len(others) > 0 {
			list = append(list, Conflict{name, 1 + len(others)})
		}
	}
	slices.SortFunc(list, func(a, b Conflict) int { return strings.Compare(a.Group, b.Group) })
	return list
}
