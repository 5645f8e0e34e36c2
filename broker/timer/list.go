package timer

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"os"
	"slices"

	"peregrine/broker/migrate/apachetimer"
	"peregrine/internal/message"
	"peregrine/wire"
)

// listing is a copy of the pending set. It shares the entries and files, which never change, so
// another goroutine can take it apart while delivery goes on.
type listing struct {
	pendingSet
	apache, master apachetimer.Progress
}

func (s *Service) newListing() *listing {
	l := &listing{apache: s.apache, master: s.master}
	l.memtable.entries = slices.Clone(s.pending.memtable.entries)
	l.last = slices.Clone(s.pending.last)
	l.recalls = secondRecalls{s.pending.recalls.second, maps.Clone(s.pending.recalls.names)}
	for _, r := range s.pending.runs {
		copied := s.dir.newRun(r.id, r.src, r.size)
		copied.at = r.at
		l.runs = append(l.runs, copied)
	}
	return l
}

// List returns the next count timers of the topics that match, without those that were recalled.
// Unless it is empty, wanted is their id or one of their keys. List looks at no more than
// listedEntriesMax entries and listedBytesMax of records. Any goroutine may call it, and it blocks.
func (s *Service) List(ctx context.Context, count int, wanted string, match func(topic []byte) bool) (wire.PendingList, error) {
	return s.search(ctx, wire.PendingList{Key: wanted}, count, match)
}

// Find is List for the record of the next timer of a topic that has an id; see
// wire.PendingList.ByID.
func (s *Service) Find(ctx context.Context, topic, id string) (wire.PendingList, error) {
	return s.search(ctx, wire.PendingList{Key: id, ByID: true}, 1, func(name []byte) bool { return string(name) == topic })
}

// search returns query, an empty list, with the timers that it wants.
func (s *Service) search(ctx context.Context, query wire.PendingList, count int, match func(topic []byte) bool) (wire.PendingList, error) {
	ctx, cancel := context.WithTimeout(ctx, listWaitMax)
	defer cancel()
	for {
		reply := make(chan *listing, 1)
		select {
		case s.listings <- reply:
		case <-ctx.Done():
		}
		select {
		case l := <-reply:
			list, err := s.list(l, query, count, match)
			// os.ErrClosed means that a merge has closed a run while it was being listed. In that
			// case, try again with a new listing.
			if !errors.Is(err, os.ErrClosed) || ctx.Err() != nil {
				return list, err
			}
		case <-ctx.Done():
			return wire.PendingList{}, errors.New("the timer service is recovering or busy; try again")
		}
	}
}

// list consumes l to find the next count pending timers.
func (s *Service) list(l *listing, list wire.PendingList, count int, match func(topic []byte) bool) (wire.PendingList, error) {
	var k key
	var record []byte
	read := 0
	for i := 0; i < listedEntriesMax && read < listedBytesMax; i++ {
		r, head, err := l.head()
		if head == nil {
			return list, err
		}
		k = append(k[:0], head.key()...)
		id, _, _ := bytes.Cut(k[8:], []byte{message.PropertySeparator})
		// The entry's key has the id, so a search by id need not read the other records.
		isCandidate := k.kind() == kindTimer && (!list.ByID || string(id) == list.Key)
		if list.Key != "" && isCandidate && match(k.topic()) {
			if record, err = recordOf(r, head, record); err != nil {
				return list, err
			}
			read += len(record)
		}
		l.removeHead(r)
		if !s.isPending(l, k) || !isCandidate || !match(k.topic()) {
			continue
		}
		var v message.View
		if !wants(&list, record, &v) {
			continue
		}
		if list.ByID {
			list.Record = record
			return list, nil
		}
		if !list.Add(count, k.topic(), id, nil, int64(k.due())) {
			break
		}
		list.Messages[len(list.Messages)-1].Stored = int64(v.StoreTimestamp)
	}
	list.More = true
	return list, nil
}

// isPending notes that the entry k has left l, and reports whether k is a pending timer. It must
// skip the same cancelled entries as Service.take, or a list would show timers that are never
// delivered.
func (s *Service) isPending(l *listing, k key) bool {
	if k.kind() == kindSecond {
		l.activate(k)
		return false
	}
	if l.recalls.cancels(k) || l.last.cancels(k) {
		return false
	}
	l.last = append(l.last[:0], k...)
	return k.kind() == kindTimer && !k.isIn(&l.apache) && !k.isIn(&l.master) && !s.opts.Store.TopicDeletedAfter(string(k.topic()), k.phy())
}

// wants reports whether a timer has the key of list. record is valid only if list has a key,
// and is then parsed into v.
func wants(list *wire.PendingList, record []byte, v *message.View) bool {
	return list.Key == "" || (message.ParseView(record, v) == nil && list.Wants(v.Properties))
}

// recordOf reads the record of head, which pendingSet.head has returned with r, into dst.
func recordOf(r *run, head entry, dst []byte) ([]byte, error) {
	if r == nil {
		return append(dst[:0], head[head.headBytes():]...), nil
	}
	dst = slices.Grow(dst[:0], head.recordBytes())[:head.recordBytes()]
	return dst, r.read(dst, int64(head.headBytes()))
}
