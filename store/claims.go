package store

import (
	"cmp"
	"math"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/moved"
)

// portion is the offsets [from, to) of a backlog.
type portion struct {
	Backlog
	from, to message.QueueOffset
}

// portionsInLog returns the parts of some backlogs that are in the log range [start, end), and that
// the tier lacks.
func (s *Store) portionsInLog(list []Backlog, start, end message.PhyOffset) (portions []portion, _ error) {
	tier := s.tierWith(start, end)
	for _, b := range list {
		q := b.Queue
		last := q.Max()
		from := min(max(b.From, q.Min()), last)
		// Most groups are far ahead of the range, and one unit shows that.
		if first, err := q.LogUnitAt(from); from == last || (err == nil && !first.IsPreBlank() && first.Phy >= end) {
			continue
		}
		from, err := q.Search(from, last, start)
		to := from
		if err == nil {
			to, err = q.Search(from, last, end)
		}
		switch {
		case err != nil && !q.Gone():
			return nil, err
		case err != nil, from == to, tier != nil && tier.Holds(q, from):
		default:
			portions = append(portions, portion{b, from, to})
		}
	}
	return portions, nil
}

// claim is all that is owed in a range of one queue, to any service or group.
type claim struct {
	queue    *Queue
	name     moved.Name
	from, to message.QueueOffset   // no other offset is owed
	allFrom  message.QueueOffset   // every offset from here up to to is owed
	only     []message.QueueOffset // sorted
	filtered []portion
}

// claimsOf joins the portions of some kinds by queue. A queue's portions must end together.
func claimsOf(portions []portion, kinds kindSet) (claims []*claim) {
	byName := map[moved.Name]*claim{} // a light queue can have several *Queue
	for _, p := range portions {
		var only []message.QueueOffset
		if kinds.has(p.Kind) && p.Only != nil {
			only = p.Only(p.from, p.to)
		}
		if !kinds.has(p.Kind) || (p.Only != nil && len(only) == 0) {
			continue
		}
		c := byName[p.Queue.Name()]
		if c == nil {
			c = &claim{queue: p.Queue, name: p.Queue.Name(), from: p.to, to: p.to, allFrom: p.to}
			byName[c.name] = c
			claims = append(claims, c)
		}
		c.from = min(c.from, p.from)
		switch {
		case p.Only != nil:
			c.only = append(c.only, only...)
		case p.Selects != nil:
			c.filtered = append(c.filtered, p)
		default:
			c.allFrom = min(c.allFrom, p.from)
		}
	}
	for _, c := range claims {
		slices.Sort(c.only)
		c.only = slices.Compact(c.only)
	}
	slices.SortFunc(claims, func(a, b *claim) int {
		return cmp.Or(cmp.Compare(a.name.Topic, b.name.Topic), cmp.Compare(a.name.ID, b.name.ID))
	})
	return claims
}

// has reports whether the message at an offset is owed. It may read the message.
func (c *claim) has(offset message.QueueOffset, u Unit) bool {
	if _, isListed := slices.BinarySearch(c.only, offset); isListed || offset >= c.allFrom {
		return true
	}
	return slices.ContainsFunc(c.filtered, func(p portion) bool { return offset >= p.from && p.Selects(offset, u) })
}

// owedOf returns those of some entries of the queue that are owed, in the same memory. A batch
// record is kept with all its units if any of its messages is owed.
func (c *claim) owedOf(entries []moved.Entry) []moved.Entry {
	owed := entries[:0]
	for len(entries) > 0 {
		n := 1
		for n < len(entries) && entries[n].Unit.Phy == entries[0].Unit.Phy {
			n++
		}
		if slices.ContainsFunc(entries[:n], func(e moved.Entry) bool { return c.has(e.Offset, e.Unit) }) {
			owed = append(owed, entries[:n]...)
		}
		entries = entries[n:]
	}
	return owed
}

// estimateBytes estimates the size that the claims would have once they are moved, from so many
// samples of each range. It is 0 only without a claim.
func estimateBytes(claims []*claim, samples int) (bytes int64) {
	for _, c := range claims {
		all := func(message.QueueOffset, Unit) bool { return true }
		bytes += 1 + c.sampleBytes(c.allFrom, c.to, samples, all)
		if listed, _ := slices.BinarySearch(c.only, c.allFrom); listed > 0 {
			middle := c.only[listed/2]
			bytes += int64(listed) * c.sampleBytes(middle, middle+1, 1, all)
		}
		if len(c.filtered) > 0 {
			bytes += c.sampleBytes(c.from, c.allFrom, samples, c.has)
		}
	}
	return bytes
}

// sampleBytes estimates the size of the selected messages at the offsets [from, to). Each sample is
// a few consecutive units, since only the last unit of a batch record has its size.
func (c *claim) sampleBytes(from, to message.QueueOffset, samples int, selects func(message.QueueOffset, Unit) bool) int64 {
	var units [sampleUnits]Unit
	var count, bytes int64
	step := max((to-from)/message.QueueOffset(samples), sampleUnits)
	for at := from; at < to; at += step {
		n, _ := c.queue.ReadUnits(units[:min(sampleUnits, to-at)], at) // an error shows when the messages are moved
		for i, u := range units[:n] {
			if !u.Hidden() && selects(at+message.QueueOffset(i), u) {
				bytes += (&moved.Entry{Unit: u}).Bytes()
			}
		}
		count += int64(n)
	}
	return int64(float64(bytes) / float64(max(count, 1)) * float64(to-from))
}

// MessagesPerDisk estimates how many messages would fill the disk of the log, if they were like the
// last messages of a queue before an offset. It is very large if that is not known.
func (s *Store) MessagesPerDisk(q *Queue, before message.QueueOffset) message.QueueOffset {
	from := max(before-verdictSamples*sampleUnits, q.Min())
	c := claim{queue: q}
	bytes := c.sampleBytes(from, before, verdictSamples, func(message.QueueOffset, Unit) bool { return true })
	disk := s.DiskBytes()
	if bytes <= 0 || disk <= 0 {
		return math.MaxInt64
	}
	return message.QueueOffset(float64(disk) / float64(bytes) * float64(before-from))
}
