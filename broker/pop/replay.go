package pop

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"peregrine/broker/state/statelog"
	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/store"
)

// replay builds the subscriptions from the snapshot and the POP log, at a start and on a slave. It
// implements statelog.Machine.
//
// Until Recover, these subscriptions are in a registry of their own. So no request, deletion or
// alarm can act on a state that is half built, or change it out of the order of the log.
type replay struct {
	s    *Service
	subs *registry

	mu    sync.Mutex // guards the fields below; comes before the subscriptions' locks
	trust trust
	next  message.QueueOffset // of the first record that is not applied
	// positions has, for each subscription, the offset in the POP log before which the snapshot
	// already contains its records.
	positions map[subKey]message.QueueOffset
	// from is the CommitLog offset from which a hole in the log stops the replay. The snapshot
	// already accounts for any earlier hole.
	from message.PhyOffset
	at   message.PhyOffset // the CommitLog offset of the record or snapshot that is being applied
	// images holds the first records of a subscription's whole state that was logged in several
	// records, until the last record comes; see applyWhole.
	images  map[subKey][][]entry
	entries []entry

	// hasGap ends the replay, because a later record may skip or acknowledge a message whose
	// delivery or retry is missing.
	hasGap atomic.Bool
}

// load discards the subscriptions of the replay, and builds them from the snapshot f. The replay
// then continues at the snapshot's position.
func (p *replay) load(f *snapshot) {
	p.subs.each((*subscription).forget)
	p.trust = f.trust
	p.next = f.position
	p.from = f.wrote
	p.at = f.wrote
	p.positions = map[subKey]message.QueueOffset{}
	p.images = map[subKey][][]entry{}
	for _, part := range f.parts {
		var key subKey
		key, p.entries, _ = parseRecord(part.record, p.entries) // parseSnapshot has validated it
		p.positions[key] = part.position
		p.applyWhole(key, p.entries)
	}
}

// Resume returns the log offset of the next record of the POP log that is to be applied. It finds
// the record by its queue offset, which also shows whether a record is missing.
func (p *replay) Resume(_ context.Context, position, _ message.PhyOffset) message.PhyOffset {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hasGap.Load() || p.next >= p.s.dispatchedEnd() {
		return statelog.Nothing
	}
	u, err := p.s.o.Store.LookupQueue(logTopic, 0).LogUnitAt(p.next)
	if isMissing(err) || (err == nil && u.Hidden()) {
		p.stopAtGap(cmp.Or(err, store.ErrNoRecord))
		return statelog.Nothing
	}
	if err != nil {
		// On an I/O error, let the follower read from its own position. It then meets the error
		// too, and reports it.
		return position
	}
	return u.Phy
}

// Apply implements statelog.Machine.
func (p *replay) Apply(_ context.Context, r *statelog.Record) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	isRepeated := r.Invalid == nil && r.View.QueueOffset < p.next
	if p.hasGap.Load() || isRepeated {
		return nil
	}
	if r.Invalid == nil && len(r.Body) > 0 && r.Body[0] != formatVersion {
		return dataformat.Unknown(fmt.Sprint("the POP record at log offset ", r.Start), int(r.Body[0]), formatVersion)
	}
	if p.next == 0 && len(p.positions) == 0 {
		// This is the first record of the POP log, and the snapshot has no subscription. Nothing
		// was popped before, so an earlier hole in the CommitLog cannot have held the copy of a
		// retry, and need not stop the replay.
		p.from = max(p.from, r.Start)
	}

	// Stop at a corrupt or missing record of the POP log, and also after any hole in the CommitLog.
	// The hole may have held the copy of a retried message (step 3 of the package comment), whose
	// delivery this record acknowledges (step 4). Applying the ack would then lose the message.
	if r.Invalid != nil || r.View.QueueOffset != p.next || p.s.follower.HasHole(p.from, r.Start) {
		p.stopAtGap(cmp.Or(r.Invalid, store.ErrNoRecord))
		return nil
	}
	key, entries, err := parseRecord(r.Body, p.entries)
	p.entries = entries
	if err != nil {
		p.stopAtGap(err)
		return nil
	}

	// The snapshot took one subscription after another while pops went on, so it already
	// contains some of the records after its first position.
	if p.next >= p.positions[key] {
		p.applyRecord(key, entries, r.Start)
	}
	p.next++
	p.s.follower.Changed()

	// The broker has run since the snapshot, so the saved offsets may lag behind the entries. But
	// an interrupted takeover is still unfinished.
	if p.trust != trustNone {
		p.trust = trustHigher
	}
	return nil
}

// stopAtGap ends the replay at a missing or corrupt record of the POP log. The deliveries in memory
// are then out of date in unknown ways, and the groups' saved offsets are the best place to
// resume; see also reportUnknownCopies.
func (p *replay) stopAtGap(cause error) {
	p.s.o.Logger.Warn("the POP log is incomplete; acknowledged messages may be delivered again", "offset", int64(p.next), "err", cause)
	p.hasGap.Store(true)
}

// applyRecord applies the entries of the record at a log offset.
func (p *replay) applyRecord(key subKey, entries []entry, at message.PhyOffset) {
	// If the topic was deleted after this record was written, treat the record as the end of the
	// subscription. The real opDrop may be missing from the log because the disk was full. The
	// record may also be such an opDrop itself, for a topic that was later deleted again.
	st := p.s.o.Store
	if st.TopicDeletedAfter(key.topic, at) {
		entries = []entry{{op: opDrop}}
	}
	// The due times in the record are on the clock of the master that wrote it. Convert them to
	// this broker's clock, so that a difference between the clocks neither shortens nor extends the
	// remaining invisible time.
	ahead := st.Clocks().Ahead(at)
	for i := range entries {
		if entries[i].op == opDeliver {
			entries[i].due -= ahead
			entries[i].isReplayed = true
		}
	}
	p.at = at
	p.applyWhole(key, entries)
}

// applyWhole applies the entries of one record. If the record is a part of an image, which is a
// subscription's whole state in several records, it keeps the parts back until the last has come.
// An image begins by forgetting the deliveries, so an image that a crash has cut short would bring
// back acknowledged messages.
func (p *replay) applyWhole(key subKey, entries []entry) {
	parts := p.images[key]
	delete(p.images, key)
	index, count := partOf(entries)
	if index == 0 {
		parts = nil
	}
	if index == len(parts) && index+1 < count {
		p.images[key] = append(parts, slices.Clone(entries))
		return
	}
	for _, part := range parts {
		p.applyAll(key, part)
	}
	p.applyAll(key, entries)
}

// applyAll applies entries to a subscription of the replay, which it creates if needed. It does not
// call settle, so no offset is committed and no retry starts.
func (p *replay) applyAll(key subKey, entries []entry) {
	sub := p.subs.find(key)
	if sub == nil {
		sub = p.subs.add(p.s.newSubscription(key))
		sub.replayedFrom = p.at
	}
	sub.visit(func(sub *subscription) { sub.applyAll(entries) })
}

// snapshot returns the state that the replay has built so far. It returns nil if the replay has
// stopped at a missing record, so that no snapshot hides that gap from the next start.
func (p *replay) snapshot(position message.PhyOffset) *snapshot {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hasGap.Load() {
		return nil
	}
	f := &snapshot{trust: p.trust, wrote: position, position: p.next, imported: p.s.file.imported}
	p.subs.each(func(sub *subscription) { f.add(sub, max(p.next, p.positions[sub.subKey])) })
	for key, parts := range p.images {
		for _, entries := range parts {
			f.parts = append(f.parts, snapshotPart{p.next, appendRecord(nil, key, entries)})
		}
	}
	return f
}

// finish gives the subscriptions to the service. It returns how far the saved offsets can be
// believed, and whether the whole POP log is applied.
func (p *replay) finish() (_ trust, isComplete bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.hasGap.Load() && p.next < p.s.dispatchedEnd() {
		p.stopAtGap(store.ErrNoRecord)
	}
	p.subs.each(func(sub *subscription) {
		p.subs.remove(sub)
		p.s.registry.add(sub)
	})
	p.positions = nil
	p.images = nil
	if p.hasGap.Load() {
		return trustAll, false
	}
	return p.trust, true
}

// dispatchedEnd returns the queue offset after the last record of the POP log that can be read.
func (s *Service) dispatchedEnd() message.QueueOffset {
	if q := s.o.Store.LookupQueue(logTopic, 0); q != nil {
		return q.Max()
	}
	return 0
}
