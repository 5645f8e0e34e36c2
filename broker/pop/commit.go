package pop

import (
	"errors"
	"slices"
	"sync"

	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

var logTopic = []byte(topics.PopLogTopic)

// scratch is the reusable memory of one operation.
type scratch struct {
	entries []entry
	body    []byte
	record  [1]store.Message
	units   [unitsPerRead]store.Unit
}

var scratches = sync.Pool{New: func() any { return new(scratch) }}

// commit logs entries and then applies them. After an error, a prefix of them may be in effect.
//
// While the disk is full it only applies them, so that consumers can drain the broker. A crash then
// goes back to the last snapshot, which repeats messages but loses none.
func (sub *subscription) commit(entries ...entry) *wire.Error {
	defer sub.settle()
	if sub.provisional {
		sub.applyAll(entries)
		return nil
	}
	for part := range slices.Chunk(entries, entriesPerRecord) {
		var err error
		if sub.unlogged { // or else a replay of part could pass a delivery that the log lacks
			err = sub.eachImagePart(sub.log)
		}
		if err == nil {
			err = sub.log(part)
		}
		if err != nil && !errors.Is(err, store.ErrDiskFull) {
			return rejectionOf(err)
		}
		sub.unlogged = err != nil
		sub.applyAll(part)
	}
	return nil
}

// log appends one record.
func (sub *subscription) log(entries []entry) error {
	w := scratches.Get().(*scratch)
	defer scratches.Put(w)
	w.body = appendRecord(w.body[:0], sub.subKey, entries)
	w.record[0] = store.Message{Record: message.Record{Topic: logTopic, Body: w.body, BodyCRC: message.BodyCRC(w.body),
		BornHost: sub.s.o.Host}}
	return sub.s.append(w.record[:])
}

// append stores records, each of which reports its own error, and returns the first error.
func (s *Service) append(batch []store.Message) error {
	end, err := message.PhyOffset(0), error(store.ErrShutdown)
	if !s.closed.Load() {
		end, err = s.o.Appender.Append(batch)
	}
	for old := s.logged.Load(); old < int64(end) && !s.logged.CompareAndSwap(old, int64(end)); {
		old = s.logged.Load()
	}
	var first error
	for i := range batch {
		if err != nil {
			batch[i].Err = err
		}
		if first == nil {
			first = batch[i].Err
		}
	}
	return first
}

// rejectionOf converts an error of append.
func rejectionOf(err error) *wire.Error {
	if rejection, ok := errors.AsType[*wire.Error](err); ok {
		return rejection
	}
	return wire.NewError(wire.ResponseServiceNotAvailable, "service not available now: "+err.Error())
}

// sync blocks until the log is durable up to end.
func (s *Service) sync(end message.PhyOffset) error {
	if s.o.Store.Flushed() >= end {
		return nil
	}
	return s.o.Appender.Durable(end)
}
