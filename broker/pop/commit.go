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
	entries []entry
	body    []byte
	record  [1]store.Message
	units   [unitsPerRead]store.Unit
	read    bitSet // the queues that a search has read
}

func newScratches() *sync.Pool { return &sync.Pool{New: func() any { return new(scratch) }} }

// commit logs entries and then applies them. After an error, a prefix of them may be in effect.
//
// While the disk is full it only applies them, so that consumers can drain the broker. A crash then
// goes back to the last snapshot, which repeats messages but loses none.
func (sub *subscription) commit(entries ...entry) *wire.Error {
	defer sub.settle()

	// So far the group has only sent notifications (probes) and no real pop. The positions that a
	// notification has chosen are kept in memory only; see subscription.provisional.
	if sub.provisional {
		sub.applyAll(entries)
		return nil
	}

	for part := range slices.Chunk(entries, entriesPerRecord) {
		var err error

		// The log lacks earlier changes, for example because the disk was full, so log the
		// subscription's whole state first. If only the new entries were logged, a replay could
		// move past a message whose delivery it has never seen.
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

// force logs and applies entries like commit, but applies them even if logging fails. It is for
// changes that no client would repeat after an error, such as giving back the messages of a closed
// connection.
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

	// Two kinds of record are urgent, which means that they may be appended even on a full disk.
	// The first is opDrop: a slave learns of changes only from the log, and would otherwise bring a
	// deleted group back. See noteUnlogged for acksMissing.
	w.record[0].Urgent = len(entries) > 0 && (entries[0].op == opDrop || entries[0] == acksMissing)
	if !w.record[0].Urgent {
		w.record[0].Account, w.record[0].Purpose = sub.payerOf(entries)
	}

	// POP's records are admitted even while the broker is overloaded. They are small, and consumers
	// need them in order to drain the broker.
	w.record[0].Settles = true
	// Pops and acks are answered before their records are synced. After a power cut they are
	// repeated.
	w.record[0].Unawaited = !w.record[0].Urgent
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

	// If the account has used up its share of the disk, treat that like a full disk: retries wait,
	// while pops and acks go on without being logged.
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
	case entries[0].op == opSeek, entries[0].op == opAdvance:
		// A client can cause a seek or an advance just by committing an offset, so these entries
		// are charged like renewals.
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
