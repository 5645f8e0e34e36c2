// Package lite serves the consumers of lite topics: named, ordered channels inside a parent topic,
// of which each client picks its own. Clients see the behaviour of PopLiteMessageProcessor,
// LiteSubscriptionRegistry and LiteLifecycleManager in Apache RocketMQ 5.5.0.
//
// No message depends on its state. The messages of a lite topic are a light queue, and a group's
// progress is an entry of the offset table. Subscriptions and deliveries are in memory: clients
// repeat the former, and after a crash delivery resumes at the committed offset. Only a failover
// keeps the subscriptions, and only a handover or a clean stop keeps the deliveries.
//
// A receive never scans subscriptions. Each client has a list of its ready channels, to which an
// arrival, an ack or an expired delivery adds one. The members of a wildcard group share a list.
//
//	state.go      groups, members, channels and the ready lists
//	subscribe.go  changes of a client's set; seek.go moves offsets
//	search.go     a pop, which package pop holds and wakes; ack.go ends its deliveries
//	expire.go     expiry and deletion; retention.go has what the log keeps and loses
//	replicate.go  the subscriptions that a successor needs; handover.go passes the deliveries on
//	info.go       views for administrators and metrics
//
// Lock order: Service.deletions; the follower of the light queues; the state log; Service.mu, which
// no event loop takes and which is not held during I/O; the tables; leaves.
//
// Tests with a whole broker are in broker/tests/services/lite*_test.go and broker/lite_test.go.
package lite

import (
	"log/slog"
	"sync"
	"sync/atomic"

	"peregrine/broker/pop"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/quota"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/light"
)

// Appender stores the broker's own records; see produce.Service.
type Appender interface {
	Send(m *store.Message, wait bool) error
	Durable(end message.PhyOffset) error
}

// Options are the dependencies of a Service.
type Options struct {
	Config   *config.Live
	FS       sysio.FS
	Store    *store.Store
	Light    *light.Service
	Appender Appender
	Log      *statelog.Log
	Topics   *topics.Table
	Groups   *groups.Table
	Offsets  *offsets.Table
	Host     message.Host
	Logger   *slog.Logger
	Ledgers  *budget.Ledgers
	Writes   *quota.Writes // optional
	Pops     *pop.Service
	// Lost is told how many unconsumed messages retention has taken from each group. It must not
	// call the Service.
	Lost func(byGroup map[string]uint64)
}

// Service implements pop.Lite. It is safe for concurrent use, and its methods may block.
type Service struct {
	o           Options
	stopped     atomic.Bool
	wantsAll    atomic.Bool // see LogAll
	handingOver atomic.Bool
	deletions   loop.Mutex // admits one deletion, which waits for replicas

	mu       sync.Mutex                   // guards the rest, and all that it leads to
	parents  map[string]map[string]*group // the groups that have members, by parent and name
	sessions map[clients.ConnID]set[*member]
	deleting set[string] // queues that are neither read nor committed; see deleteQueues

	memory        *budget.Pool
	subscriptions account.Shares // of maxLiteSubscriptionCount
	stats         Stats
	replication
}

type set[T comparable] map[T]bool

// New returns a Service.
func New(o Options) *Service {
	s := &Service{
		o: o, memory: o.Ledgers.Open(budget.LiteConsumers),
		parents: map[string]map[string]*group{}, sessions: map[clients.ConnID]set[*member]{},
	}
	s.subscriptions = o.Ledgers.SharesOf(o.Config.Get().MaxLiteSubscriptionCount)
	s.subscriptions.Generous = true
	s.followed = map[memberKey]set[string]{}
	o.Log.Register(statelog.LiteSubscriptions, statelog.Table{Apply: s.apply, Collect: s.collect})
	o.Store.RetainBacklogs(s.backlogs)
	return s
}

// InUse reports whether the broker may have lite topics.
func (s *Service) InUse() bool { return s.o.Light.Active() }

// Stop passes the open batches on, and ends the timers and the deletions. Requests must have ended.
func (s *Service) Stop() {
	s.stopped.Store(true)
	s.saveBatches()
	s.eachGroup((*group).drop)
}

// eachGroup calls visit with mu held.
func (s *Service) eachGroup(visit func(*group)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, byName := range s.parents {
		for _, g := range byName {
			visit(g)
		}
	}
}

// Arrived notes that the queue of a lite topic has new messages.
func (s *Service) Arrived(queue string) {
	parent, _ := message.SplitLiteQueue(queue)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, g := range s.parents[parent] {
		g.arrived(queue)
	}
}

// WakeAll implements pop.Lite.
func (s *Service) WakeAll() {
	s.eachGroup(func(g *group) {
		for _, m := range g.members {
			m.ready.waiters.WakeAll()
		}
	})
}

// Stats is a snapshot for metrics. Those of POP count the delivered and acknowledged messages.
type Stats struct {
	Clients       int    `metric:"lite_clients" help:"consumers of lite topics"`
	Subscriptions int64  `metric:"lite_subscriptions" help:"subscriptions to lite topics (limit maxLiteSubscriptionCount)"`
	Batches       int    `metric:"lite_batches" help:"batches of lite topics that are delivered and not acknowledged"`
	Bytes         int64  `metric:"lite_memory_bytes" help:"estimated memory of the consumers of lite topics"`
	Displaced     uint64 `metric:"lite_displaced_total" help:"exclusive lite subscriptions that another client has taken over"`
	Deleted       uint64 `metric:"lite_deleted_total" help:"lite topics that have expired or were deleted"`
}

// Stats returns the current values.
func (s *Service) Stats() Stats {
	s.mu.Lock()
	defer s.mu.Unlock()
	stats := s.stats
	stats.Subscriptions = s.subscriptions.Used()
	stats.Bytes = s.memory.Used()
	return stats
}
