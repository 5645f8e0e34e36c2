// Package monitor provides read-only views of a broker for the metrics, the web console and the
// admin requests: topics with their traffic, the progress of consumer groups, and clients.
//
// A view is computed from the broker's tables when it is requested, so deleted topics and groups
// are gone from the next one. Views are not atomic snapshots. The methods are safe for concurrent
// use and may block on the disk.
//
// One view is the diagnosis of a group, in diagnose.go, traffic.go, stalls.go and expiry.go. It
// must know how long a condition has lasted, so a master keeps a short history; see history.go.
//
// Most of its tests are broker/tests/services/monitor*_test.go.
package monitor

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"peregrine/broker/delay"
	"peregrine/broker/lite"
	"peregrine/broker/pop"
	"peregrine/broker/progress"
	"peregrine/broker/stats"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/locks"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/quota"
	"peregrine/broker/tables/topics"
	"peregrine/broker/timer"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/wire"
)

// Options are the parts of the broker. All are required.
type Options struct {
	Config   *config.Live
	FS       sysio.FS
	Store    *store.Store
	Topics   *topics.Table
	Groups   *groups.Table
	Clients  *clients.Registry
	Offsets  *offsets.Table
	Progress *progress.Tracker
	Pulled   *offsets.Positions
	Pops     *pop.Service
	Lite     *lite.Service
	Delays   *delay.Service
	Timers   *timer.Service
	Stats    *stats.Table
	Locks    *locks.Table
	Quotas   *quota.Table
	Ledgers  *budget.Ledgers

	IsMaster func() bool
	// Route returns the queues of a topic in the cluster, or none for a broker that is alone.
	Route func(topic string) ([]wire.QueueData, error)
}

// Monitor answers read-only questions about a broker, for the metrics, the web console and the
// admin requests: which topics, groups and clients it has, their traffic, the lag of each group,
// and why a group does not keep up. It computes each answer from the broker's tables on request.
type Monitor struct {
	o     Options
	times storeTimes
	sizes topicSizes

	// sampling lets only one call of Sample run at a time. It is locked before times.mu.
	sampling sync.Mutex
	history  atomic.Pointer[history] // nil until the first sample
	memory   *budget.Pool
}

// New returns a Monitor.
func New(o Options) *Monitor { return &Monitor{o: o, memory: o.Ledgers.Open(budget.Diagnoses)} }

// Config returns the current configuration.
func (m *Monitor) Config() *config.Config { return m.o.Config.Get() }

// Topics returns the topics, sorted by name.
func (m *Monitor) Topics() []*topics.Topic {
	all, _ := m.o.Topics.Snapshot()
	return all
}

// Topic returns a topic, or nil.
func (m *Monitor) Topic(name string) *topics.Topic { return m.o.Topics.Find(name) }

// IsSystem reports whether the topic or the group belongs to the broker
// (BrokerMetricsManager.isSystem). Either may be empty.
func (m *Monitor) IsSystem(topic, group string) bool {
	const prefix = "CID_RMQ_SYS_"
	return m.o.Topics.IsSystem(topic) || (len(group) >= len(prefix) && strings.EqualFold(group[:len(prefix)], prefix))
}

// Subscription names what a group consumes. The retry topics of POP appear under the name of their
// base topic.
type Subscription struct {
	Group, Topic string
	Retry        bool
}

// subscription returns the Subscription for a group and a topic, which may be a POP retry topic. It
// returns false if the group or the topic does not exist, or belongs to a light queue, since there
// may be too many of those to list.
func (m *Monitor) subscription(group, storedTopic string) (Subscription, bool) {
	topic, retry := wire.PopBaseTopic(group, storedTopic)
	g, t := m.o.Groups.Find(group), m.o.Topics.Find(topic)
	return Subscription{group, topic, retry > 0 || strings.HasPrefix(topic, wire.RetryPrefix)},
		g != nil && t != nil && !g.IsLight() && !t.IsLight()
}

func (a Subscription) compare(b Subscription) int {
	switch order := cmp.Or(strings.Compare(a.Group, b.Group), strings.Compare(a.Topic, b.Topic)); {
	case order != 0 || a.Retry == b.Retry:
		return order
	case b.Retry:
		return -1
	}
	return 1
}

// Traffic holds totals since the start, over all protocols.
type Traffic struct {
	Subscription
	Messages, Bytes int64 // delivered
	DeadLetters     int64
}

// Traffic returns the traffic of the subscriptions that had any, sorted by group and topic.
func (m *Monitor) Traffic() []Traffic {
	type item struct {
		kind  stats.Kind
		key   string
		value int64
	}
	var items []item
	m.o.Stats.Each(func(kind stats.Kind, key string, value int64) {
		if kind == stats.GroupGetNums || kind == stats.GroupGetSize || kind == stats.DeadLetterNums {
			items = append(items, item{kind, key, value})
		}
	})
	sums := make(map[Subscription]Traffic, len(items)/2)
	for _, item := range items {
		topic, group, _ := strings.Cut(item.key, "@")
		sub, exists := m.subscription(group, topic)
		if !exists {
			continue
		}
		t := sums[sub]
		t.Subscription = sub
		switch item.kind {
		case stats.GroupGetNums:
			t.Messages += item.value
		case stats.GroupGetSize:
			t.Bytes += item.value
		default:
			t.DeadLetters += item.value
		}
		sums[sub] = t
	}
	return slices.SortedFunc(maps.Values(sums), func(a, b Traffic) int { return a.compare(b.Subscription) })
}

// Calls returns the durations of requests.
func (m *Monitor) Calls() map[stats.Call]stats.Counts { return m.o.Stats.Calls.Snapshot() }

// Uncounted returns how often traffic was not counted because the statistics table was full.
func (m *Monitor) Uncounted() uint64 {
	_, rejected := m.o.Stats.Counts()
	return rejected
}

// PendingTimers returns the number of timer messages that are not yet due, by topic.
func (m *Monitor) PendingTimers() map[string]int64 { return m.o.Timers.PendingByTopic() }

// Group is a subscription group.
type Group struct {
	Name    string
	Online  *clients.ConsumerGroup // nil without members
	Members int
}

// Groups returns the groups, sorted by name.
func (m *Monitor) Groups() []Group {
	all, _, _ := m.o.Groups.Snapshot()
	list := make([]Group, len(all))
	for i, g := range all {
		list[i] = (Group{Name: g.Name(), Online: m.o.Clients.LookupGroup(g.NameBytes())})
		if list[i].Online != nil {
			list[i].Members = len(m.o.Clients.Consumers(g.Name()))
		}
	}
	return list
}

// Filter returns the expression with which a group's members subscribe to a topic, or "".
func (m *Monitor) Filter(group, topic string) string {
	if g := m.o.Clients.LookupGroup([]byte(group)); g != nil {
		if s := g.Subscription([]byte(topic)); s != nil {
			return s.SubString
		}
	}
	return ""
}

// Mode returns how the members consume: push, pull or pop, or "" if there are none or they did not
// say (ConsumeType.getTypeCN).
func (g Group) Mode() string {
	if g.Online != nil {
		switch g.Online.Settings().ConsumeType {
		case wire.ConsumePassively:
			return "push"
		case wire.ConsumeActively:
			return "pull"
		case wire.ConsumePop:
			return "pop"
		}
	}
	return ""
}

// Client is a Remoting connection that has sent a heartbeat, or a gRPC client that has joined a
// group or a topic.
type Client struct{ clients.Connection }

// Clients returns the clients, oldest first.
func (m *Monitor) Clients() []Client {
	var list []Client
	for _, c := range m.o.Clients.Connections() {
		list = append(list, Client{c})
	}
	slices.SortFunc(list, func(a, b Client) int { return cmp.Compare(a.Conn, b.Conn) })
	return list
}

// Protocol returns remoting or grpc.
func (c *Client) Protocol() string {
	if c.SDK != "" {
		return "grpc"
	}
	return "remoting"
}

// Release returns the version of the client's library, such as 5.5.0.
func (c *Client) Release() string {
	return cmp.Or(c.SDK, wire.VersionName(c.Version))
}

// DiskUsage returns the usage of the log's partition.
func (m *Monitor) DiskUsage() (sysio.Usage, error) {
	return m.o.FS.DiskUsage(m.o.Store.LogDir())
}

// QueueFiles returns the number of queue files that hold units of retained messages.
func (m *Monitor) QueueFiles() (files int64) {
	const unitBytes = 20
	perFile := int64(m.Config().MappedFileSizeConsumeQueue) / unitBytes
	for q := range m.o.Store.Queues {
		if first, end := int64(q.First()), int64(q.Max()); end > 0 {
			files += (end-1)/perFile - min(first, end-1)/perFile + 1
		}
	}
	return files
}
