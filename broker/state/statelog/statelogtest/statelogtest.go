// Package statelogtest gives the tests of a table a state log without a store.
package statelogtest

import (
	"bytes"
	"iter"
	"log/slog"
	"slices"
	"sync"
	"testing"

	"peregrine/broker/state/statelog"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
)

// Journal is a statelog.Journal in memory. Its records are confirmed and synced at once, unless a
// test says otherwise. The zero value is empty.
type Journal struct {
	mu          sync.Mutex
	records     []statelog.Record
	holes       []statelog.Hole
	synced      int // see SyncedOnSlaves
	appendErr   error
	confirmErr  error
	firstNeeded func() message.PhyOffset
}

// Master returns a Log that accepts changes, for tables that are opened afterwards.
func Master(t testing.TB, j *Journal) *statelog.Log {
	t.Helper()
	l := Slave(t, j)
	if err := l.Lead(); err != nil {
		t.Fatal(err)
	}
	return l
}

// Slave returns a Log whose Recover applies the records of j that it has not applied yet.
func Slave(t testing.TB, j *Journal) *statelog.Log {
	t.Helper()
	disk := faultfs.New()
	if err := disk.MkdirAll("/config", sysio.DirMode); err != nil {
		t.Fatal(err)
	}
	l, err := statelog.Open(statelog.Options{FS: disk, Dir: "/config", Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	l.Attach(j)
	return l
}

// New is Master with a new Journal.
func New(t testing.TB) *statelog.Log { return Master(t, new(Journal)) }

// Fail sets the errors of appends, and of waits for replicas.
func (j *Journal) Fail(appends, confirmations error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.appendErr = appends
	j.confirmErr = confirmations
}

// All returns the records.
func (j *Journal) All() []statelog.Record {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Clone(j.records)
}

// SyncedOnSlaves returns the number of records that a slave under ASYNC_FLUSH would have synced.
func (j *Journal) SyncedOnSlaves() int {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.synced
}

// Truncate keeps the first n records.
func (j *Journal) Truncate(n int) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.records = j.records[:n]
}

// Tear appends a hole, as a power cut leaves one in the place of some messages.
func (j *Journal) Tear() {
	start := j.End()
	j.mu.Lock()
	defer j.mu.Unlock()
	j.holes = append(j.holes, statelog.Hole{Start: start, End: start + 100, Unsynced: true})
}

// Holes implements statelog.Journal.
func (j *Journal) Holes(from message.PhyOffset) []statelog.Hole {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(j.holes), func(h statelog.Hole) bool { return h.Start < from })
}

// FirstNeeded calls the function that was passed to RetainFrom last.
func (j *Journal) FirstNeeded() message.PhyOffset { return j.firstNeeded() }

// Append implements statelog.Journal.
func (j *Journal) Append(body []byte, urgency statelog.Urgency) (statelog.Record, error) {
	start := j.End() // a Log appends one record at a time
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.appendErr != nil {
		return statelog.Record{}, j.appendErr
	}
	r := statelog.Record{Start: start, End: start + message.PhyOffset(len(body)), Body: bytes.Clone(body)}
	j.records = append(j.records, r)
	if urgency == statelog.Synced {
		j.synced = len(j.records)
	}
	return r, nil
}

// BodyBytesMax implements statelog.Journal.
func (j *Journal) BodyBytesMax() int { return 1 << 20 }

// Records implements statelog.Journal.
func (j *Journal) Records(_ string, from, _ message.PhyOffset) iter.Seq2[*statelog.Record, error] {
	return func(yield func(*statelog.Record, error) bool) {
		for _, r := range j.All() {
			if r.Start >= from && !yield(&r, nil) {
				return
			}
		}
	}
}

// End implements statelog.Journal.
func (j *Journal) End() (end message.PhyOffset) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if len(j.records) > 0 {
		end = j.records[len(j.records)-1].End
	}
	if len(j.holes) > 0 {
		end = max(end, j.holes[len(j.holes)-1].End)
	}
	return end
}

// Applied implements statelog.Journal.
func (j *Journal) Applied() (message.PhyOffset, error) { return j.End(), nil }

// Confirmed implements statelog.Journal.
func (j *Journal) Confirmed() message.PhyOffset { return j.End() }

// Await implements statelog.Journal.
func (j *Journal) Await(end message.PhyOffset) error { return j.Final(end) }

// Sync implements statelog.Journal.
func (j *Journal) Sync(message.PhyOffset) error { return nil }

// Final implements statelog.Journal.
func (j *Journal) Final(end message.PhyOffset) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if end == 0 {
		return nil
	}
	return j.confirmErr
}

// Abort implements statelog.Journal.
func (j *Journal) Abort(err error) { panic(err) }

// RetainFrom implements statelog.Journal.
func (j *Journal) RetainFrom(first func() message.PhyOffset, _ func()) { j.firstNeeded = first }
