// Package clients tracks connected consumers and producers by group, and the subscriptions of each
// consumer group, from their heartbeats. It follows ConsumerManager, ConsumerGroupInfo and
// ProducerManager of Apache RocketMQ 5.5.0.
//
// A member is a connection, not a client id, because instances on one host may share an id. A
// group's settings and subscriptions follow the latest heartbeat of any member, but messages are
// filtered by each member's own subscriptions; see filters.go. When a group's members or topics
// change, every member is asked to rebalance; see Registry.push.
//
// All methods are safe for concurrent use. LookupGroup and the methods of ConsumerGroup read
// only briefly locked state and may run on event loops. Lock order: Registry.change, then
// Registry.mu or ConsumerGroup.mu. None is held while a Peer is called.
package clients

import (
	"cmp"
	"hash/crc32"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"peregrine/broker/filter"
	"peregrine/broker/tables/acl"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/linked"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Options configure a Registry.
type Options struct {
	Logger *slog.Logger
	// Notify reports whether the members of a group are notified of changes
	// (notifyConsumerIdsChangedEnable of both broker and group).
	Notify func(group string) bool
	// Resubscribed, if set, is called with no lock held when a group changes its filter expression
	// for a topic.
	Resubscribed func(topic string)
	// SavedFilters, if set, returns the filters that a group had for a topic while its members last
	// differed, unless they have agreed since. It must not call the Registry.
	SavedFilters func(group, topic string) []*filter.Matcher
	// RealTime is realTimeNotifyConsumerChange. Without it, notifications wait for the next Scan.
	RealTime bool
	// ExpiredAfter is channelExpiredTimeout in ms; 0 means the default of 120 s.
	ExpiredAfter message.Millis
	Ledgers      *budget.Ledgers // optional
}

// Client is one connection that sent a heartbeat.
type Client struct {
	Conn     ConnID
	Peer     Peer
	Remote   netip.AddrPort
	ID       string
	Language wire.Language
	Version  int32
	SDK      string         // the version of a gRPC client; empty for Remoting
	LastSeen message.Millis // on the clock of message.SteadyNow
	Access   *acl.Call      // the request that registered it; nil without access control
	// Forwarded marks a connection through another node. See distinct.
	Forwarded bool
}

// Registry holds the clients of a broker.
type Registry struct {
	logger       *slog.Logger
	notify       func(group string) bool
	resubscribed func(topic string)
	savedFilters func(group, topic string) []*filter.Matcher
	realTime     atomic.Bool
	expiry       message.Millis
	memory       *budget.Pool

	change      sync.Mutex // guards the fields below and the member tables of groups
	producers   map[string]map[ConnID]*Client
	producerIDs map[string][]*Client // by client id, each connection once for each user, the most recent last
	memberIDs   map[memberID][]*member
	connections map[ConnID]*membership
	pending     map[string]bool // groups to notify at the next scan
	full        warning

	mu        sync.RWMutex // guards consumers
	consumers map[string]*ConsumerGroup
}

// claim is the use of a client id by one user.
type claim struct{ id, user string }

// membership lists the groups of one connection.
type membership struct {
	consumers, producers map[string]bool
	producerIDs          map[string]int // number of its producer groups with each client id
	peer                 Peer
	remote               netip.AddrPort
	account              account.ID // of its first heartbeat
	bytes                int64
}

// ConsumerGroup is the live state of a group with at least one member.
type ConsumerGroup struct {
	name          string
	subscriptions atomic.Pointer[map[string]*filter.Subscription] // copy-on-write
	settings      atomic.Pointer[GroupSettings]
	outdated      atomic.Uint64 // number of calls to MarkOutdated
	rebalances    atomic.Uint64
	isDivided     atomic.Bool
	dividedSince  atomic.Int64 // steady time
	absent        atomic.Pointer[absent]

	// mu lets event loops read members and each Interest. Their writers also hold Registry.change.
	mu           sync.RWMutex
	retryPullers map[message.QueueID]ConnID // guarded by mu alone; see NoteRetryPull

	// Guarded by Registry.change.
	members     map[ConnID]*member
	cohorts     []*cohort
	fingerprint int32 // from V2 heartbeats; 0 if none was seen
	// bytes is the memory of the group and its subscriptions. It counts for the member chargedTo.
	bytes     int64
	chargedTo ConnID

	// The members get no further notification before quietUntil. isPushScheduled means that a timer
	// will notify them then.
	quietUntil      message.Millis
	pause           message.Millis // the length of the pause that ends at quietUntil
	isPushScheduled atomic.Bool

	conflict, duplicateID warning
}

type member struct {
	Client
	Interest
	bytes int64 // see chargeMember
	// The result of declaration for the member's latest subscriptions. It is empty until the member
	// sends some.
	declared string
	// The member also subscribes to the group's retry topic, as push consumers do.
	retries bool
	// ConsumerGroup.outdated when the member last sent its subscriptions.
	outdated   uint64
	joined     message.Millis // the time of the member's first heartbeat
	broadcasts bool

	cohort   *cohort // nil until the member sends subscriptions
	inCohort linked.Element[*member]
}

// GroupSettings are the group-wide fields of the latest heartbeat.
type GroupSettings struct {
	ConsumeType      string // CONSUME_ACTIVELY, CONSUME_PASSIVELY, CONSUME_POP
	MessageModel     string // CLUSTERING, BROADCASTING
	ConsumeFromWhere string
}

// NewRegistry returns an empty registry.
func NewRegistry(o Options) *Registry {
	expiry := o.ExpiredAfter
	if expiry <= 0 {
		expiry = expiredAfter
	}
	r := &Registry{
		logger: o.Logger, notify: o.Notify, resubscribed: o.Resubscribed, savedFilters: o.SavedFilters, expiry: expiry,
		memory:    o.Ledgers.Open(budget.Registrations),
		producers: make(map[string]map[ConnID]*Client), producerIDs: make(map[string][]*Client), connections: make(map[ConnID]*membership),
		pending: make(map[string]bool), consumers: make(map[string]*ConsumerGroup), memberIDs: make(map[memberID][]*member),
	}
	r.Configure(o.RealTime)
	return r
}

// Configure sets realTimeNotifyConsumerChange.
func (r *Registry) Configure(realTime bool) { r.realTime.Store(realTime) }

// LookupGroup returns a consumer group, or nil if it has no members.
//
// hot: 0 allocs, one read lock.
func (r *Registry) LookupGroup(group []byte) *ConsumerGroup {
	r.mu.RLock()
	g := r.consumers[string(group)]
	r.mu.RUnlock()
	return g
}

// Subscription returns the group's subscription to a topic, or nil.
//
// hot: 0 allocs.
func (g *ConsumerGroup) Subscription(topic []byte) *filter.Subscription {
	return (*g.subscriptions.Load())[string(topic)]
}

// MarkOutdated records that a member has used a newer subscription than the broker has. Members
// whose heartbeats omit the subscriptions are then asked for them. The Java client can skip the
// heartbeat that announces a new version, which its fingerprint does not cover.
func (g *ConsumerGroup) MarkOutdated() { g.outdated.Add(1) }

// Broadcasting reports whether every member reads every queue.
//
// hot: 0 allocs.
func (g *ConsumerGroup) Broadcasting() bool {
	return g.settings.Load().MessageModel == wire.ModelBroadcasting
}

// Rebalances returns how often the group's members or topics have changed since it came online.
func (g *ConsumerGroup) Rebalances() uint64 { return g.rebalances.Load() }

// Settings returns the group-wide fields of the latest heartbeat.
func (g *ConsumerGroup) Settings() GroupSettings { return *g.settings.Load() }

// Subscriptions returns the group's subscriptions by topic. The map is shared and must not be
// modified.
func (g *ConsumerGroup) Subscriptions() map[string]*filter.Subscription {
	return *g.subscriptions.Load()
}

func (r *Registry) find(group string) *ConsumerGroup { return r.LookupGroup([]byte(group)) }

// ConsumerIDs returns the client ids of a group's members, sorted and each once. A client that has
// connected again may still have its old connection, and takes only the first share of the queues
// for its id. Apache RocketMQ lists it twice, which leaves the second share without a consumer.
func (r *Registry) ConsumerIDs(group string) (ids []string) {
	r.change.Lock()
	if g := r.find(group); g != nil {
		for _, m := range g.members {
			ids = append(ids, m.ID)
		}
	}
	r.change.Unlock()
	slices.Sort(ids)
	return slices.Compact(ids)
}

// NoMember is the ClientKey of a connection that is not in the group.
const NoMember = 1

// ClientKey returns a hash of the client id with which a connection has joined a consumer group, or
// NoMember. The key is never 0, and stays the same when the client connects again.
func (r *Registry) ClientKey(group string, conn ConnID) uint32 {
	r.change.Lock()
	defer r.change.Unlock()
	if g := r.find(group); g != nil && g.members[conn] != nil {
		return max(crc32.ChecksumIEEE([]byte(g.members[conn].ID)), NoMember+1)
	}
	return NoMember
}

// Consumers returns the members of a consumer group, nil when it has none.
func (r *Registry) Consumers(group string) []Client {
	r.change.Lock()
	defer r.change.Unlock()
	g := r.find(group)
	if g == nil {
		return nil
	}
	list := make([]Client, 0, len(g.members))
	for _, m := range g.members {
		list = append(list, m.Client)
	}
	return distinct(list)
}

// Member is a consumer with its own subscriptions.
type Member struct {
	Client
	// Declared is a short text that is equal for equal subscriptions, as in "T:a||b; U:*". It is
	// empty until the member has sent some.
	Declared                 string
	Broadcasts, ReadsRetries bool
	// Duplicates is nil, or two live connections that both have this client id.
	Duplicates []Client

	joined message.Millis
}

// duplicates reports whether two connections with one client id seem to be two processes. A client
// that has reconnected sends no more heartbeats on its old connection, so their times do not
// overlap. Slaves forward further connections of each client, from the same host.
func (m *Member) duplicates(other *Member) bool {
	overlap := m.LastSeen > other.joined && other.LastSeen > m.joined
	isForwardedCopy := (m.Forwarded || other.Forwarded) && m.Remote.Addr() == other.Remote.Addr()
	return m.SDK == "" && overlap && !isForwardedCopy
}

// Members returns one member for each client id of a group, sorted by that, and the client id of
// each connection. Of a client's connections it takes the latest, since the others may be dead.
func (r *Registry) Members(group string) (list []Member, ids map[ConnID]string) {
	ids = map[ConnID]string{}
	r.change.Lock()
	if g := r.find(group); g != nil {
		for conn, m := range g.members {
			ids[conn] = m.ID
			list = append(list, Member{Client: m.Client, Declared: m.declared, Broadcasts: m.broadcasts,
				ReadsRetries: m.retries || m.SDK != "", joined: m.joined})
		}
	}
	r.change.Unlock()
	for i, m := range list {
		if m.Declared != "" {
			list[i].Declared = cmp.Or(strings.TrimSuffix(m.Declared, "."), "no topic")
		}
	}
	slices.SortFunc(list, func(a, b Member) int { return cmp.Or(cmp.Compare(a.ID, b.ID), cmp.Compare(b.LastSeen, a.LastSeen)) })

	// Find client ids that two processes use. The connections of an id are adjacent, latest first.
	// Compare each with the id's latest direct connection or, until there is a direct connection,
	// with its latest.
	var latest, direct *Member
	for i := range list {
		m := &list[i]
		if latest == nil || latest.ID != m.ID {
			latest, direct = m, m
		} else if direct.duplicates(m) && (latest.Duplicates == nil || !m.Forwarded) {
			latest.Duplicates = []Client{direct.Client, m.Client}
		}
		if direct.Forwarded && !m.Forwarded {
			direct = m
		}
	}
	return slices.CompactFunc(list, func(a, b Member) bool { return a.ID == b.ID }), ids
}

// Producers returns the members of a producer group and whether the group is known.
func (r *Registry) Producers(group string) ([]Client, bool) {
	r.change.Lock()
	defer r.change.Unlock()
	clients, known := r.producers[group]
	list := make([]Client, 0, len(clients))
	for _, c := range clients {
		list = append(list, *c)
	}
	return distinct(list), known
}

// FindConsumer returns the member of a consumer group with a client id
// (ConsumerManager.findChannel).
func (r *Registry) FindConsumer(group, clientID string) (Client, bool) {
	for _, c := range r.Consumers(group) {
		if c.ID == clientID {
			return c, true
		}
	}
	return Client{}, false
}

// AllProducers returns the members of every producer group.
func (r *Registry) AllProducers() map[string][]Client {
	r.change.Lock()
	defer r.change.Unlock()
	list := make(map[string][]Client, len(r.producers))
	for group, clients := range r.producers {
		for _, c := range clients {
			list[group] = append(list[group], *c)
		}
		list[group] = distinct(list[group])
	}
	return list
}

// Connection is a client and the names of its groups, in no particular order.
type Connection struct {
	Client
	Producers, Consumers []string
}

// Connections returns every registered connection.
func (r *Registry) Connections() []Connection {
	r.change.Lock()
	defer r.change.Unlock()
	list := make([]Connection, 0, len(r.connections))
	for conn, m := range r.connections {
		c := Connection{Producers: slices.Collect(maps.Keys(m.producers)), Consumers: slices.Collect(maps.Keys(m.consumers))}
		if len(c.Consumers) > 0 {
			c.Client = r.find(c.Consumers[0]).members[conn].Client
		} else if len(c.Producers) > 0 {
			c.Client = *r.producers[c.Producers[0]][conn]
		} else {
			continue
		}
		list = append(list, c)
	}
	return list
}

// Subscribes reports whether a group subscribes to a topic. online is false if the group has no
// subscriptions.
func (r *Registry) Subscribes(group, topic string) (subscribes, online bool) {
	g := r.find(group)
	if g == nil {
		return false, false
	}
	all := g.Subscriptions()
	return all[topic] != nil, len(all) > 0
}

// GroupsOf returns the sorted names of the online groups that subscribe to a topic.
func (r *Registry) GroupsOf(topic string) []string {
	r.mu.RLock()
	groups := slices.Collect(maps.Values(r.consumers))
	r.mu.RUnlock()
	var names []string
	for _, g := range groups {
		if (*g.subscriptions.Load())[topic] != nil {
			names = append(names, g.name)
		}
	}
	slices.Sort(names)
	return names
}

// Counts returns how many consumer groups, producer groups and connections are registered.
func (r *Registry) Counts() (consumerGroups, producerGroups, connections int) {
	r.change.Lock()
	defer r.change.Unlock()
	r.mu.RLock()
	defer r.mu.RUnlock()
	return len(r.consumers), len(r.producers), len(r.connections)
}
