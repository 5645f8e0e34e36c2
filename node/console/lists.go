package console

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"peregrine/admin"
	"peregrine/broker/monitor"
	"peregrine/broker/stats"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/wire"
)

type topic struct {
	Name        string `json:"name"`
	Type        string `json:"type"` // the attribute message.type, or ""
	Queues      int32  `json:"queues"`
	Readable    bool   `json:"readable"`
	Writable    bool   `json:"writable"`
	Bytes       int64  `json:"bytes"` // in the masters' logs, estimated; -1 if unknown
	Retained    int64  `json:"retained"`
	MessagesIn  int64  `json:"messagesIn"`
	RecentIn    int64  `json:"recentIn"` // in the last 10 to 20 s
	Brokers     int    `json:"brokers"`
	BytesIn     int64  `json:"bytesIn"`
	MessagesOut int64  `json:"messagesOut"`
}

func queueCount(t *topics.Topic) int32 {
	return min(max(t.Config().ReadQueueNums, t.Config().WriteQueueNums, 0), topics.QueueNumsMax)
}

func received(t *topics.Topic) (in stats.Counts) {
	for kind := range stats.MessageTypes {
		t.Traffic.Received[kind].Load().AddTo(&in)
	}
	return in
}

var topicsView = view[topic]{"topics", func(l *local) (p part[topic]) {
	retained, ends := l.view.Retained(), l.view.Ends()
	sizes := l.view.TopicBytes(sizesTimeMax)
	delivered := map[string]int64{}
	for _, t := range l.view.Traffic() {
		if l.rights.group(t.Group) {
			delivered[t.Topic] += t.Messages
		}
	}
	for _, t := range l.view.Topics() {
		name, config := t.Name(), t.Config()
		if !l.matches(name) || !l.rights.topic(name) {
			continue
		}
		hidesSystem := l.query.Get("system") != "true"
		if hidesSystem && (t.IsSystem() || strings.HasPrefix(name, wire.RetryPrefix)) {
			continue
		}
		in := received(t)
		p.Items = append(p.Items, topic{Name: name, Type: config.Attributes["message.type"], Brokers: 1, Queues: queueCount(t),
			Readable: config.Perm&topics.PermRead != 0, Writable: config.Perm&topics.PermWrite != 0,
			Retained: retained[name], MessagesIn: int64(in.Count), BytesIn: in.Sum, MessagesOut: delivered[name],
			Bytes: sizes[name], RecentIn: l.console.trends.recent(name, ends[name])})
	}
	return p
}}

func (t *topic) add(other topic) {
	t.Readable = t.Readable || other.Readable
	t.Writable = t.Writable || other.Writable
	t.Brokers += other.Brokers
	t.Queues += other.Queues
	t.Retained += other.Retained
	if min(t.Bytes, other.Bytes) < 0 {
		t.Bytes = -1
	} else {
		t.Bytes += other.Bytes
	}
	t.MessagesIn += other.MessagesIn
	t.RecentIn += other.RecentIn
	t.BytesIn += other.BytesIn
	t.MessagesOut += other.MessagesOut
}

// Topics lists the topics. System and retry topics need system=true.
func Topics(r *Request) (any, error) {
	all := combine(topicsView.gather(r), func(a, b topic) int { return cmp.Compare(a.Name, b.Name) }, (*topic).add)
	return pageOf(r, all, map[string]func(topic) int64{
		"retained":   func(t topic) int64 { return t.Retained },
		"bytes":      func(t topic) int64 { return t.Bytes },
		"messagesIn": func(t topic) int64 { return t.MessagesIn },
		"recentIn":   func(t topic) int64 { return t.RecentIn },
	}), nil
}

type settings struct {
	Broker      string            `json:"broker"`
	ReadQueues  int32             `json:"readQueues"`
	WriteQueues int32             `json:"writeQueues"`
	Readable    bool              `json:"readable"`
	Writable    bool              `json:"writable"`
	Attributes  map[string]string `json:"attributes"`
}

// topic returns the one that the parameter names, or nil if there is none that the user may see.
func (l *local) topic() *topics.Topic {
	if name := l.query.Get("topic"); l.rights.topic(name) {
		return l.view.Topic(name)
	}
	return nil
}

var settingsView = view[settings]{"settings", func(l *local) (p part[settings]) {
	if t := l.topic(); t != nil {
		c := t.Config()
		p.Items = []settings{{l.name, c.ReadQueueNums, c.WriteQueueNums, c.Perm&topics.PermRead != 0, c.Perm&topics.PermWrite != 0,
			c.Attributes}}
	}
	return p
}}

// Settings lists the settings of a topic on each broker.
func Settings(r *Request) (any, error) {
	return pageOfOne(r, "topic", settingsView)
}

// pageOfOne is for a view of the one topic or group that the parameter kind names.
func pageOfOne[T any](r *Request, kind string, v view[T]) (*page[T], error) {
	if err := r.require(kind); err != nil {
		return nil, err
	}
	all := v.gather(r)
	// A broker name that is down may be the only one that has the topic or the group.
	if len(all)+len(r.notes) == 0 && len(r.missingBrokers()) == 0 {
		return nil, notFound("there is no %s %.255q", kind, r.query.Get(kind))
	}
	return pageOf(r, all, nil), nil
}

type queue struct {
	Broker     string              `json:"broker"`
	ID         message.QueueID     `json:"id"`
	First      message.QueueOffset `json:"first"`
	End        message.QueueOffset `json:"end"`
	LastStored message.Millis      `json:"lastStored"` // 0 if unknown
}

var queuesView = view[queue]{"queues", func(l *local) (p part[queue]) {
	if t := l.topic(); t != nil {
		for id, q := range l.view.Queues(t.Name(), queueCount(t)) {
			p.Items = append(p.Items, queue{l.name, message.QueueID(id), q.First, q.End, q.LastStored})
		}
	}
	return p
}}

// Queues lists the queues of a topic.
func Queues(r *Request) (any, error) {
	return pageOfOne(r, "topic", queuesView)
}

// consumption is the state of a group, or of one of its subscriptions.
type consumption struct {
	Lag         int64           `json:"lag"`
	InFlight    int64           `json:"inFlight"`
	LagAge      *message.Millis `json:"lagAge"` // null if there was no time to read it
	MessagesOut int64           `json:"messagesOut"`
}

func consumptionOf(p monitor.Progress) consumption {
	c := consumption{Lag: p.Lag(), InFlight: p.InFlight}
	if p.HasAges {
		c.LagAge = new(p.LagAge)
	}
	return c
}

func (c *consumption) add(other consumption) {
	c.Lag += other.Lag
	c.InFlight += other.InFlight
	c.MessagesOut += other.MessagesOut
	if other.LagAge == nil || (c.LagAge != nil && *other.LagAge > *c.LagAge) {
		c.LagAge = other.LagAge
	}
}

type group struct {
	Name         string         `json:"name"`
	Mode         string         `json:"mode"`
	Broadcasting bool           `json:"broadcasting"`
	Members      int            `json:"members"`
	Topics       int            `json:"topics"`
	TopicNames   array[string]  `json:"topicNames,omitempty"` // only in a part, for counting
	Rebalances   uint64         `json:"rebalances"`
	DeadLetters  int64          `json:"deadLetters"` // that are pending
	Problems     array[problem] `json:"problems,omitempty"`
	consumption
}

var groupsView = view[group]{"groups", func(l *local) (p part[group]) {
	at := map[string]int{}
	for _, g := range l.view.Groups() {
		if !l.matches(g.Name) || !l.rights.group(g.Name) {
			continue
		}
		item := group{Name: g.Name, Mode: g.Mode(), Members: g.Members, consumption: consumption{LagAge: new(message.Millis)}}
		if g.Online != nil {
			item.Broadcasting = g.Online.Broadcasting()
			item.Rebalances = g.Online.Rebalances()
		} else if l.query.Get("system") != "true" && (admin.IsSystemGroup(g.Name) || l.view.IsSystem("", g.Name)) {
			continue
		}
		item.DeadLetters = l.view.PendingDeadLetters(g.Name)
		at[g.Name] = len(p.Items)
		p.Items = append(p.Items, item)
	}
	progress, leftOut := l.view.Progress(func(s monitor.Subscription) bool {
		_, listed := at[s.Group]
		return listed && !l.rights.hides(s.Group, s.Topic)
	})
	p.LeftOut = leftOut
	l.view.AddAges(progress)
	for _, one := range progress {
		g := &p.Items[at[one.Group]]
		g.consumption.add(consumptionOf(one))
		if !one.Retry {
			g.TopicNames = append(g.TopicNames, one.Topic)
		}
	}
	for _, t := range l.view.Traffic() {
		if i, listed := at[t.Group]; listed && !l.rights.hides(t.Group, t.Topic) {
			p.Items[i].MessagesOut += t.Messages
		}
	}
	l.addProblems(p.Items, at)
	return p
}}

// addProblems takes the index of each group in items.
func (l *local) addProblems(items []group, at map[string]int) {
	if !l.view.IsMaster() {
		return
	}
	reports := l.view.DiagnoseAll(func(group, topic string) bool {
		_, listed := at[group]
		return !listed || l.rights.hides(group, topic)
	})
	for _, r := range reports {
		for _, f := range r.Findings {
			items[at[r.Group]].addProblem(problemOf(f))
		}
	}
}

// urgency orders by lag, but puts the groups with a problem first. Some problems cause no lag, and
// would otherwise be on the last page.
func (g group) urgency() int64 {
	if slices.ContainsFunc(g.Problems, func(p problem) bool { return !p.Advice }) {
		return g.Lag + 1<<62
	}
	return g.Lag
}

func (g *group) addProblem(p problem) {
	if len(g.Problems) < namesMax && !slices.Contains(g.Problems, p) {
		g.Problems = append(g.Problems, p)
	}
}

func (g *group) add(other group) {
	g.consumption.add(other.consumption)
	g.DeadLetters += other.DeadLetters
	for _, p := range other.Problems {
		g.addProblem(p)
	}
	g.Mode = cmp.Or(g.Mode, other.Mode)
	g.Broadcasting = g.Broadcasting || other.Broadcasting
	g.TopicNames = append(g.TopicNames, other.TopicNames...)
	// Take the maximum and not the sum, because a member registers with each broker of its topics.
	g.Members = max(g.Members, other.Members)
	g.Rebalances = max(g.Rebalances, other.Rebalances)
}

// Groups lists the subscription groups. Predefined ones need system=true, unless they are in use.
func Groups(r *Request) (any, error) {
	all := combine(groupsView.gather(r), func(a, b group) int { return cmp.Compare(a.Name, b.Name) }, (*group).add)
	var lag int64
	for i, g := range all {
		lag += g.Lag
		slices.Sort(g.TopicNames)
		all[i].Topics = len(slices.Compact(g.TopicNames))
		all[i].TopicNames = nil
	}
	result := pageOf(r, all, map[string]func(group) int64{
		"lag":         func(g group) int64 { return g.Lag },
		"deadLetters": func(g group) int64 { return g.DeadLetters },
		"urgency":     group.urgency,
	})
	return struct {
		*page[group]
		Lag     int64    `json:"lag"`               // of all pages
		Missing []string `json:"missing,omitempty"` // the broker names that Lag lacks
	}{result, lag, r.missingBrokers()}, nil
}

type subscription struct {
	Group  string `json:"group"`
	Topic  string `json:"topic"`
	Retry  bool   `json:"retry"`
	Filter string `json:"filter"` // "" if the group has no members
	consumption
}

// selects applies the parameters group and topic, and the rights of the user.
func (l *local) selects(s monitor.Subscription) bool {
	isNamed := cmp.Or(l.query.Get("group"), s.Group) == s.Group && cmp.Or(l.query.Get("topic"), s.Topic) == s.Topic
	return isNamed && !l.rights.hides(s.Group, s.Topic)
}

var subscriptionsView = view[subscription]{"subscriptions", func(l *local) part[subscription] {
	progress, leftOut := l.view.Progress(l.selects)
	l.view.AddAges(progress)
	traffic := map[monitor.Subscription]monitor.Traffic{}
	for _, t := range l.view.Traffic() {
		traffic[t.Subscription] = t
	}
	var all []subscription
	for _, p := range progress {
		filter := l.view.Filter(p.Group, p.Topic)
		item := subscription{p.Group, p.Topic, p.Retry, filter[:min(len(filter), expressionBytesMax)], consumptionOf(p)}
		item.MessagesOut = traffic[p.Subscription].Messages
		all = append(all, item)
	}
	return part[subscription]{Items: all, LeftOut: leftOut}
}}

func (s subscription) compare(other subscription) int {
	return cmp.Or(cmp.Compare(s.Group, other.Group), cmp.Compare(s.Topic, other.Topic),
		cmp.Compare(strconv.FormatBool(s.Retry), strconv.FormatBool(other.Retry)))
}

func (s *subscription) add(other subscription) {
	s.consumption.add(other.consumption)
	s.Filter = cmp.Or(s.Filter, other.Filter)
}

// Subscriptions lists the progress by group and topic.
func Subscriptions(r *Request) (any, error) {
	all := combine(subscriptionsView.gather(r), subscription.compare, (*subscription).add)
	return pageOf(r, all, map[string]func(subscription) int64{"lag": func(s subscription) int64 { return s.Lag }}), nil
}

type queueOffsets struct {
	Broker    string              `json:"broker"`
	Topic     string              `json:"topic"`
	Retry     bool                `json:"retry"`
	Queue     message.QueueID     `json:"queue"`
	Committed message.QueueOffset `json:"committed"`
	Delivered message.QueueOffset `json:"delivered"`
	End       message.QueueOffset `json:"end"`
	Lag       int64               `json:"lag"`
}

var offsetsView = view[queueOffsets]{"offsets", func(l *local) part[queueOffsets] {
	progress, leftOut := l.view.Progress(func(s monitor.Subscription) bool { return l.query.Get("group") != "" && l.selects(s) })
	var all []queueOffsets
	for _, p := range progress {
		for _, q := range p.Queues {
			all = append(all, queueOffsets{l.name, p.Topic, p.Retry, q.ID, q.Committed, q.Delivered, q.End, q.Lag()})
		}
	}
	return part[queueOffsets]{Items: all, LeftOut: leftOut}
}}

// Offsets lists a group's offsets by queue.
func Offsets(r *Request) (any, error) {
	if err := r.require("group"); err != nil {
		return nil, err
	}
	all := offsetsView.gather(r)
	slices.SortStableFunc(all, func(a, b queueOffsets) int { return cmp.Compare(a.Topic, b.Topic) })
	return pageOf(r, all, map[string]func(queueOffsets) int64{"lag": func(q queueOffsets) int64 { return q.Lag }}), nil
}

type connection struct {
	Broker   string         `json:"broker"`
	ClientID string         `json:"clientId"`
	Address  string         `json:"address"`
	Protocol string         `json:"protocol"`
	Language string         `json:"language"`
	Version  string         `json:"version"`
	Idle     message.Millis `json:"idle"` // since its registration was renewed
	// Producers are producer groups or, for gRPC, topics. Both lists have at most namesMax names.
	Producers array[string] `json:"producers"`
	Consumers array[string] `json:"consumers"`
	// Subscription is what a member has declared for the group in the query.
	Subscription string `json:"subscription,omitempty"`
}

// host tells apart the machines that use the same client id by mistake.
func (c *connection) host() string { return c.Address[:max(strings.LastIndexByte(c.Address, ':'), 0)] }

func (c *connection) add(other connection) {
	c.Idle = min(c.Idle, other.Idle)
	c.Producers = firstNames(append(c.Producers, other.Producers...))
	c.Consumers = firstNames(append(c.Consumers, other.Consumers...))
}

// firstNames overwrites names.
func firstNames(names []string) []string {
	slices.Sort(names)
	names = slices.Compact(names)
	return append([]string{}, names[:min(len(names), namesMax)]...)
}

var connectionsView = view[connection]{"connections", func(l *local) (p part[connection]) {
	declared := l.view.Declared(l.query.Get("group"))
	for _, client := range l.view.Clients() {
		// A user without Get on the cluster sees the members of its own groups, but not which other
		// groups those clients belong to.
		if !l.rights.cluster {
			client.Producers = nil
			client.Consumers = slices.DeleteFunc(client.Consumers, func(name string) bool { return !l.rights.group(name) })
			if len(client.Consumers) == 0 {
				continue
			}
		}
		address, group := client.Remote.String(), l.query.Get("group")
		member := group == "" || slices.Contains(client.Consumers, group)
		subscription := monitor.WithoutTopics(declared[client.ID], func(topic string) bool { return !l.rights.topic(topic) })
		if member && l.matches(slices.Concat([]string{client.ID, address}, client.Producers, client.Consumers)...) {
			p.Items = append(p.Items, connection{l.name, client.ID, address, client.Protocol(), client.Language.String(), client.Release(),
				message.SteadyNow() - client.LastSeen, firstNames(client.Producers), firstNames(client.Consumers), subscription})
		}
	}
	return p
}}

// Connections lists the clients of both protocols, or the members of a group.
func Connections(r *Request) (any, error) {
	// A Remoting client connects to each replica of each broker name, and the slaves forward its
	// heartbeats. So list it once for each broker name, or once in all as the member of a group.
	isOfGroup := r.query.Get("group") != ""
	all := combine(connectionsView.gather(r), func(a, b connection) int {
		if isOfGroup || a.ClientID != b.ClientID {
			return cmp.Compare(a.ClientID, b.ClientID)
		}
		return cmp.Or(cmp.Compare(a.Broker, b.Broker), cmp.Compare(a.host(), b.host()))
	}, (*connection).add)
	return pageOf(r, all, nil), nil
}
