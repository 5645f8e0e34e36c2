package statelog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"peregrine/broker/state/statefile"
	"peregrine/internal/dataformat"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
)

// Attach gives the Log its records, and decides from where they are replayed. Nothing may have been
// appended since the store was opened. It changes nothing on disk.
func (l *Log) Attach(j Journal) {
	l.journal = j
	end := j.End()
	from := end
	for id, t := range l.tables {
		if t == nil || t.File == nil {
			continue
		}
		origin := t.File.Origin()
		t.loaded = t.File.Position()
		// The file of a table that an older release did not have is missing after an upgrade, and
		// that is no loss: the table was empty up to the positions of the other files. If it cost
		// the history, an upgraded slave would fetch one snapshot after another from an older
		// master. The locks count as such a table, since release 0.1.0 has them only in controller
		// mode.
		isRecent := TableID(id) >= Quotas || TableID(id) == Locks
		if origin == statefile.Missing && l.history.predates(TableID(id)) && isRecent {
			t.File.Touch()
			l.unstamped.Store(true)
			continue
		}
		if origin != statefile.Logged || t.loaded > end || l.history.hasSkipped(TableID(id)) {
			l.LoseHistory(t.File.Path() + " was not saved from this log")
		}

		// A position past the end is that of a log that was truncated. New records will get those
		// offsets, and must not count as applied.
		if origin == statefile.Foreign || t.loaded > end {
			t.loaded = end
			t.File.Touch()
			l.unstamped.Store(true)
		}
		// Look for holes in the log only after a file that is exactly as it was saved. Any other
		// file, such as a backup, can be older than a hole that an earlier start has already dealt
		// with.
		if origin == statefile.Logged && t.ApplyAfterHole != nil {
			t.holes = slices.DeleteFunc(j.Holes(t.loaded), func(h Hole) bool { return h.End > j.Confirmed() })
		}
		from = min(from, t.loaded)
	}
	l.position.Store(int64(from))

	// The Follower is used only for reading, so it gets no Capture. Each table has its own file,
	// which Checkpoint saves.
	l.follower = NewFollower(FollowerOptions{Name: "the tables", Machine: (*tableSet)(l), Journal: j, Logger: l.logger, Topic: Topic})
	// The error of Checkpoint is ignored here, since the periodic checkpoint reports a failure.
	j.RetainFrom(l.firstUnsaved, func() { _ = l.Checkpoint() })
}

// Recover applies the records that the files lack. Dispatch must have caught up with the confirmed
// part of the log.
func (l *Log) Recover() error {
	if err := l.CatchUp(); err != nil {
		return fmt.Errorf("replaying the state log: %w", err)
	}
	l.passHoles()

	// A failure does not stop the start, since the usual cause is a full disk. Changes are refused
	// until stamp has succeeded.
	if err := l.stamp(); err != nil {
		l.logger.Error("saving state files failed", "err", err)
	}
	return nil
}

// passHoles makes the files move past the holes before a new record is appended. The next start
// would otherwise mistake that record for one that may depend on what was lost.
func (l *Log) passHoles() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, t := range l.tables {
		if t == nil || len(t.holes) == 0 {
			continue
		}
		l.position.Store(int64(max(l.Position(), t.holes[len(t.holes)-1].End)))
		t.holes = nil
		t.File.Touch()
		l.unstamped.Store(true)
	}
}

// Follow applies records as they are dispatched, until Lead or Stop.
func (l *Log) Follow() { l.follower.Follow() }

// Arrived signals that the topic has new units. It does not block.
func (l *Log) Arrived() { l.follower.Arrived() }

// Lead applies the rest of the log, which must be dispatched, and then accepts changes.
func (l *Log) Lead() error {
	if err := l.follower.Lead(); err != nil {
		return err
	}
	l.BeginHistory()
	l.leading.Store(true)
	l.FlushSoon()
	return nil
}

// Start begins to append the batches of a master.
func (l *Log) Start() { l.loops.Go(l.flushLoop) }

// Stop ends the background work. A master then appends its last batch, without waiting for the
// gate.
func (l *Log) Stop() {
	l.follower.Stop()
	l.loops.Stop()
	if l.Leads() {
		l.flushBatches()
	}
}

func (l *Log) flushLoop(ctx context.Context) {
	tick := time.NewTicker(flushInterval)
	defer tick.Stop()
	for loop.WaitEither(ctx, l.wake, tick.C) {
		if !l.paused.Load() {
			l.flushBatches()
		}
		loop.Sleep(ctx, flushGap)
	}
}

func (l *Log) flushBatches() {
	// Do not log a full disk or a demotion, which are reported elsewhere. Nothing is lost: the
	// tables keep their batches, and their files are still saved.
	_, err := l.collect(collected, Periodic)
	if err != nil && !errors.Is(err, store.ErrDiskFull) && !errors.Is(err, store.ErrRole) {
		l.logger.Warn("appending to the state log failed; will retry", "err", err)
	}
}

// CatchUp applies the dispatched records after the position. On a master it does nothing.
func (l *Log) CatchUp() error { return l.follower.CatchUp() }

func (l *Log) catchUpTo(end message.PhyOffset) error {
	if l.follower.Position() >= end {
		return nil
	}
	return l.CatchUp()
}

// tableSet is the tables as a Machine.
type tableSet Log

func (t *tableSet) Resume(context.Context, message.PhyOffset, message.PhyOffset) message.PhyOffset {
	return (*Log)(t).Position()
}

func (t *tableSet) Apply(_ context.Context, r *Record) error {
	l := (*Log)(t)
	l.mu.Lock()
	defer l.mu.Unlock()
	if r.Invalid == nil && len(r.Body) > 0 && r.Body[0] != recordVersion {
		return dataformat.Unknown(fmt.Sprint("the state record at log offset ", r.Start), int(r.Body[0]), recordVersion)
	}
	entries, err := r.entries()
	if err != nil {
		l.discard(r.Start, err)
	}
	if i := slices.IndexFunc(entries, func(e Entry) bool { return e.Table >= tablesEnd }); i >= 0 {
		return fmt.Errorf("the state record at log offset %d changes the unknown table %d: %w",
			r.Start, entries[i].Table, dataformat.ErrNewer)
	}
	return l.apply(*r, entries)
}

// entries decodes a record of Topic. The error matches ErrInvalid.
func (r *Record) entries() ([]Entry, error) {
	if r.Invalid != nil {
		return nil, r.Invalid
	}
	return Decode(r.Body)
}

// Value returns the value of a table's first entry in a record of Topic, or nil. It aliases r.
func (r *Record) Value(id TableID) []byte {
	entries, _ := r.entries() // an invalid record has none
	if i := slices.IndexFunc(entries, func(e Entry) bool { return e.Table == id }); i >= 0 {
		return entries[i].Value
	}
	return nil
}

// FirstValue returns the value of a table's oldest entry in the log, or
// nil. It is for a table without a File whose own checkpoint is lost.
func (l *Log) FirstValue(id TableID) ([]byte, error) {
	for r, err := range l.journal.Records(Topic, 0, Nothing) {
		if err != nil {
			return nil, err
		}
		if value := r.Value(id); value != nil {
			return slices.Clone(value), nil
		}
	}
	return nil, nil
}

// Position implements statefile.Log.
func (l *Log) Position() message.PhyOffset { return message.PhyOffset(l.position.Load()) }
