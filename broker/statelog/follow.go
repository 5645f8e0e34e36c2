package statelog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"peregrine/broker/statefile"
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
		// The table was empty up to the positions of the others. Losing the history for its file
		// would make an upgraded slave fetch one snapshot after another from an older master.
		// Release 0.1.0 has the locks only in controller mode.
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
		// Any other file can be older than a hole that an earlier start has dealt with.
		if origin == statefile.Logged && t.ApplyAfterHole != nil {
			t.holes = j.Holes(t.loaded)
		}
		from = min(from, t.loaded)
	}
	l.position.Store(int64(from))
	j.RetainFrom(l.firstUnsaved, l.Checkpoint)
}

// Recover applies the records that the files lack. Dispatch must have caught up with the confirmed
// part of the log.
func (l *Log) Recover() error {
	if err := l.CatchUp(); err != nil {
		return fmt.Errorf("replaying the state log: %w", err)
	}
	l.passHoles()

	// The usual cause of a failure is a full disk. Changes are refused until this has succeeded.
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
func (l *Log) Follow() {
	l.loops.Go(func(ctx context.Context) {
		retry := loop.Backoff{Min: retryMin, Max: retryMax}
		for !l.Leads() {
			if err := l.CatchUp(); err != nil {
				l.logger.Warn("applying a state record failed; will retry", "err", err)
				if !retry.Sleep(ctx) {
					return
				}
				continue
			}
			retry.Reset()
			select {
			case <-l.wake:
			case <-ctx.Done():
				return
			}
		}
		l.wake.Notify() // the last one was meant for flushLoop
	})
}

// Arrived signals that the topic has new units. It does not block.
func (l *Log) Arrived() {
	if !l.Leads() {
		l.wake.Notify()
	}
}

// Lead applies the rest of the log, which must be dispatched, and then accepts changes.
func (l *Log) Lead() error {
	if err := l.CatchUp(); err != nil {
		return err
	}
	l.BeginHistory()
	l.mu.Lock() // so that the goroutine of Follow cannot read a record that this broker appends
	l.leading.Store(true)
	l.mu.Unlock()
	l.wake.Notify()
	return nil
}

// Start begins to append the batches of a master.
func (l *Log) Start() { l.loops.Go(l.flushLoop) }

// Stop ends the background work. A master then appends its last batch, without waiting for the
// gate.
func (l *Log) Stop() {
	l.loops.Stop()
	if l.Leads() {
		l.flushBatches()
	}
}

func (l *Log) flushLoop(ctx context.Context) {
	tick := time.NewTicker(flushInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-l.wake:
		case <-ctx.Done():
			return
		}
		if !l.paused.Load() {
			l.flushBatches()
		}
		loop.Sleep(ctx, flushGap)
	}
}

func (l *Log) flushBatches() {
	// A full disk and a demotion are reported elsewhere. The tables keep their batches, and their
	// files are still saved.
	_, err := l.collect(collected, Periodic)
	if err != nil && !errors.Is(err, store.ErrDiskFull) && !errors.Is(err, store.ErrRole) {
		l.logger.Warn("appending to the state log failed; will retry", "err", err)
	}
}

// CatchUp applies the dispatched records after the position. On a master it does nothing.
func (l *Log) CatchUp() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.Leads() {
		return nil
	}
	for r, err := range l.journal.Records(l.Position()) {
		var entries []Entry
		if err == nil {
			entries, err = decode(r.Body)
		}
		if errors.Is(err, ErrInvalid) {
			l.discard(r.Start, err)
		} else if err != nil {
			return err
		}
		if err := l.apply(r, entries); err != nil {
			return err
		}
	}
	return nil
}

// FirstValue returns the value of a table's oldest entry in the log and the end of its record, or
// nil. It is for a table without a File whose own checkpoint is lost.
func (l *Log) FirstValue(id TableID) (value []byte, end message.PhyOffset, _ error) {
	for r, err := range l.journal.Records(0) {
		if errors.Is(err, ErrInvalid) {
			continue
		} else if err != nil {
			return nil, 0, err
		}
		entries, _ := decode(r.Body) // an invalid record has none
		if i := slices.IndexFunc(entries, func(e Entry) bool { return e.Table == id }); i >= 0 {
			return slices.Clone(entries[i].Value), r.End, nil
		}
	}
	return nil, 0, nil
}

// Position implements statefile.Log.
func (l *Log) Position() message.PhyOffset { return message.PhyOffset(l.position.Load()) }
