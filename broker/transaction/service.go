package transaction

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/offsets"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

var groupBytes = []byte(offsets.TransactionGroup)

// Log is the part of produce.Service that transactions need.
type Log interface {
	Append(batch []store.Message) (end message.PhyOffset, err error)
	AppendFromLoop(batch []store.Message) (end message.PhyOffset, err error)
	Await(end message.PhyOffset) error
	Durable(end message.PhyOffset) error
	Send(m *store.Message, wait bool) error
}

// Progress is the part of offsets.Table that transactions need.
type Progress interface {
	Query(group, topic []byte, id message.QueueID) (offset message.QueueOffset, ok bool)
	Set(group, topic string, id message.QueueID, offset message.QueueOffset)
	Persist() error
}

// Producers is the part of clients.Registry that transactions need.
type Producers interface {
	Producers(group string) (members []clients.Client, known bool)
}

// Settings are the configured values.
type Settings struct {
	BrokerName   string
	TimeOut      message.Millis // transactionTimeOut: age at the first check
	Interval     time.Duration  // transactionCheckInterval
	CheckMax     int            // transactionCheckMax
	KeepsAsking  bool           // transactionCheckMax is not set; see askAboutDiscards
	OpBytesMax   int            // transactionOpMsgMaxSize
	OpInterval   message.Millis // transactionOpBatchInterval
	ReservedTime message.Millis // for how long messages are kept; older half messages are discarded
}

// Duplicates answers a repeated send with the half message of the first; see idempotence.Service.
type Duplicates interface {
	// RollBack ends that for a message, unless it was repeated in the last immunity milliseconds.
	RollBack(half *message.Record, immunity message.Millis) (allowed bool)
	// Cancel ends it in any case.
	Cancel(half *message.Record)
}

// Options are the dependencies of a Service.
type Options struct {
	Settings  Settings
	Store     *store.Store
	Log       Log
	Progress  Progress
	Producers Producers
	Accounts  *Accounts // may be nil
	// CaughtUp blocks until every record before target is in its queue.
	CaughtUp func(target message.PhyOffset, deadline time.Time) error
	// SyncLog blocks until all that has been appended is on this broker's disk. Unlike Log.Durable,
	// it does not wait for slaves.
	SyncLog func() error
	// ReadQueues returns the number of queues of a topic that consumers read.
	ReadQueues func(topic []byte) int32
	// DiscardTopic creates TRANS_CHECK_MAX_TIME_TOPIC if it is missing.
	DiscardTopic func() *wire.Error
	// HasRoom, if set, reports whether the disk has bytes to spare for copies of half messages.
	HasRoom func(bytes int64) bool
	// Recovered, if set, is called when EachOpen begins to work, if that is only after Start.
	Recovered func()
	// Duplicates, if set, is told of the half messages that will not be delivered.
	Duplicates Duplicates
	// Ended, if set, is told of each decision, with the time since the half message was stored. It
	// must not block.
	Ended  func(topic []byte, commit bool, age message.Millis)
	Host   message.Host // of this broker
	Logger *slog.Logger
	Now    func() message.Millis
}

// Service manages the transactions of a broker.
type Service struct {
	settings atomic.Pointer[Settings] // replaced as a whole by Configure
	o        Options                  // its Settings are those of the start, and may be outdated

	ledger  *ledger
	pending opBuffer
	opWrite sync.Mutex // held from takeOps to the append, so that a round sees every op
	wakeOps loop.Signal
	stats   counters

	recovering atomic.Bool // Recover has left its work to the checker, which has not finished it

	// Owned by the checker.
	cycle         cycle
	unread        readFailures
	checksSent    map[message.QueueOffset]int64 // where that differs from the count in the half message
	warned        message.Millis                // when the lack of a producer was last logged
	carryAfterMin int64                         // carryDistanceMin, except in tests

	loops *loop.Group // the checker and the op writer
}

type counters struct {
	commits, rollbacks, unknown, rejected atomic.Uint64 // END_TRANSACTION requests
	checks, noProducer, uncheckable       atomic.Uint64 // checks: sent, and not sent for either reason
	discarded, corrupt                    atomic.Uint64
	endedAhead                            atomic.Int64 // closed half messages that the last round saw after the progress
}

// Stats is a snapshot for metrics.
type Stats struct {
	Commits      uint64 `metric:"transaction_commits_total" help:"transactions committed"`
	Rollbacks    uint64 `metric:"transaction_rollbacks_total" help:"transactions rolled back"`
	Unknown      uint64 `metric:"transaction_unknown_total" help:"END_TRANSACTION requests with an unknown outcome"`
	EndsRejected uint64 `metric:"transaction_ends_rejected_total" help:"END_TRANSACTION requests rejected: no such half message, too late, or store not writable"`
	Checks       uint64 `metric:"transaction_checks_total" help:"checks sent to producers"`
	ChecksUnsent uint64 `metric:"transaction_checks_unsent_total" help:"checks not sent because no producer of the group was reachable"`
	Discarded    uint64 `metric:"transaction_discarded_total" help:"transactions discarded (transactionCheckMax, fileReservedTime)"`
	Corrupt      uint64 `metric:"transaction_corrupt_total" help:"unreadable half and op messages"`
	// EndsForgotten counts the entries that were dropped above opPendingBytesMax.
	EndsForgotten uint64 `metric:"transaction_ends_forgotten_total" help:"ended transactions whose op message was dropped; they are checked again"`
	Pending       int64  `metric:"transaction_halves_pending" help:"half messages that are open or ended since the last check round"`
}

// New returns a Service that does nothing until Start.
func New(o Options) *Service {
	s := &Service{
		o:             o,
		ledger:        newLedger(o.Accounts),
		checksSent:    map[message.QueueOffset]int64{},
		carryAfterMin: int64(carryDistanceMin),
		wakeOps:       loop.NewSignal(),
		loops:         loop.NewGroup(context.Background()),
	}
	s.Configure(o.Settings)
	if s.o.Recovered == nil {
		s.o.Recovered = func() {}
	}
	o.Store.RetainFrom(s.recordCommits)
	o.Store.RetainBacklogs(s.backlogs)
	return s
}

// Configure applies changed settings. A new interval takes effect after the next round.
func (s *Service) Configure(settings Settings) { s.settings.Store(&settings) }

// Start starts the checker and the op writer.
func (s *Service) Start() {
	s.loops.Go(s.writeOps)
	s.loops.Go(s.check)
}

// Stop stops both goroutines and writes the remaining op messages. End must not be called
// afterwards.
func (s *Service) Stop() error {
	s.loops.Stop()
	return s.flushOps()
}

// Stats may be called by any goroutine.
func (s *Service) Stats() Stats {
	c := &s.stats
	out := Stats{
		Commits:      c.commits.Load(),
		Rollbacks:    c.rollbacks.Load(),
		Unknown:      c.unknown.Load(),
		EndsRejected: c.rejected.Load(),
		Checks:       c.checks.Load(),
		ChecksUnsent: c.noProducer.Load() + c.uncheckable.Load(),
		Discarded:    c.discarded.Load(),
		Corrupt:      c.corrupt.Load(),
	}
	if q := s.o.Store.LookupQueue(halfTopic, 0); q != nil {
		out.Pending = max(0, int64(q.Max()-s.progressOf(halfTopic, q))-c.endedAhead.Load())
	}
	s.pending.mu.Lock()
	defer s.pending.mu.Unlock()
	out.EndsForgotten = s.pending.lost
	return out
}

// check runs a round every interval.
func (s *Service) check(ctx context.Context) {
	if !s.finishRecovery(ctx) {
		return
	}
	pause := s.settings.Load().Interval
	for loop.Sleep(ctx, pause) {
		pause = s.settings.Load().Interval

		if again := s.Round(); again {
			pause = 0 // a limit has ended the round, and the remaining messages are just as due
		}
	}
}

// writeOps writes op messages when the oldest entry is due or a message is full.
func (s *Service) writeOps(ctx context.Context) {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for loop.WaitEither(ctx, s.wakeOps, timer.C) {
		// The timer need not run while nothing waits, because the first entry sends a wake-up.
		bytes, since := s.pending.waiting()
		if bytes == 0 {
			continue
		}

		// Commits share an op message to save appends. Waiting is safe: after a crash,
		// recoverCommits finds them by their messages.
		left := since + s.settings.Load().OpInterval - s.o.Now()
		if bytes <= s.settings.Load().OpBytesMax && left > 0 {
			timer.Reset(time.Duration(left) * time.Millisecond)
			continue
		}

		if err := s.flushOps(); err != nil {
			s.o.Logger.Warn("writing op messages failed; will retry", "err", err)
			timer.Reset(retryPause)
		}
	}
}

// addOp queues the op entries for half messages.
func (s *Service) addOp(offsets ...message.QueueOffset) {
	for _, offset := range offsets {
		if wake := s.pending.add(offset, s.o.Now(), s.settings.Load().OpBytesMax); wake {
			s.wakeOps.Notify()
		}
	}
}

// flushOps appends all unwritten op entries and keeps those that fail. It waits for the disk.
func (s *Service) flushOps() error {
	_, err := s.flushOpsOrRetain()
	return err
}

// flushOpsOrRetain is flushOps, and with an error also returns opBuffer.firstCommit.
func (s *Service) flushOpsOrRetain() (firstCommit message.PhyOffset, _ error) {
	s.opWrite.Lock()
	defer s.opWrite.Unlock()

	// Take firstCommit before the entries. A commit is noted only after its op entry has been
	// added, so in this order every commit that firstCommit covers has its entry among those that
	// are taken.
	firstCommit = s.pending.takeFirstCommit()
	unwritten, err := s.appendOps(s.pending.takeOps())
	if err != nil {
		s.pending.putBack(unwritten, s.o.Now())
		s.pending.noteCommit(firstCommit)
		return firstCommit, errors.Join(errOpNotWritten, err)
	}
	return 0, nil
}

// appendOps writes op entries. With an error it returns those that it has not written.
func (s *Service) appendOps(ops []byte) (unwritten []byte, _ error) {
	if len(ops) == 0 {
		return nil, nil
	}

	// A power cut can keep later pages of the log and lose earlier ones. If it kept an op message
	// without the committed message or the copy that it stands for, the transaction would be
	// neither delivered nor checked.
	if err := s.o.SyncLog(); err != nil {
		return ops, err
	}
	for len(ops) > 0 {
		body, rest := splitOps(ops, s.settings.Load().OpBytesMax)
		if err := s.appendOpMessage(0, body); err != nil {
			return ops, err
		}
		ops = rest
	}
	return nil, nil
}

func (s *Service) appendOpMessage(queue message.QueueID, body []byte) error {
	return s.o.Log.Send(&store.Message{Record: message.Record{Topic: opTopic, QueueID: queue, Body: body, BodyCRC: message.BodyCRC(body),
		Properties: opProperties, BornTimestamp: s.o.Now(), BornHost: s.o.Host}, Settles: true}, false)
}

var errOpNotWritten = errors.New("transaction: the op message, which records a commit or rollback, was not written")
