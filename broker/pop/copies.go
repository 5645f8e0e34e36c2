package pop

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
)

// A message can stay invisible for a year, and its log file would keep all later files from
// expiring. When retention cannot wait, the message is therefore copied to a second queue of the
// POP log, and an opCopy entry records in the delivery where the copy is. The delivery's handle,
// its due time and its place in the order stay as they are. The body of the copy is a label (see
// labelOf), followed by the whole record.
//
// Retention syncs the log before it deletes the file, so no crash can take both.
//
// The master copies after the file has been expired for 36 hours, within the reserve of the disk,
// and above diskSpaceCleanForciblyRatio. It also copies out of an unexpired file whose space is
// needed, if the popped messages take less than half of that file. Up to 5 MiB of each file are
// copied even beyond a user's share or on a full disk. What cannot be copied keeps the file for the
// 36 hours, unless the group's offsets are reset.
//
// A slave cannot copy, so it keeps the file until the master's copies or the acks have reached it.
// If it is elected first, it makes the copies itself. It stops waiting 7 days after the expiry,
// counted from the store times in the log, because its master may have given the messages up, may
// be Apache RocketMQ or may be gone. Above the disk limit it does not wait for an expired file,
// except for the 36 hours with cleanFileForciblyEnable=false. A slave does not count the popped
// messages that it deletes as lost, since the master may have them.

// copyQueueID is the queue of the POP log to which unacknowledged messages are copied before
// retention deletes their log file.
const copyQueueID = 1

// expiredBeforePop is the copyEnd of a delivery whose message a replica had deleted before it
// learned of the pop. Replicas expire their files separately, so the master that popped the message
// may still have had it. The mark is stored like the place of a copy, so that it survives a
// restart, and a later copy by that master replaces it.
const expiredBeforePop = -1

var errCopyUndispatched = errors.New("the message has just been copied out of an expired commit log file; try again")

// CopyQueue returns the queue to which unacknowledged messages are copied before retention deletes
// their log file. It is nil before the first copy.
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

// prefetch brings the messages of the first deliveries into memory, and returns their number. The
// caller must not hold sub.mu.
func (sub *subscription) prefetch(list []*delivery) (fetched int) {
	places := make([]store.Place, min(len(list), entriesPerRecord))
	sub.visit(func(*subscription) {
		for i := range places {
			if list[i].queue != nil {
				places[i] = sub.place(list[i])
			}
		}
	})
	if !slices.ContainsFunc(places, store.Place.NeedsPrefetch) {
		return len(places)
	}
	return sub.s.o.Store.Prefetch(sub.account(), sub.group, places)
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

// copyForward copies the unacknowledged messages in [from, to) to the end of the log, so that
// retention can delete their old file. It works in rounds, between which pops and acks go on. It is
// store.Backlog.CopyForward.
func (b backlog) copyForward(from, to message.QueueOffset) (err error) {
	// Collect the deliveries once, at the start. If each round looked for more, a consumer that
	// keeps popping could keep retention in this loop forever.
	var list []*delivery
	b.sub.visit(func(*subscription) { list = slices.Collect(b.each(from, to)) })
	for len(list) > 0 && err == nil && b.sub.s.isMaster() {
		done := b.sub.prefetch(list)
		b.sub.visit(func(sub *subscription) { done, err = sub.copyRound(list[:done]) })
		list = list[done:]
	}
	if err != nil {
		return fmt.Errorf("copying unacknowledged messages of group %s, topic %s out of an expired commit log file: %w",
			b.sub.group, b.sub.topic, err)
	}
	return nil
}

// copyRound copies the messages of the first deliveries in list, up to about resultBytesMax, to the
// end of the log, and logs where the copies are. It returns how many deliveries it has dealt with.
func (sub *subscription) copyRound(list []*delivery) (done int, err error) {
	var reader store.MessageReader
	var entries []entry
	for size := 0; done < len(list) && size < resultBytesMax && err == nil; done++ {
		d := list[done]
		if d.queue == nil {
			continue // it has ended meanwhile
		}
		var m *store.Message
		if m, err = sub.appendCopy(&reader, d); err == nil {
			entries = append(entries, d.copyEntry(m.QueueOffset+1))
			size += m.Size()
		}
	}
	if len(entries) == 0 {
		return done, err
	}

	// Use log and not commit. On a full disk, commit applies entries without logging them.
	// Retention would then delete the file with the messages, and after a crash no record would
	// lead to the copies.
	if err := sub.log(entries); err != nil {
		return done, err
	}
	sub.applyAll(entries)
	return done, err
}

func (sub *subscription) appendCopy(reader *store.MessageReader, d *delivery) (*store.Message, error) {
	// A message that is deleted or corrupt gets a copy with only the label. Its delivery then no
	// longer keeps the old log file, and the retry reports the message as lost.
	record, err := sub.readAgain(reader, d, new(message.View))
	if err != nil && !isMissing(err) {
		return nil, err
	}
	body := append(sub.labelOf(d), record...)
	batch := []store.Message{{
		Record:  message.Record{Topic: logTopic, QueueID: copyQueueID, Body: body, BodyCRC: message.BodyCRC(body), BornHost: sub.s.o.Host},
		Account: sub.account(), Purpose: account.Kept, Settles: true,
	}}
	m := &batch[0]
	if d.isCopied() {
		m.Purpose = account.KeptAgain
	}
	err = sub.append(batch)
	if errors.Is(err, store.ErrDiskFull) && sub.s.urgent.take(sub.s.o.Store.MinPhy(), m.Size()) {
		// The disk is full, and room comes only from deleting the old file, which waits for this
		// copy. So use the space that is reserved for urgent records.
		m.Urgent = true
		err = sub.append(batch)
	}
	return m, err
}

// urgentCopies counts the bytes of unacknowledged messages that were copied out of the oldest log
// file on a full disk, so that they stay within urgentCopyBytesMax. Only the store's cleaner uses
// it, so it needs no lock.
type urgentCopies struct {
	file  message.PhyOffset
	bytes int
}

func (u *urgentCopies) take(file message.PhyOffset, n int) bool {
	if file != u.file {
		*u = urgentCopies{file: file}
	}
	if u.bytes+n > urgentCopyBytesMax {
		return false
	}
	u.bytes += n
	return true
}
