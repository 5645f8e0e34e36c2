package pop

import (
	"errors"
	"slices"
	"sync"

	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

var logTopic = []byte(topics.PopLogTopic)

// scratch is the reusable memory of one operation.
type scratch struct {
	entries  []entry
	body     []byte
	record   [1]store.Message
	units    [unitsPerRead]store.Unit
	read     bitSet // the queues that a search has read
	resident store.Residency
}

// newScratches returns the pool of one Service. It cannot be shared, since scratch.resident is
// about one log: with that of another, an event loop would read a record from the disk.
func newScratches() *sync.Pool { return &sync.Pool{New: func() any { return new(scratch) }} }

// commit logs entries and then applies them. After an error, a prefix of them may be in effect.
//
// While the disk is full it only applies them, so that consumers can drain the broker. A crash then
// goes back to the last snapshot, which repeats messages but loses none.
func (sub *subscription) commit(entries ...entry) *wire.Error {
	defer sub.settle()

	// A notification leaves no trace on disk; see subscription.provisional.
	if sub.provisional {
		sub.applyAll(entries)
		return nil
	}

	for part := range slices.Chunk(entries, entriesPerRecord) {
		var err error

		// The log has missed changes while the disk was full, and needs the whole state first. A
		// replay of part alone could move past a message whose delivery it has never seen.
		if sub.unlogged && part[0].op != opDrop {
			err = sub.eachImagePart(sub.log)
		}
		if err == nil {
			err = sub.log(part)
		}

		// If the log rejects the change for another reason, such as a handover, the change does not
		// happen and the client tries again.
		if err != nil && !errors.Is(err, store.ErrDiskFull) {
			return rejectionOf(err)
		}

		sub.applyAll(part)
		if err != nil {
			sub.noteUnlogged()
		} else {
			sub.unlogged = false
			sub.missesAcks = false
		}
	}
	return nil
}

// force is commit for a change that no client would repeat, so it applies even if it is not logged.
func (sub *subscription) force(entries []entry) {
	if err := sub.commit(entries...); err != nil {
		sub.applyAll(entries)
		sub.noteUnlogged()
		sub.settle()
	}
}

// log appends one record. It does not wait for a sync, because losing the end of the log only
// repeats messages.
func (sub *subscription) log(entries []entry) error {
	w := sub.s.scratches.Get().(*scratch)
	defer sub.s.scratches.Put(w)
	w.body = appendRecord(w.body[:0], sub.subKey, entries)
	w.record[0] = store.Message{Record: message.Record{Topic: logTopic, Body: w.body, BodyCRC: message.BodyCRC(w.body),
		BornHost: sub.s.o.Host}}

	// A slave has only the log. Without a drop, it would bring a deleted group back. See
	// noteUnlogged and copyRound for the other entries.
	w.record[0].Urgent = len(entries) > 0 && (entries[0].op == opDrop || entries[0].op == opCopy || entries[0] == acksMissing)
	if !w.record[0].Urgent {
		w.record[0].Account, w.record[0].Purpose = sub.payerOf(entries)
	}

	// These records are small, and let consumers drain an overloaded broker.
	w.record[0].Settles = true
	return sub.append(w.record[:])
}

// append stores records, each of which reports its own error, and returns the first error.
func (sub *subscription) append(batch []store.Message) error {
	s := sub.s

	s.follower.Changed()
	var err error
	switch {
	case s.closed.Load(): // the snapshot that Close writes is final, and the engine stops after it
		err = store.ErrShutdown
	case sub.onLoop:
		_, err = s.o.Appender.AppendFromLoop(batch)
	default:
		_, err = s.o.Appender.Append(batch)
	}

	// Once a user has used its share, the disk counts as full for it: retries wait, and pops and
	// acks go on without records.
	if rejection, ok := errors.AsType[*wire.Error](err); ok && rejection.Cause == wire.CauseDiskShare {
		err = errors.Join(rejection, store.ErrDiskFull)
	}

	// retryDue goes by the error in each record, so a failure of the whole call is copied there.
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

// payerOf returns who pays for a record of entries, and for what.
//
// hot: 0 allocs.
func (sub *subscription) payerOf(entries []entry) (account.ID, account.Purpose) {
	switch {
	case len(entries) != 1:
	case entries[0].renewer != account.None:
		return entries[0].renewer, account.Renewed
	case entries[0].op == opSeek, entries[0].op == opAdvance: // any commit of an offset can cause one
		return sub.account(), account.Renewed
	}
	return sub.account(), account.Popped
}

// rejectionOf converts an error of append.
func rejectionOf(err error) *wire.Error {
	if rejection, ok := errors.AsType[*wire.Error](err); ok {
		return rejection
	}
	return wire.NewError(wire.ResponseServiceNotAvailable, "service not available now: "+err.Error())
}
