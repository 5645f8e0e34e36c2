package statelog

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync/atomic"
	"syscall"

	"peregrine/broker/state/statefile"
	"peregrine/internal/account"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/wire"
)

// Table connects one table to the log. Only Apply is required.
type Table struct {
	// Apply makes consecutive entries of one record take effect. end is the log offset after the
	// record. The values are borrowed. It must give the same result on every replica, and when it
	// is repeated. After an error that matches ErrInvalid the record is skipped; after another one
	// it is tried again. For the entries that this broker appends as a master, it must not fail.
	Apply func(entries []Entry, end message.PhyOffset) error

	// ApplyAfterHole, if set, takes the place of Apply when a start replays records that follow a
	// hole. It is for a table whose entries can depend on earlier messages. It requires File.
	ApplyAfterHole func(entries []Entry, first Hole) error

	// File is the table's checkpoint, which has been loaded. Save writes it if it has changed or
	// was touched. Tables may share a file.
	File *statefile.File
	Save func() error

	// Collect is for a table that changes before its record is appended. It passes the current
	// values of what the log lacks to write, in any number of calls. They are not applied again. If
	// write fails, the table must keep them for the next call.
	Collect func(write func([]Entry) error) error
}

// Ignore is the Apply of a table whose records are obsolete, or read by another Machine.
func Ignore([]Entry, message.PhyOffset) error { return nil }

// table is a Table with what the log knows about it. The added fields are guarded by Log.mu.
type table struct {
	Table
	loaded message.PhyOffset // File reflected the records up to here at the start
	first  message.PhyOffset // start of the first record that File may lack, if it lacks last
	last   message.PhyOffset // end of its last record
	weight int64             // Log.weight when File was last known to be current
	holes  []Hole            // after loaded, for ApplyAfterHole; nil once Recover has passed them
}

// apply passes entries of the record r to the table.
func (t *table) apply(entries []Entry, r Record) error {
	if len(t.holes) > 0 && r.Start >= t.holes[0].End {
		return t.ApplyAfterHole(entries, t.holes[0])
	}
	return t.Apply(entries, r.End)
}

// Options are the dependencies of a Log.
type Options struct {
	FS     sysio.FS
	Dir    string // of the state files; it exists
	Logger *slog.Logger
	// Charge, if set, gets the bytes of each appended entry that a tenant pays for.
	Charge func(by account.ID, bytes int)
}

// Log is the state log of one broker. Call Open, Register for each table, Attach and Recover. Then
// call Lead on a master; or Follow on a slave, and Lead if it is promoted. Call Stop at the end.
type Log struct {
	logger   *slog.Logger
	charge   func(account.ID, int) // may be nil
	catalog  Sharer                // may be nil
	journal  Journal
	follower *Follower
	history  history
	tables   [tablesEnd]*table // immutable after Attach
	watched  []watched         // likewise
	lost     []string          // likewise

	leading   atomic.Bool
	paused    atomic.Bool                // see PauseBatches
	rejection atomic.Pointer[wire.Error] // see Reject
	position  atomic.Int64               // records that end at or before it have been applied
	appended  atomic.Int64               // end of the last record that this broker has appended
	// unstamped is set until every file has a stamp that is true of this log. After a crash, any
	// other file would hide the records that were appended in the meantime.
	unstamped atomic.Bool

	wake  loop.Signal // a master has a batch that should not wait
	loops *loop.Group

	mu     loop.Mutex // see the package comment; guards the rest and the tables' fields
	weight int64      // the cost of reading all records that were applied; see replayBytesMax

	syncRequested message.PhyOffset // end of the last record that this broker has appended as Synced
	synced        message.PhyOffset // awaitSynced has succeeded up to here
}

// Open reads the history. It changes nothing on disk.
func Open(o Options) (*Log, error) {
	l := &Log{logger: o.Logger, charge: o.Charge, wake: loop.NewSignal(), loops: loop.NewGroup(context.Background())}
	return l, l.history.load(o)
}

// Register adds a table.
func (l *Log) Register(id TableID, t Table) {
	l.tables[id] = &table{Table: t}
	if t.File != nil {
		t.File.StampFrom(l)
		l.Watch(id.String(), t.File.Intact(), func() bool { return true })
	}
}

// Leads reports whether this broker's changes go into the log, which is so after Lead.
//
// hot: one atomic load.
func (l *Log) Leads() bool { return l.leading.Load() }

// Reject makes Change and Append fail with err before anything is changed, until it is called with
// nil.
func (l *Log) Reject(err *wire.Error) { l.rejection.Store(err) }

// PauseBatches stops or resumes the batches that a master appends by itself. Flush still works.
func (l *Log) PauseBatches(paused bool) { l.paused.Store(paused) }

// ErrNotMaster is the error for a change on a slave.
var ErrNotMaster = wire.NewError(wire.ResponseSlaveNotAvailable,
	"this broker is not the master, and has no master to pass the request to; "+
		`if "peregrine cluster replicas" shows no master, wait for the election or start the master`)

// Plan validates a change against the tables, and returns its entries or the reason against it.
// No other change is made between the call and their application. It must not block.
type Plan func() ([]Entry, *wire.Error)

// Change makes a change, and returns when it is synced and has passed the gate. A change without
// entries waits too, because the earlier change that it repeats may still be unconfirmed.
//
// The record makes the change durable, so the table's file is left to the next Checkpoint. Writing
// the whole file here would make each change cost as much as the table is large.
//
// The error is that of plan, or says whether the change may have taken effect.
func (l *Log) Change(plan Plan) *wire.Error {
	if rejection := l.append(Synced, plan); rejection != nil {
		return rejection
	}
	return l.awaitSynced(message.PhyOffset(l.appended.Load()))
}

// ChangeFor is Change for entries that by pays for.
func (l *Log) ChangeFor(by account.ID, plan Plan) *wire.Error {
	return l.Change(func() ([]Entry, *wire.Error) {
		entries, rejection := plan()
		for i := range entries {
			entries[i].Account = by
		}
		return entries, rejection
	})
}

// Append is Change without the wait. It is for a change that matters only together with a later
// record, such as the topic that a send creates.
func (l *Log) Append(plan Plan) *wire.Error { return l.append(Awaited, plan) }

func (l *Log) append(urgency Urgency, plan Plan) *wire.Error {
	if rejection := l.admit(); rejection != nil {
		return rejection
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	entries, rejection := plan()
	if rejection != nil {
		return rejection
	}
	return unsaved(l.write(entries, urgency, l.apply))
}

// Flush appends what some tables have changed ahead of the log, and returns when all their records
// have passed the gate. It is cheap if there is nothing to do.
func (l *Log) Flush(ids ...TableID) *wire.Error {
	if !l.Leads() {
		return ErrNotMaster
	}
	end, err := l.collect(ids, Awaited)
	if err != nil {
		return unsaved(err)
	}
	return unconfirmed(l.journal.Await(end))
}

// FlushSynced is Flush for one table, and also waits for a sync, whatever the flush mode.
func (l *Log) FlushSynced(id TableID) *wire.Error {
	if !l.Leads() {
		return ErrNotMaster
	}
	end, err := l.collect([]TableID{id}, Synced)
	if err != nil {
		return unsaved(err)
	}
	return l.awaitSynced(end)
}

// awaitSynced returns when this broker and the slaves that the gate waits for have synced the log
// before end.
func (l *Log) awaitSynced(end message.PhyOffset) *wire.Error {
	end, err := l.requestSync(end)
	if err == nil {
		err = l.journal.Await(end)
	}
	if err == nil {
		err = l.journal.Sync(end)
	}
	if err != nil {
		return unconfirmed(err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.synced = max(l.synced, end)
	return nil
}

// requestSync returns the offset that a slave must report to have synced the log before end.
func (l *Log) requestSync(end message.PhyOffset) (message.PhyOffset, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if end <= l.synced {
		// The log is already synced up to end. Returning syncRequested would make the caller, such
		// as the renewal of a lock, wait for another client's later change.
		return end, nil
	}
	if end <= l.syncRequested {
		return l.syncRequested, nil
	}
	// The caller's change is in a record that was not marked as Synced: it went out with a periodic
	// batch, or the caller repeats an earlier Append. Slaves report such records without syncing
	// them, so append an empty record that asks for a sync.
	body, _ := encode(nil, 0)
	r, err := l.appendRecord(body, Synced)
	if err != nil {
		return 0, err
	}
	l.pass(r, nil)
	return r.End, nil
}

// FlushLocal is FlushSynced without the wait for the gate. It succeeds on a disk that has no room
// for the records, since consumers must be able to drain that. The table then keeps its batch.
func (l *Log) FlushLocal(id TableID) *wire.Error {
	if !l.Leads() {
		return ErrNotMaster
	}
	end, err := l.collect([]TableID{id}, Awaited)
	if errors.Is(err, store.ErrDiskFull) || errors.Is(err, syscall.ENOSPC) {
		return nil
	}
	if err != nil {
		return unsaved(err)
	}
	return unconfirmed(l.journal.Sync(end))
}

// FlushAll is Flush for all tables, as a master needs it before it hands over.
func (l *Log) FlushAll() *wire.Error { return l.Flush(collected...) }

// FlushSoon makes a master append the next batch without waiting for its time.
//
// hot: 0 allocs; does not block.
func (l *Log) FlushSoon() { l.wake.Notify() }

// collected are the tables that may have Collect. A group comes before its offsets.
var collected = []TableID{Groups, Offsets, Locks, Delays, Usage, LiteSubscriptions}

func (l *Log) admit() *wire.Error {
	if !l.Leads() {
		return ErrNotMaster
	}
	if rejection := l.rejection.Load(); rejection != nil {
		return rejection
	}
	return unsaved(l.stamp())
}

// collect appends the batches of some tables, and returns the end of their last record.
func (l *Log) collect(ids []TableID, urgency Urgency) (end message.PhyOffset, err error) {
	if err := l.stamp(); err != nil {
		return 0, err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	pass := func(r Record, entries []Entry) error {
		l.pass(r, entries)
		return nil
	}
	write := func(entries []Entry) error { return l.write(entries, urgency, pass) }
	for _, id := range ids {
		t := l.tables[id]
		if t == nil || t.Collect == nil {
			continue
		}
		if err := t.Collect(write); err != nil {
			return 0, err
		}
		end = max(end, t.last)
	}
	return end, nil
}

// write appends entries in as few records as possible, and passes each of those to apply. After an
// error, a prefix of the entries is in effect. The caller holds mu.
func (l *Log) write(entries []Entry, urgency Urgency, apply func(Record, []Entry) error) error {
	for len(entries) > 0 {
		body, n := encode(entries[:min(len(entries), entriesMax)], min(recordBytesMax, l.journal.BodyBytesMax()))
		r, err := l.appendRecord(body, urgency)
		if err != nil {
			return err
		}
		l.chargeEntries(r, entries[:n])
		if err := apply(r, entries[:n]); err != nil {
			return err
		}
		entries = entries[n:]
	}
	return nil
}

// chargeEntries charges the entries of a record, each with an equal part of the rest of it.
func (l *Log) chargeEntries(r Record, entries []Entry) {
	if l.charge == nil {
		return
	}
	rest := int(r.End - r.Start)
	for _, e := range entries {
		rest -= len(e.Key) + len(e.Value)
	}
	for _, e := range entries {
		if e.Account.IsTenant() {
			l.charge(e.Account, len(e.Key)+len(e.Value)+rest/len(entries))
		}
	}
}

// appendRecord requires mu.
func (l *Log) appendRecord(body []byte, urgency Urgency) (Record, error) {
	r, err := l.journal.Append(body, urgency)
	if err != nil {
		return r, err
	}
	// Store this before the tables show the change. Otherwise a concurrent save could write the
	// change to a file without waiting for this record in Durable.
	l.appended.Store(int64(r.End))
	if urgency == Synced {
		l.syncRequested = r.End
	}
	return r, nil
}

// apply makes a record take effect. It leaves out the tables whose files already reflected the
// record at the start. The caller holds mu.
func (l *Log) apply(r Record, entries []Entry) error {
	var invalid error
	for rest := entries; len(rest) > 0; {
		id := rest[0].Table
		n := slices.IndexFunc(rest, func(e Entry) bool { return e.Table != id })
		if n < 0 {
			n = len(rest)
		}
		var err error
		switch t := l.table(id); {
		case t == nil:
			l.history.skip(id)
		case r.End > t.loaded:
			err = t.apply(rest[:n], r)
		}
		if errors.Is(err, ErrInvalid) {
			l.discard(r.Start, err)
			invalid = err
		} else if err != nil {
			return err
		}
		rest = rest[n:]
	}
	l.pass(r, entries)
	if l.Leads() {
		return invalid // the request that has made the record must not succeed
	}
	return nil
}

// pass moves past a record that the tables reflect. The caller holds mu.
func (l *Log) pass(r Record, entries []Entry) {
	for _, e := range entries {
		t := l.table(e.Table)
		if t == nil {
			continue
		}
		if t.File != nil && t.last <= t.File.Position() {
			t.first = r.Start
		}
		t.last = r.End
	}
	l.weight += int64(r.End-r.Start) + recordCost
	l.position.Store(int64(r.End))
}

// discard gives up on a record. The broker goes on, since its messages are not affected.
func (l *Log) discard(at message.PhyOffset, cause error) {
	level := slog.LevelError
	if !l.Leads() && l.History() == "" {
		// This is expected on a replica that has no history yet. For example, it cannot open sealed
		// passwords until it has its snapshot.
		level = slog.LevelInfo
	}
	l.logger.Log(context.Background(), level, "skipping a state record", "offset", int64(at), "err", cause,
		"hint", "a slave fetches a snapshot; on a master, check the recent administrative changes")
	l.LoseHistory("a state record could not be applied")
}

func (l *Log) table(id TableID) *table {
	if id >= tablesEnd {
		return nil
	}
	return l.tables[id]
}

func unsaved(err error) *wire.Error {
	if err == nil {
		return nil
	}
	return wire.NewError(wire.ResponseSystemError, "the change cannot be saved: "+err.Error())
}

func unconfirmed(err error) *wire.Error {
	if err == nil {
		return nil
	}
	return wire.NewError(wire.ResponseSystemError,
		"the change is not confirmed, and a crash or a failover may undo it: "+err.Error()+"; repeat it")
}
