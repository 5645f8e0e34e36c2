package pop

import (
	"bytes"
	"errors"

	"peregrine/internal/message"
	"peregrine/store"
)

// Up to release 0.7.0, a master copied an unacknowledged message to a second queue of the POP log
// before retention deleted its log file. An opCopy entry records in the delivery where the copy is.
// The body of the copy is a label (see labelOf), followed by the whole record.
//
// Retention now moves such a message itself, and no copy is made. But a store or a master of that
// release can still have copies, and a message can stay invisible for a year. This file reads them.

// copyQueueID is the queue of the POP log that has the copies.
const copyQueueID = 1

// expiredBeforePop is the copyEnd of a delivery whose message a replica had deleted before it
// learned of the pop. Replicas expire their files separately, so the master that popped the message
// may still have had it. The mark is stored like the place of a copy, so that it survives a
// restart, and a later copy by that master replaces it.
const expiredBeforePop = -1

var errCopyUndispatched = errors.New("the message has just been copied out of an expired commit log file; try again")

// CopyQueue returns the queue of the copies, or nil if there has never been a copy.
func (s *Service) CopyQueue() *store.Queue { return s.o.Store.LookupQueue(logTopic, copyQueueID) }

// isCopied reports whether the message of d has been copied out of an expiring log file, and so is
// read from CopyQueue. d may be nil.
func (d *delivery) isCopied() bool { return d != nil && d.copyEnd > 0 }

// storedAt returns the queue offset at which the message of d is read: in CopyQueue if it has been
// copied out of an expiring log file, and otherwise in its own queue.
func (d *delivery) storedAt() message.QueueOffset {
	if d.isCopied() {
		return d.copyEnd - 1
	}
	return d.offset
}

// placeOf returns where the message of d is read. The queue may be nil.
func (sub *subscription) placeOf(d *delivery) (*store.Queue, message.QueueOffset) {
	if d.isCopied() {
		return sub.s.CopyQueue(), d.storedAt()
	}
	return sub.source(d.queue), d.offset
}

// place is placeOf for store.Store.Prefetch.
func (sub *subscription) place(d *delivery) store.Place {
	source, offset := sub.placeOf(d)
	return store.Place{Queue: source, Offset: offset}
}

func (d *delivery) copyEntry(copyEnd message.QueueOffset) entry {
	e := d.queue.entry(opCopy, d.offset)
	e.due = message.Millis(copyEnd)
	return e
}

func (sub *subscription) applyCopy(e *entry) {
	if q := sub.queue(e.retry, e.id); q != nil {
		if d := q.find(e.offset); d != nil {
			d.copyEnd = message.QueueOffset(e.due)
		}
	}
}

// labelOf returns the bytes with which the body of d's copy begins. They name the group, topic,
// queue and offset, so that unwrap can check whose copy it has read. If corruption shortens the
// log, the copy of another tenant's message can get the offset at which d expects its own copy.
func (sub *subscription) labelOf(d *delivery) []byte {
	return appendRecord(nil, sub.subKey, []entry{d.copyEntry(0)})
}

// unwrap extracts the popped message from v, the copy that was made for d when its log file
// expired. It returns the message's record, which is a part of the copy, and decodes it into v. It
// fails if v is the copy of another message.
func (sub *subscription) unwrap(d *delivery, v *message.View) ([]byte, error) {
	record, isOwn := bytes.CutPrefix(v.Body, sub.labelOf(d))
	if !isOwn || message.ParseView(record, v) != nil {
		return nil, store.ErrNoRecord
	}
	return record, nil
}
