package lite

import (
	"slices"

	"peregrine/broker/tables/groups"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
)

// backlogs lists the invisible messages, which a repetition or a dead letter reads again. As for
// any ordered pop, one that is visible again does not keep the log.
func (s *Service) backlogs(yield func(store.Backlog) bool) {
	// Retention searches each backlog, and decides only about the oldest file.
	end := s.o.Store.MinPhy() + message.PhyOffset(s.o.Store.SegmentBytes())
	var list []store.Backlog
	s.eachGroup(func(g *group) {
		for _, ch := range g.channels {
			if ch.batch.blocks() && s.o.Light.Oldest(ch.queue) < end {
				held := slices.Clone(ch.batch.deliveries)
				queue := s.o.Light.View(s.o.Light.RangeOf(ch.queue))
				list = append(list, store.Backlog{Kind: store.BacklogPopped, Queue: queue, From: held[0].offset, Count: held.countPending})
			}
		}
	})
	slices.Values(list)(yield)
}

func (list deliveries) countPending(from, to message.QueueOffset) (n int64) {
	for _, d := range list {
		if d.isPending() && from <= d.offset && d.offset < to {
			n++
		}
	}
	return n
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
			if offset, committed := s.position(ref, r); offset < r.End && (committed || isWildcard(ref)) {
				lost[ref.Name()] += uint64(r.End - offset)
			}
		}
	}
	s.o.Lost(lost)
}
