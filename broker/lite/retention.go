package lite

import (
	"cmp"
	"slices"

	"peregrine/broker/tables/groups"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
)

// backlogs lists the invisible messages, which a repetition or a dead letter reads again. As for
// any ordered pop, one that is visible again does not keep the log.
func (s *Service) backlogs(yield func(store.Backlog) bool) {
	// Retention decides only about the oldest log file, and has to search every backlog that is
	// listed. So list a lite topic only if it has a message in that file, or a moved message.
	end := s.o.Store.MinPhy() + message.PhyOffset(s.o.Store.SegmentBytes())
	var list []store.Backlog
	s.eachGroup(func(g *group) {
		for _, ch := range g.channels {
			if !ch.batch.blocks() {
				continue
			}
			if r := s.o.Light.RangeOf(ch.queue); r.HasMoved || s.o.Light.Oldest(ch.queue) < end {
				list = ch.appendBacklog(list, s.o.Light.Virtual(r), false)
			}
			if _, ok := ch.firstCopied(); ok {
				list = ch.appendBacklog(list, s.o.Pops.CopyQueue(), true)
			}
		}
	})
	slices.Values(list)(yield)
}

// backlog is those deliveries of a batch that are copied, or those that are not, as they were when
// it was listed.
type backlog struct{ held deliveries }

func (ch *channel) appendBacklog(list []store.Backlog, source *store.Queue, copied bool) []store.Backlog {
	held := slices.DeleteFunc(slices.Clone(ch.batch.deliveries), func(d delivery) bool { return (d.copyEnd > 0) != copied })
	if len(held) == 0 {
		return list
	}
	first := slices.MinFunc(held, func(a, b delivery) int { return cmp.Compare(a.storedAt(), b.storedAt()) })
	b := &backlog{held}
	return append(list,
		store.Backlog{Kind: store.BacklogPopped, Queue: source, From: first.storedAt(), Count: b.count, Only: b.offsets})
}

// storedAt returns the offset of the copy, or else of the message itself.
func (d delivery) storedAt() message.QueueOffset {
	if d.copyEnd > 0 {
		return d.copyEnd - 1
	}
	return d.offset
}

func (b *backlog) count(from, to message.QueueOffset) (n int64) {
	for _, d := range b.held {
		if d.isPending() && from <= d.storedAt() && d.storedAt() < to {
			n++
		}
	}
	return n
}

// offsets also returns what is not pending, since a batch is repeated as a whole.
func (b *backlog) offsets(from, to message.QueueOffset) (offsets []message.QueueOffset) {
	for _, d := range b.held {
		if from <= d.storedAt() && d.storedAt() < to {
			offsets = append(offsets, d.storedAt())
		}
	}
	return offsets
}

// firstCopied returns the first message that the group has yet to get past and that has a copy. The
// lite topic itself may begin later.
func (ch *channel) firstCopied() (offset message.QueueOffset, ok bool) {
	if ch.batch == nil {
		return 0, false
	}
	o := &ch.group.s.o
	for _, d := range ch.batch.deliveries {
		if d.copyEnd == 0 {
			continue
		}
		committed, _ := o.Offsets.Query(ch.group.ref.NameBytes(), []byte(ch.queue), 0)
		copies := o.Pops.CopyQueue()
		if d.offset >= committed && copies != nil && d.storedAt() >= copies.First() {
			return d.offset, true
		}
	}
	return 0, false
}

// hasCopies reports whether a lite topic, which may look empty, has a copied message for any group.
func (s *Service) hasCopies(parent, queue string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, g := range s.parents[parent] {
		if ch := g.channels[queue]; ch != nil {
			if _, ok := ch.firstCopied(); ok {
				return true
			}
		}
	}
	return false
}

// Trimmed reports the unconsumed messages among those that have left the log. A group loses those
// of the lite topics in which it has an offset, and a wildcard group those of all.
func (s *Service) Trimmed(removed []light.Range) {
	byParent := map[string][]*groups.Group{}
	all, _, _ := s.o.Groups.Snapshot()
	for _, ref := range all {
		if parent := ref.LiteParent(); parent != "" {
			byParent[parent] = append(byParent[parent], ref)
		}
	}
	lost := map[string]uint64{}
	for _, r := range removed {
		parent, _ := message.SplitLiteQueue(r.Name)
		for _, ref := range byParent[parent] {
			if offset, committed := s.position(ref, r); offset < r.End && (committed || IsWildcard(ref)) {
				lost[ref.Name()] += uint64(r.End - offset)
			}
		}
	}
	s.o.Lost(lost)
}
