// Package fetch validates pulls and reads their messages from a queue. It knows nothing about
// connections. The rules are those of PullMessageProcessor and DefaultMessageStore.getMessage in
// Apache RocketMQ 5.5.0.
//
// A front end calls Accept, then Scan, Delivered when it responds, and Result.Release. If Scan
// finds nothing, it may park the request in the long-poll table; after the wake-up it calls
// Revalidate and scans again. A Blocking scan must be preceded by Prepare.
//
// request.go and scan.go are the ordinary pull. sql.go adds SQL92 filters, kinds.go the optional
// store kinds, stale.go and given.go the queues that have become shorter, and members.go the groups
// whose members have different filters.
package fetch

import (
	"sync/atomic"

	"peregrine/broker/filter"
	"peregrine/broker/longpoll"
	"peregrine/broker/stats"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Options are the dependencies of a Service. All are required.
type Options struct {
	Config      *config.Config
	Store       *store.Store
	Topics      *topics.Table
	Groups      *groups.Table
	Clients     *clients.Registry
	Offsets     *offsets.Table
	Pulled      *offsets.Positions // where each group's next pull starts
	Polls       *longpoll.Table
	Stats       *stats.Table
	MemoryBytes int64           // physical memory of the machine
	Ledgers     *budget.Ledgers // optional
	// HandOver is redelivery.Service.HandOver.
	HandOver func(Passage) (end message.QueueOffset, _ error)
}

// Service serves pulls. It is safe for concurrent use.
type Service struct {
	// VIPSeeks is for all connections to the VIP port, whose clients pull over other connections.
	VIPSeeks Seeks

	store       *store.Store
	topics      *topics.Table
	groups      *groups.Table
	clients     *clients.Registry
	offsets     *offsets.Table
	pulled      *offsets.Positions
	polls       *longpoll.Table
	stats       *stats.Table
	filters     *filter.Cache
	handOver    func(Passage) (message.QueueOffset, error)
	memoryBytes int64
	queues      *budget.Pool                  // see findQueue
	spareQueues *account.Slots                // what tenants may add beyond the limit of queues
	config      atomic.Pointer[config.Config] // replaced as a whole by Configure
	slave       atomic.Bool                   // see SetSlave
	rejection   atomic.Pointer[wire.Error]    // see Reject
	stopping    atomic.Bool                   // see Shutdown

	forks atomic.Pointer[map[*store.Queue]message.QueueOffset] // nil until the broker is the master

	brokerGets *stats.Item
	userGets   *stats.Item // excludes system topics
	skipped    atomic.Uint64
}

// New returns a Service.
func New(o Options) *Service {
	cluster := []byte(o.Config.BrokerClusterName)
	s := &Service{
		store: o.Store, topics: o.Topics, groups: o.Groups, clients: o.Clients, offsets: o.Offsets, pulled: o.Pulled,
		polls: o.Polls, stats: o.Stats, filters: filter.NewCache(), memoryBytes: o.MemoryBytes, handOver: o.HandOver,
		queues:     o.Ledgers.Open(budget.Queues),
		brokerGets: o.Stats.Item(stats.BrokerGetNums, cluster), userGets: o.Stats.Item(stats.UserGetNums, cluster),
	}
	s.spareQueues = account.NewSlots(account.Shares{Limit: s.queues.Max() / queueBytes / 8})
	s.Configure(o.Config)
	return s
}

// SetSlave selects the rules of a slave, whose queues may lag behind the consumers.
func (s *Service) SetSlave(slave bool) { s.slave.Store(slave) }

// Reject makes pulls fail with err, or succeed again if it is nil.
func (s *Service) Reject(err *wire.Error) { s.rejection.Store(err) }

// Configure applies a changed configuration.
func (s *Service) Configure(c *config.Config) { s.config.Store(c) }

// MemoryWindow returns how many bytes at the end of the log count as in memory for the transfer
// limits (accessMessageInMemoryMaxRatio).
func (s *Service) MemoryWindow() int64 {
	return s.memoryBytes / 100 * int64(s.config.Load().AccessMessageInMemoryMaxRatio)
}

// Delivered records that res was sent to the consumer: it updates the group's pull offset and the
// traffic statistics.
//
// hot: 0 allocs once the group is known.
func (s *Service) Delivered(r *Request, res *Result) {
	if r.queue == unusedQueue {
		return // pulls of queues that never had a message must not fill the table of positions
	}
	if !r.footprint.noPosition {
		s.notePosition(r, res)
	}
	if res.Messages == 0 {
		return
	}
	res.statsKey = append(res.statsKey[:0], r.topic.StatsName()...)
	res.statsKey = append(res.statsKey, '@')
	res.statsKey = append(res.statsKey, r.group.StatsName()...)
	s.stats.Add(stats.GroupGetNums, res.statsKey, int64(res.Messages))
	s.stats.Add(stats.GroupGetSize, res.statsKey, int64(res.Bytes))
	s.brokerGets.Add(int64(res.Messages))
	if !s.topics.IsSystemName(r.topic.NameBytes()) {
		s.userGets.Add(int64(res.Messages))
	}
}

// UserDelivered returns the number of delivered messages outside system topics.
func (s *Service) UserDelivered() uint64 { return uint64(s.userGets.Value()) }

// SkippedUnits returns how often a scan has skipped a unit that leads to no valid record.
func (s *Service) SkippedUnits() uint64 { return s.skipped.Load() }

// Park adds h to the long-poll table to wait for a message that matches r. The caller has set
// h.Wake and owns the deadline. If Park returns false, the queue has grown: scan again.
//
// hot: 0 allocs.
func (s *Service) Park(r *Request, h *longpoll.Held) bool {
	r.wasHeld = true
	h.Queue = r.queue
	h.Offset = r.Offset
	h.Account = r.Account
	h.Filter = nil
	if !r.filter.All() { // a message with another tag then causes no wake-up
		h.Filter = r.filter
	}
	h.NeedsResponse = r.isFromGoClient
	isParked := s.polls.Park(h)
	// Shutdown may have woken the held pulls just before this pull was parked. Take the pull out
	// again, so that it is rejected too.
	if isParked && r.isFromGoClient && s.stopping.Load() {
		return !s.polls.Remove(h)
	}
	return isParked
}

// Shutdown rejects the pulls of rocketmq-client-go, including those that are held. That client does
// not fail its requests when their connection closes, and would read none of their queues until its
// timeout of 30 s. Other clients are served until their connections close.
func (s *Service) Shutdown() {
	s.stopping.Store(true)
	s.polls.WakeNeedingResponse()
}

// WakeQueue wakes the held pulls of a queue, for example after an offset reset.
func (s *Service) WakeQueue(topic string, id message.QueueID) {
	if q := s.store.LookupQueue([]byte(topic), id); q != nil {
		s.polls.Wake(q)
	}
}

// WakeTopic wakes the held pulls of a topic after a subscription to it has changed.
func (s *Service) WakeTopic(topic string) {
	if t := s.topics.Find(topic); t != nil {
		for id := range min(t.Config().ReadQueueNums, topics.QueueNumsMax) {
			s.WakeQueue(topic, message.QueueID(id))
		}
	}
}

// memberNameBytes is enough for the longest name of a group and the id of a connection.
const memberNameBytes = 280

// notePosition records how far a pull has got, and what it tells about its group.
//
// hot: 0 allocs once the group is known.
func (s *Service) notePosition(r *Request, res *Result) {
	pull := offsets.Pull{From: r.Offset, Next: res.Next, IsEmpty: res.Messages == 0, IsRewind: r.rewound != StatusFound,
		AsksAgain: res.Status == StatusNoMatchedMessage && res.Next == r.Offset, Reader: uint32(r.Conn)}
	if res.Status == StatusOffsetReset || pull.IsRewind {
		pull.ResetClient = s.clients.ClientKey(r.group.Name(), r.Conn)
	}
	// A tool that looks at messages under a group's name is no member, and its filter does not
	// count.
	online := s.clients.LookupGroup(r.group.NameBytes())
	broadcasts := online != nil && online.Broadcasting()
	if online != nil && !broadcasts {
		pull.Filter = r.filter
	}
	s.pulled.Advance(r.Account, r.group.NameBytes(), r.topic.NameBytes(), r.id, pull)

	if broadcasts {
		var name [memberNameBytes]byte
		member := offsets.AppendMemberName(name[:0], r.group.Name(), uint64(r.Conn))
		s.pulled.Advance(r.Account, member, r.topic.NameBytes(), r.id, offsets.Pull{From: r.Offset, Next: res.Next})
	}
}
