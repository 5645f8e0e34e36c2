package pop

import (
	"log/slog"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/filter"
	"peregrine/broker/state/statelog"
	"peregrine/broker/stats"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/wire"
)

// AnyQueue makes a pop read all queues of the topic.
const AnyQueue message.QueueID = -1

// Request is one pop.
type Request struct {
	Group, Topic string
	QueueID      message.QueueID // or AnyQueue
	Count        int             // 1 to CountMax
	Invisible    time.Duration
	Wait         time.Duration   // how long to wait if there is no message
	Filter       *filter.Matcher // Match and MatchProperties both apply; nil matches all
	FromMin      bool            // initMode MIN
	FromCreation bool            // the client cannot choose where its group starts; see Service.Begin
	Ordered      bool
	AttemptID    string // of an ordered pop: repeating it returns the same messages, uncounted
	// CountsRepeat makes the repetition of AttemptID count as an attempt after all.
	CountsRepeat bool
	// AttemptsMax, if not 0, moves a message that has been delivered this often to the group's dead
	// letter queue instead of delivering it. It does not apply to dead letter topics.
	AttemptsMax int32
	// Owner, if not 0, keeps the messages invisible, under their first handles, until they are
	// acknowledged, changed or released, for at most three hours (auto-renew). The front end must
	// then call Confirm or GiveBack.
	Owner clients.ConnID
	// Client, if not 0, is the member that pops, and limits its share of the held pops. The default
	// is Owner.
	Client clients.ConnID
	// Probe makes it a notification, which only reports whether there is a message. It ignores
	// Count, Invisible, FromMin, AttemptsMax and Owner.
	Probe bool
	// QuotaBytes, if not 0, limits the size of a result with more than one message.
	QuotaBytes int
	// RoomBytes, if not 0, limits the size of any result; see Poll.NeedsRoom.
	RoomBytes int
	// Account is whom the pop is charged to.
	Account account.ID
	// Lite, if it has an ID, makes the pop read the lite topics of Topic to which that client has
	// subscribed. QueueID must then be AnyQueue.
	Lite LiteClient
}

// Handle identifies one delivery of a message.
type Handle struct {
	Retry     uint8 // 0: the topic itself; 1 and 2: its retry topic, v1 or v2
	Ordered   bool
	QueueID   message.QueueID
	Offset    message.QueueOffset
	PopTime   message.Millis
	Invisible message.Millis
	LiteTopic string // if set, Offset is one of that lite topic; it must not alias a request
}

// Message is one delivered message.
type Message struct {
	Handle Handle
	// Viewed is the stored record, which is read-only and valid until the Result is released. For a
	// retry its Topic is the retry topic.
	store.Viewed
	// ReconsumeTimes is the number of earlier counted deliveries, also for ordered pops.
	ReconsumeTimes int32

	size int // what it counts toward the limits of its Result
}

// ErrStaleHandle reports a handle that is forged, expired or superseded. Nothing has changed.
// Compare with ==.
var ErrStaleHandle = wire.NewError(wire.ResponseMessageIllegal, "the receipt handle is invalid or has expired")

// Appender stores the broker's own records; see produce.Service.
type Appender interface {
	Append(batch []store.Message) (end message.PhyOffset, err error)
	AppendFromLoop(batch []store.Message) (end message.PhyOffset, err error)
}

// Options are the dependencies of a Service. All are required.
type Options struct {
	Config   *config.Config
	FS       sysio.FS
	Dir      string // of the state files; it exists
	Store    *store.Store
	Appender Appender
	Log      *statelog.Log
	Journal  statelog.Journal
	Topics   *topics.Table
	Groups   *groups.Table
	Clients  *clients.Registry
	Offsets  *offsets.Table
	Stats    *stats.Table
	Host     message.Host
	// IsMaster, if not nil, reports whether messages may be handed out; see Service.WakeAll.
	IsMaster func() bool
	// MemoryWindow is fetch.Service.MemoryWindow.
	MemoryWindow func() int64
	Ledgers      *budget.Ledgers
	Logger       *slog.Logger
	// AdmitRenewal, if set, is quota.Writes.AdmitRenewal.
	AdmitRenewal func(by account.ID) *wire.Error
}

// Service is safe for concurrent use. Its methods may block, except Arrived, those that take a Poll
// or a store.ReadMode in NonBlocking mode, Names and Held.
type Service struct {
	o        Options
	config   atomic.Pointer[config.Config] // replaced by Configure
	modes    *Modes
	lite     Lite // nil until ServeLite
	registry *registry
	file     snapshotFile
	follower *statelog.Follower
	replay   replay
	counters counters

	state      memoryShare  // memory of the subscriptions and their deliveries
	holds      memoryShare  // memory of the held pops
	heldCounts tenantShares // of maxPopPollingSize
	superseded recentSet
	orphans    orphans
	// boot identifies the present boot of the machine; see RecipientOf.
	boot      string
	scratches *sync.Pool
	copiers   *account.Semaphore // bounds the memory for copying messages outside pops

	stopping atomic.Bool // set by Shutdown
	closed   atomic.Bool // Close has begun, so nothing more may be appended
}

// counters are updated by all requests, and read by Stats without a lock.
type counters struct {
	brokerGets, userGets *stats.Item

	inFlight, held            atomic.Int64
	delivered, acked, retried atomic.Uint64
	deadLettered, lost        atomic.Uint64
	staleHandle               atomic.Uint64
}

// Open reads the snapshot and messageRequestMode.json. Call Recover before anything else.
func Open(o Options) (*Service, error) {
	s := &Service{o: o, registry: newRegistry(), scratches: newScratches(), copiers: account.NewSemaphore(copiersMax)}
	s.boot = store.BootID(o.FS)
	s.file.fs = o.FS
	s.file.path = filepath.Join(o.Dir, snapshotName)
	s.state.memory = o.Ledgers.Open(budget.Deliveries)
	s.heldCounts.shares = o.Ledgers.SharesOf(0) // Configure sets the limit
	s.heldCounts.shares.Generous = true
	s.holds.memory = o.Ledgers.Open(budget.HeldPops)
	s.Configure(o.Config)

	cluster := []byte(o.Config.BrokerClusterName)
	s.counters.brokerGets = o.Stats.Item(stats.BrokerGetNums, cluster)
	s.counters.userGets = o.Stats.Item(stats.UserGetNums, cluster)

	saved, err := s.file.read(o.Logger)
	if err != nil {
		return nil, err
	}
	s.follower = statelog.NewFollower(statelog.FollowerOptions{Name: "the POP state", Machine: &s.replay, Journal: o.Journal,
		Logger: o.Logger, Topic: topics.PopLogTopic, Capture: s.capture, Saved: saved.wrote})
	s.replay.s = s
	s.replay.subs = newRegistry()
	s.replay.load(saved)
	o.Store.RetainBacklogs(s.backlogs)

	s.modes, err = openModes(o)
	return s, err
}

// Configure applies a changed configuration.
func (s *Service) Configure(c *config.Config) { s.config.Store(c) }

// Modes returns the table of message request modes.
func (s *Service) Modes() *Modes { return s.modes }

// Shutdown ends the held pops and makes further ones return nothing. Acknowledgements still work.
func (s *Service) Shutdown() {
	s.stopping.Store(true)
	s.WakeAll()
}

// Stats is a snapshot for metrics. The counters run from the start of the process.
type Stats struct {
	InFlight  int64  `metric:"pop_in_flight" help:"popped messages that are not acknowledged"`
	Held      int64  `metric:"pop_held" help:"pops that wait for a message"`
	Delivered uint64 `metric:"pop_delivered_total" help:"messages popped"`
	Acked     uint64 `metric:"pop_acked_total" help:"popped messages acknowledged"`
	// Retried counts expired deliveries that went to a retry topic or were repeated in order.
	Retried      uint64 `metric:"pop_retried_total" help:"popped messages that became visible again"`
	DeadLettered uint64 `metric:"pop_dead_letters_total" help:"popped messages moved to a dead-letter queue"`
	Lost         uint64 `metric:"pop_lost_total" help:"unacknowledged messages that were deleted or corrupt at their retry"`
	StaleHandles uint64 `metric:"pop_stale_handles_total" help:"requests with an expired, superseded or forged receipt handle"`
}

// Stats returns the current values.
func (s *Service) Stats() Stats {
	if !s.follower.Leads() {
		// A slave reports zeros. It has the same deliveries as its master, so a sum over the
		// replicas would otherwise count each delivery several times.
		return Stats{}
	}
	c := &s.counters
	return Stats{
		InFlight:     c.inFlight.Load(),
		Held:         c.held.Load(),
		Delivered:    c.delivered.Load(),
		Acked:        c.acked.Load(),
		Retried:      c.retried.Load(),
		DeadLettered: c.deadLettered.Load(),
		Lost:         c.lost.Load(),
		StaleHandles: c.staleHandle.Load(),
	}
}
