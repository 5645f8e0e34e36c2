// Package light keeps the light message queues (enableLmq; LmqDispatch in Apache RocketMQ 5.5.0). A
// message names them in INNER_MULTI_DISPATCH, and gets a unit in each besides that in its own
// queue. There can be millions, so the units are in a key-value store, and a queue without
// readers is one small entry in a table.
//
// The log says everything about them. A record has its offsets in INNER_MULTI_QUEUE_OFFSET, and a
// deletion is a record too. The Service follows the confirmed log, on a master as on a slave, and
// stores its position together with the units. Open rolls back what the log has lost since, and
// applies the rest.
//
// The database has a key for each unit, the offset range of each queue, and the position and
// checksum of the last record that it contains. It is flushed every 10 s, and retention keeps the
// log that is not yet flushed to it.
//
// Lock order: Service.follow, which is held during I/O; Service.mu; leaves.
//
// Tests with a whole broker are in broker/light_test.go and in internal/simulation.
package light

import (
	"cmp"
	"context"
	"log/slog"
	"path/filepath"
	"sync"
	"sync/atomic"

	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/weakmap"
	"peregrine/store"
	"peregrine/store/format"
	"peregrine/store/kv"
)

// Options are the dependencies of a Service.
type Options struct {
	FS     sysio.FS
	Config *config.Config
	Store  *store.Store
	Logger *slog.Logger
	// Arrived is told of new units in a queue that has readers, and Deleted of its deletion. They
	// must not block, and may be nil.
	Arrived func(q *store.Queue, first message.QueueOffset, units []store.Unit)
	Deleted func(q *store.Queue)
	// LiteArrived is told of new units in the queue of a lite topic. It may be nil.
	LiteArrived func(queue string)
	// LiteTrimmed is told, after Start, which of their units have left the log. It may be nil.
	LiteTrimmed func(removed []Range)
	Ledgers     *budget.Ledgers // optional
	Accounts    Accounts        // may be nil
}

// Accounts divides the queues among tenants; see owners.Usage. Its methods must not block.
type Accounts interface {
	Take(by account.ID, n, used, capacity int64) error
	Release(owner account.ID)
}

// Service is safe for concurrent use. It may be inactive; see lite.go. The methods that allow a nil
// *Service say so, and only those and Activate allow an inactive one.
type Service struct {
	o        Options
	memory   *budget.Pool
	db       kv.DB
	virtuals *weakmap.Map[store.Queue] // changed and read under mu

	mu     sync.Mutex // guards the next two, and keeps each virtual queue equal to its head
	queues table
	// deleted has the queues for which DeleteUnchanged has appended a record that is not applied
	// yet.
	deleted map[id]bool

	// follow guards follower. It is held from reading the log or the database until the result is
	// written and published, so it also keeps the heads in queues and in the database equal.
	follow sync.Mutex
	follower

	reached atomic.Int64          // publishes follower.at to Behind, which must not wait for follow
	durable atomic.Int64          // the log offset up to which a crash keeps what is applied
	failure atomic.Pointer[error] // of the last step, or nil; sends are rejected meanwhile
	units   atomic.Int64          // added since Open

	active      atomic.Bool       // db is open
	lifecycle   loop.Mutex        // orders Activate and Close, and guards the next two
	skipTo      message.PhyOffset // see Activate
	wasComplete bool              // see completeName

	wake  loop.Signal
	loops *loop.Group
}

// Dir returns the directory of the database in a store directory.
func Dir(root string) string { return filepath.Join(root, format.KVDirName, "light") }

// Open brings the light queues into agreement with the recovered store. With enableLmq, it makes
// the store's LookupQueue return them. Nothing may be appended before it returns.
func Open(o Options) (*Service, error) {
	s := newService(o)
	if o.Config.EnableLmq || s.hasFile(liteName) {
		if err := s.switchOn(); err != nil {
			return nil, err
		}
	}
	o.Store.RetainFrom(s.retainFrom)
	if o.Config.EnableLmq {
		o.Store.ServeLightQueues(s.virtual)
	} else if err := s.switchOff(); err != nil {
		// A broker must be able to start without a feature that does not work.
		o.Logger.Warn("saving the light message queues failed; the next start tries again", "err", err)
	}
	return s, nil
}

func newService(o Options) *Service {
	return &Service{o: o, memory: o.Ledgers.Open(budget.LightQueues), virtuals: new(weakmap.Map[store.Queue]), wake: loop.NewSignal(),
		loops: loop.NewGroup(context.Background())}
}

// open loads the database, without any effect on the store.
func (s *Service) open() error {
	// If load finds the database corrupt, kv.Open discards it and calls load for an empty one.
	_, err := kv.Open(s.o.Store.KV(), kv.Options{FS: s.o.FS, Dir: Dir(s.o.Config.StorePathRootDir), Logger: s.o.Logger}, s.load)
	s.active.Store(err == nil)
	return err
}

// Start makes the service follow the log. s may be nil.
func (s *Service) Start() {
	if s.Active() {
		s.loops.Go(s.run)
	}
}

// Wake tells the service that more of the log is confirmed. s may be nil.
//
// hot: 0 allocs.
func (s *Service) Wake() {
	if s.Active() {
		s.wake.Notify()
	}
}

// Close applies the rest of the log and closes the database. After an error, the next Open does
// that work. s may be nil.
func (s *Service) Close() error {
	if s == nil {
		return nil
	}
	s.lifecycle.Lock()
	defer s.lifecycle.Unlock()
	s.loops.Stop()
	if !s.Active() {
		return nil
	}

	// All three run even after an error, so that the database is always closed.
	err := cmp.Or(s.CatchUp(), s.flush(), s.db.Close())
	s.mu.Lock()
	defer s.mu.Unlock()
	// Release the table's memory now. A broker that replaces this broker in the same process loads
	// its own table.
	s.queues = newTable(s.memory, nil)
	return err
}

// virtual returns the Queue through which a light queue is read. The light queue need not exist.
func (s *Service) virtual(name []byte) *store.Queue {
	// Create the virtual queue under mu. Then publish either finds the virtual queue and extends
	// it, or has already set the head from which the virtual queue is made. Otherwise the virtual
	// queue could miss a unit.
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.virtuals.GetOrCreate(name, func(name string) *store.Queue {
		h := s.queues.headOf(idOf(name))
		return s.o.Store.NewVirtual(name, s.readUnits, h.min, h.max)
	})
}

// Oldest returns the log offset of the first message of a light queue that has one.
func (s *Service) Oldest(name string) message.PhyOffset { return s.current([]byte(name), nil).first }

// readUnits implements consumequeue.Source.
func (s *Service) readUnits(name string, dst []format.Unit, from message.QueueOffset) error {
	// Begin with pre-blank units, which readers skip. The database may lack some of the units,
	// because a queue's offsets can have holes, and a unit can be trimmed during the read.
	for i := range dst {
		dst[i] = format.Unit{Size: format.PreBlankSize}
	}
	return eachUnit(s.db, name, from, from+message.QueueOffset(len(dst)), func(offset message.QueueOffset, u format.Unit) bool {
		dst[offset-from] = u
		return true
	})
}

// Stats is a snapshot for metrics.
type Stats struct {
	Queues      int       `metric:"light_queues" help:"light message queues (limit maxLmqConsumeQueueNum with enableLmqQuota)"`
	Read        int       `metric:"light_queues_read" help:"light message queues that have or recently had a reader"`
	Units       int64     `metric:"light_messages_total" help:"messages added to light message queues, once for each queue"`
	BehindBytes int64     `metric:"light_behind_bytes" help:"bytes of the log not yet in the light message queues (limit peregrine.dispatchLagMaxBytes)"`
	Store       *kv.Stats // nil without light queues
}

// Stats returns the current values. s may be nil.
func (s *Service) Stats() Stats {
	if !s.Active() {
		return Stats{}
	}
	stats := Stats{Read: s.virtuals.Len(), Units: s.units.Load(), BehindBytes: s.Behind(), Store: new(s.db.Stats())}
	s.mu.Lock()
	defer s.mu.Unlock()
	stats.Queues = s.queues.len()
	return stats
}

// Behind returns how many bytes of the log are confirmed but not applied.
func (s *Service) Behind() int64 { return max(0, int64(s.o.Store.Confirmed())-s.reached.Load()) }

// Err returns why the queues cannot follow the log at present, or nil. s may be nil.
func (s *Service) Err() error {
	if !s.Active() {
		return nil
	}
	if err := s.failure.Load(); err != nil {
		return *err
	}
	return s.db.Err()
}
