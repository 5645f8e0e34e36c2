package store

import (
	"cmp"
	"encoding/binary"
	"errors"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/moved"
)

// Query looks up a key in the index, then in the tier, and if q asks for it, among the moved
// messages. The result is nil if queries are disabled.
func (s *Store) Query(q IndexQuery) (*IndexResult, error) {
	if s.index == nil {
		return nil, nil
	}
	found, err := s.index.QueryExcept(q, s.isHidden)
	if found == nil {
		return nil, err
	}
	if tier := s.tier.Load(); tier != nil {
		err = s.addOlder(found, q, (*tier).Query)
	}
	if err == nil && q.SearchesMoved && s.moved.HasTopic(q.Topic) {
		err = s.addOlder(found, q, s.queryMoved)
	}
	if err != nil {
		return nil, err
	}
	return found, nil
}

// addOlder adds matches that have left the log to found, as far as the limits of q allow.
func (s *Store) addOlder(found *IndexResult, q IndexQuery, query func(IndexQuery, message.PhyOffset) (*IndexResult, error)) error {
	hasUniqueMatch := found.Records > 0 && q.Kind == IndexUnique
	if found.Truncated || found.Records >= q.Max || hasUniqueMatch {
		return nil
	}
	before := s.MinPhy()
	if q.Before > 0 {
		before = min(before, q.Before)
	}
	var v message.View
	if message.ParseView(found.Body, &v) == nil {
		// Retention may have deleted the file of the oldest match since the index found it. That
		// record must not be returned a second time.
		before = min(before, v.PhyOffset)
	}
	older, err := query(q, before)
	if err != nil && (found.Records == 0 || Pending(err) != nil) {
		return err
	} else if err != nil {
		found.Truncated = true
		return nil
	}
	// Filter the result again. The tier caches results for some seconds, and a record may have
	// expired or lost its topic since.
	body, n := s.withoutHidden(older.Body)
	for ; n > 0 && (found.Records+n > q.Max || len(found.Body)+len(body) > q.BytesMax); n-- {
		found.Truncated = found.Records+n <= q.Max
		body = body[binary.BigEndian.Uint32(body):]
	}
	found.Body = append(body, found.Body...)
	found.Records += n
	found.Truncated = found.Truncated || older.Truncated
	return nil
}

// movedSearch is one search of the moved messages. They have no index of keys, so it reads those in
// the time range of the query, oldest first, until it has read movedQueryBytesMax.
type movedSearch struct {
	moved     *moved.Store
	q         IndexQuery
	before    message.PhyOffset
	bytesLeft int64
	matches   []movedMatch
}

type movedMatch struct {
	phy    message.PhyOffset
	record []byte
}

func (s *Store) queryMoved(q IndexQuery, before message.PhyOffset) (*IndexResult, error) {
	search := movedSearch{moved: s.moved, q: q, before: before, bytesLeft: movedQueryBytesMax}
	for _, queue := range s.QueuesOf(q.Topic) {
		if err := search.inQueue(queue.Name()); err != nil {
			return nil, err
		}
	}
	slices.SortFunc(search.matches, func(a, b movedMatch) int { return cmp.Compare(a.phy, b.phy) })
	found := &IndexResult{Records: len(search.matches), Truncated: search.bytesLeft <= 0}
	for _, m := range search.matches {
		found.Body = append(found.Body, m.record...)
	}
	return found, nil
}

func (m *movedSearch) inQueue(queue moved.Name) error {
	var record []byte
	var v message.View
	for from := message.QueueOffset(0); m.bytesLeft > 0; {
		entries, err := m.moved.Find(queue, from, unitsPerRead)
		if len(entries) == 0 {
			return err
		}
		m.bytesLeft -= movedReadCostBytes
		for _, e := range entries {
			from = e.Offset + 1
			if e.Unit.IsInner() || e.Unit.Phy >= m.before || e.Stored < m.q.Begin || e.Stored > m.q.End || m.bytesLeft <= 0 {
				continue
			}
			m.bytesLeft -= movedReadCostBytes + int64(e.Unit.Size)
			record, err = m.moved.ReadRecord(record[:0], queue, e.Offset, &v)
			switch {
			case errors.Is(err, ErrNoRecord), errors.Is(err, ErrOutOfRange): // corrupt, or freed meanwhile
			case err != nil:
				return err
			case m.q.Matches(&v):
				m.matches = append(m.matches, movedMatch{e.Unit.Phy, slices.Clone(record)})
			}
		}
	}
	return nil
}

// isHidden reports whether a record is no longer served, although it may still be stored.
func (s *Store) isHidden(v *message.View) bool {
	return s.queues.Expired(v) || s.TopicDeletedAfter(string(v.Topic), v.PhyOffset)
}

// withoutHidden returns a copy of those records that are still served, and their number.
func (s *Store) withoutHidden(records []byte) (kept []byte, n int) {
	for v := new(message.View); message.ParseView(records, v) == nil; records = records[v.Size:] {
		if !s.isHidden(v) {
			kept = append(kept, records[:v.Size]...)
			n++
		}
	}
	return kept, n
}
