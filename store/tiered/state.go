package tiered

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/nested"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Names in the store directory.
const (
	dirName   = format.TierDirName
	stateName = "state"
	sizesName = datadir.SizesName
)

// state is what a store knows of its tier, and saves in a local file. Everything but the first
// group of fields can be rebuilt from the tier's commits (rounds).
type state struct {
	Version int
	Writer  string // see epoch
	// Location is where the tier was when it was last verified to be this store's.
	Location string
	// Follower is set from when the store is a slave's until it has claimed the tier as a master.
	// Only such a store may take the tier over from another writer.
	Follower bool
	// Joined is set from when a replica begins its copy past offset 0 until the queues that have no
	// record in that copy have their next offsets. If the master has no snapshots, only the
	// tier knows those. It is also set for a broker that may have lost its queues with its
	// manifest.
	Joined bool `json:",omitempty"`
	// Restored is set until EndRestore.
	Restored bool
	// Steps are the places in the log at which the clock was set back, as of the last snapshot.
	// Without them, reserve.time would take the messages after such a place for as old as they
	// look, and hide the younger messages before them.
	Steps format.ClockSteps `json:",omitempty"`

	// Rebuilding is set while the manifest, the local list of the tier's blocks, is being rebuilt,
	// until it has all uploads (rounds) that existed at that time.
	Rebuilding bool
	// Round is the last upload that the manifest has, without its list of blocks.
	Round round
	// Adopted names the last snapshot whose expired messages and deleted queues have been dropped
	// from the manifest too; see Service.adopt.
	Adopted name
	// The manifest has the entries from Floor to before Entries.
	Floor, Entries int64
	Indexes        chain
	Queues         map[string]map[message.QueueID]*queueState
	// Unpadded are the queues whose next offset is known only from the tier, and has yet to be set
	// in this store; see Service.pad.
	Unpadded []queueRow `json:",omitempty"`
}

// queueState is the part of a queue that is in the tier.
type queueState struct {
	chain
	Born, Newest int64 // see run
	First, End   message.QueueOffset
	// These describe the queue's first unexpired block, which begins at First. Keep is its number
	// in the manifest, or 0 if all blocks have expired. Expired is the size of the blocks before
	// it, and Until the highest store time up to its end.
	Keep, Expired int64
	Until         message.Millis
	// Spans are the ranges of the log whose objects hold the unexpired blocks.
	Spans []span `json:",omitempty"`
}

// span is a range of the log whose blocks were uploaded with one retention time.
type span struct{ Hours, From, To int64 }

func (st *state) valid() bool {
	for _, queues := range st.Queues {
		if slices.Contains(slices.Collect(maps.Values(queues)), nil) {
			return false
		}
	}
	return st.Version == formatVersion && st.Writer != "" && st.Entries >= 1 && st.Queues != nil
}

func newState(writer string) *state {
	return &state{Version: formatVersion, Writer: writer, Entries: 1, Queues: map[string]map[message.QueueID]*queueState{}}
}

func statePath(root string) string { return filepath.Join(root, dirName, stateName) }

// readState returns nil if the store is not bound to a tier.
func readState(fsys sysio.FS, root string) (*state, error) {
	data, err := sysio.ReadFile(fsys, statePath(root))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	st := new(state)
	if err != nil {
		return nil, err
	} else if err := decodeDocument(data, st); err != nil {
		return nil, fmt.Errorf("%s: %w", statePath(root), err)
	}
	return st, nil
}

func writeState(fsys sysio.FS, root string, data []byte) error {
	dir := filepath.Join(root, dirName)

	// The names of new manifest files must be durable before the state that counts their entries.
	if err := errors.Join(base.MakeDir(fsys, dir), fsys.SyncDir(dir)); err != nil {
		return err
	}
	return sysio.AtomicWriteFile(fsys, statePath(root), data, false)
}

// save writes the local state file if the state has changed. Retention may then delete the log as
// far as the saved state shows it to be uploaded.
func (s *Service) save() error {
	// The lock is taken before the state is encoded, so that an older state never overwrites a
	// newer one.
	s.saved.mu.Lock()
	defer s.saved.mu.Unlock()
	s.mu.Lock()
	if !s.dirty {
		s.mu.Unlock()
		return nil
	}
	data := encodeDocument(s.st)
	end := s.st.Round.To
	s.dirty = false
	s.mu.Unlock()

	if err := writeState(s.FS, s.root, data); err != nil {
		// This empty change sets dirty again, so that the next call retries the save.
		s.change(func() {})
		return err
	}

	// Retention may pass a round only now. If a crash lost the round from the manifest after its
	// log file had gone, consumers would skip its messages.
	s.saved.at.Store(time.Now().UnixNano())
	s.saved.uploaded.Store(end)
	return nil
}

// saveSoon is save, at most once per saveInterval.
func (s *Service) saveSoon() error {
	if time.Since(time.Unix(0, s.saved.at.Load())).Abs() < saveInterval {
		return nil
	}
	return s.save()
}

// change modifies the state.
func (s *Service) change(do func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	do()
	s.dirty = true
}

// eachQueue iterates over the queues in the tier. The caller holds mu.
func (st *state) eachQueue(yield func(queueKey, *queueState) bool) {
	for topic, queues := range st.Queues {
		for id, qs := range queues {
			if !yield(queueKey{topic, id}, qs) {
				return
			}
		}
	}
}

type queueKey struct {
	topic string
	id    message.QueueID
}

// setQueue replaces the state of a queue, which may be nil. The caller holds mu. A queueState is
// never modified, so readers use it without a lock.
func (s *Service) setQueue(k queueKey, qs *queueState) {
	if qs != nil {
		nested.Set(s.st.Queues, k.topic, k.id, qs)
	} else {
		nested.Delete(s.st.Queues, k.topic, k.id)
	}
	s.dirty = true
	if q := s.Store.LookupQueue([]byte(k.topic), k.id); q != nil {
		s.attach(q)
	}
}

// attach lets the consumers of q read from the tier what the manifest now lists for that queue. The
// caller holds mu.
func (s *Service) attach(q *store.Queue) {
	if s.bucket == nil {
		// The tier is switched off, so consumers cannot read from it. See SwitchedOff.
		return
	}
	t, _ := q.Tier().(*queueTier)
	qs := s.st.Queues[q.Topic()][q.ID()]
	if t != nil {
		t.state.Store(qs)
		return
	}

	// The state is set before readers can find t, or they would see an empty tier.
	t = &queueTier{s: s, q: q}
	t.state.Store(qs)
	q.SetTier(t)
}

// apply adds the blocks of a committed upload (round) to the manifest, so that consumers can read
// them.
func (s *Service) apply(r *round) error {
	// The new heads are computed on copies. Readers get them only when the entries are on disk, and
	// after a failure the same round can be applied again.
	s.mu.Lock()
	first := s.st.Entries
	indexes := s.st.Indexes
	changed := map[queueKey]*queueState{}
	number := first
	var entries []byte
	for i := range r.Runs {
		run := &r.Runs[i]

		// A block that only a restore needs is in no chain. It still takes an entry, because an
		// index refers to blocks by their place in the round.
		c := new(chain)
		switch k := (queueKey{run.Topic, run.Queue}); run.Kind {
		case runIndex:
			c = &indexes
		case runQueue:
			changed[k] = extended(s.st.Queues[k.topic][k.id], r, run, number)
			c = &changed[k].chain
		}
		for _, b := range run.Blocks {
			e := entry{block: b, object: r.object(run, &b), base: first, number: number}
			c.push(&e)
			entries = e.appendTo(entries)
			number++
		}
	}
	s.mu.Unlock()

	if err := s.manifest.write(first, entries); err != nil {
		return err
	}
	s.change(func() {
		for k, qs := range changed {
			// The topic may have been deleted since the round was built, even during the write
			// above.
			if !s.Store.TopicDeletedAfter(k.topic, message.PhyOffset(qs.Newest)) {
				s.setQueue(k, qs)
			}
		}

		s.dropDeleted(r.Deleted)
		s.st.Round = *r
		s.st.Entries = number
		s.st.Indexes = indexes
		s.st.Round.Runs = nil
		s.st.Round.Deleted = nil
	})
	return nil
}

// extended returns a copy of a queue's state old, which may be nil, that also covers the newly
// uploaded blocks in run. number is the manifest number of the first of them. The caller must still
// link their entries with chain.push.
func extended(old *queueState, r *round, run *run, number int64) *queueState {
	qs := &queueState{Born: run.Born}

	// With another Born, the queue was deleted and created again, and begins a new chain.
	if old != nil && old.Born == run.Born {
		*qs = *old
	}
	if qs.Keep == 0 {
		// The queue is new or all its blocks have expired, so this run has its first message.
		qs.First = run.Blocks[0].First
		qs.Keep = number
		qs.Expired = qs.Bytes
		qs.Until = max(qs.Latest, run.Blocks[0].Newest)
	}
	qs.Newest = run.Newest
	qs.End = run.Blocks[len(run.Blocks)-1].End

	// Readers may be using the old state, so the spans are changed in a copy.
	qs.Spans = slices.Clone(qs.Spans)
	if n := len(qs.Spans); n > 0 && qs.Spans[n-1].Hours == run.Hours {
		qs.Spans[n-1].To = r.To
	} else {
		qs.Spans = append(qs.Spans, span{run.Hours, r.From, r.To})
	}
	return qs
}

// dropDeleted forgets the queues that have no record after their topic's tombstone. The caller
// holds mu.
func (s *Service) dropDeleted(tombstones map[string]message.PhyOffset) {
	for topic, at := range tombstones {
		for id, qs := range s.st.Queues[topic] {
			if qs.Newest < int64(at) {
				s.setQueue(queueKey{topic, id}, nil)
			}
		}
	}
}

// remove forgets queues that are being deleted. Garbage collection then finds their objects unused.
func (s *Service) remove(queues []*store.Queue) error {
	s.mu.Lock()
	found := false
	for _, q := range queues {
		s.st.Unpadded = slices.DeleteFunc(s.st.Unpadded, func(row queueRow) bool { return row.Topic == q.Topic() && row.Queue == q.ID() })
		if s.st.Queues[q.Topic()][q.ID()] != nil {
			s.setQueue(queueKey{q.Topic(), q.ID()}, nil)
			found = true
		}
	}
	s.mu.Unlock()
	if !found {
		return nil
	}

	// Save at once and not with saveSoon. Otherwise a crash could bring the blocks back, and a new
	// topic of the same name would inherit them.
	return s.save()
}

func (s *Service) reader(floor int64) *manifestReader {
	return &manifestReader{manifest: s.manifest, floor: floor}
}

func (s *Service) queues() map[queueKey]*queueState {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Collect(s.st.eachQueue)
}

// forget empties the manifest, the local list of the tier's blocks, so that the background
// goroutine rebuilds it from the tier. Until then, reads below the log fail.
func (s *Service) forget() error {
	s.change(func() {
		// Set the flag before the queues are removed. Readers take no lock, and would otherwise see
		// an empty tier and take its messages for expired.
		s.unsure.Store(true)
		for k := range s.st.eachQueue {
			s.setQueue(k, nil)
		}

		// Keep the fields that cannot be rebuilt from the rounds.
		st := newState(s.st.Writer)
		st.Location = s.st.Location
		st.Follower = s.st.Follower
		st.Joined = s.st.Joined
		st.Restored = s.st.Restored
		st.Rebuilding = true

		// The new entries continue the old numbering. Entry numbers are the keys of the cache,
		// which may still hold blocks under the old numbers.
		st.Floor = s.st.Entries
		st.Entries = s.st.Entries
		s.st = st
	})
	s.refresh()
	return s.save()
}

// refresh updates s.unsure, which says that the tier may have messages that have left the log and
// that the local manifest does not list yet.
func (s *Service) refresh() {
	s.mu.Lock()
	// A slave's log can begin after the last round that it has seen.
	unsure := s.st.Rebuilding || (s.st.Follower && s.st.Round.To < int64(s.Store.MinPhy()))
	s.unsure.Store(unsure)
	s.mu.Unlock()
	if !unsure {
		return
	}

	// While the manifest is incomplete, any queue may have older messages in the tier. So each
	// queue needs a queueTier, which fails a read below the log. Otherwise its consumers would be
	// moved to the start of the log. The queues are listed without mu, because Served takes the
	// lock of the topic table.
	var queues []*store.Queue
	for q := range s.Store.Queues {
		if q.Tier() != nil {
			continue
		}
		if s.servedQueue(q.Topic(), q.ID()) == q || (s.Compacted != nil && s.Compacted(q.Topic())) {
			queues = append(queues, q)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, q := range queues {
		s.attach(q)
	}
}

// pad sets the next offset of each queue that has no record in this store's log, so that it
// continues after its earlier messages and does not use their offsets again.
func (s *Service) pad() error {
	s.mu.Lock()
	rows := slices.Clone(s.st.Unpadded)
	for k, qs := range s.st.eachQueue {
		if q := s.Store.LookupQueue([]byte(k.topic), k.id); qs.Newest < int64(s.Store.MinPhy()) && (q == nil || q.Next() < qs.End) {
			rows = slices.Insert(rows, 0, queueRow{Topic: k.topic, Queue: k.id, Next: qs.End})
		}
	}
	s.mu.Unlock()
	if len(rows) == 0 {
		return nil
	}

	// A queue can have two rows, one from a restore's snapshot and one from the rounds. Take the
	// higher offset, so that no offset is used twice.
	next := map[queueKey]message.QueueOffset{}
	for _, row := range rows {
		next[queueKey{row.Topic, row.Queue}] = max(next[queueKey{row.Topic, row.Queue}], row.Next)
	}

	for k, end := range next {
		q, err := s.Store.ContinueQueue(k.topic, k.id, end)
		if err != nil {
			return err
		} else if q == nil {
			continue
		}
		s.mu.Lock()
		if s.st.Queues[k.topic][k.id] != nil && !q.Gone() {
			s.attach(q)
		}
		s.mu.Unlock()
	}

	// The log cannot rebuild these offsets, so they must be durable before the rows are dropped.
	if err := s.Store.FlushQueues(0); err != nil {
		return err
	}
	s.change(func() { s.st.Unpadded = nil })
	return nil
}

// noOffset is higher than any other.
const noOffset = math.MaxInt64
