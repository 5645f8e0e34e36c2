package pop

import (
	"encoding/binary"
	"errors"
	"math"

	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/offsets"
	"peregrine/internal/account"
	"peregrine/internal/message"
)

// op is the kind of an entry. The values are stored.
type op uint8

const (
	opSeek    op = 1 + iota // forget the queue's deliveries and continue at offset
	opAdvance               // forget the deliveries below offset and continue at or after it
	opSkip                  // continue at or after offset
	opDeliver               // add or replace the delivery of offset
	opAck                   // end the delivery of offset
	opAttempt               // set the attempt id of the queue's ordered batch
	opDrop                  // forget the subscription
	// opConfirm says that a client is known to have received the delivery of offset; see
	// receipts.go. It is stored as an opSkip with the Recipient in place of the pop time.
	opConfirm
	// opCopy says where the message of a delivery was copied when its log file expired; see
	// copies.go. It is stored as an opSkip with delivery.copyEnd in place of the due time.
	opCopy
)

// flags describe a delivery. The values are stored.
type flags uint8

const (
	flagOrdered   flags = 1 << iota
	flagAcked           // ordered, and acknowledged before an earlier one
	flagSuspended       // does not count as an attempt
	// flagRenewed marks a delivery that stays invisible for as long as its client is connected; see
	// Request.Owner.
	flagRenewed
	flagChanged // its due time differs from that of its first handle
	flagsAll    = 1<<iota - 1
)

// lease is the logged state of a delivery.
type lease struct {
	popTime, invisible message.Millis // as in its handle
	due                message.Millis // when it becomes visible
	// repeats counts the earlier attempts at this same offset, as when an ordered message is
	// repeated. Attempts before a copy to the retry topic are counted in that copy.
	repeats int32
	flags   flags
}

// entry is one change to a subscription.
type entry struct {
	op      op
	retry   uint8
	id      message.QueueID
	offset  message.QueueOffset
	lease                  // of opDeliver
	owner   clients.ConnID // of opDeliver; not stored
	excused bool           // of opDeliver; not stored
	renewer account.ID     // of an opDeliver that changes an invisible time again; not stored
	// attempt belongs to opAttempt.
	attempt string

	isReplayed bool // it was read from the POP log, and not from a snapshot; not stored
}

// formatVersion is the first byte of a record.
const formatVersion = 1

var errFormat = errors.New("malformed POP state")

// fields are the numbers of an entry, in stored order.
type fields [8]int64

func (e *entry) fields() fields {
	// The due time is stored as its distance from the handle's expiry, which is usually 0.
	return fields{int64(e.retry), int64(e.id), int64(e.offset), int64(e.popTime), int64(e.invisible),
		int64(e.due - e.popTime - e.invisible), int64(e.repeats), int64(e.flags)}
}

// appendRecord encodes the entries of a subscription: version, group, topic, then for each entry
// its op, a bit mask of the fields that differ from the previous entry's, and the differences as
// varints. The offset is expected to grow by one, so most entries take two bytes.
func appendRecord(dst []byte, key subKey, entries []entry) []byte {
	dst = appendText(appendText(append(dst, formatVersion), key.group), key.topic)
	var previous fields
	for i := range entries {
		e := &entries[i]
		kind := e.op
		if kind == opConfirm || kind == opCopy {
			kind = opSkip
		}
		dst = append(dst, byte(kind), 0)
		mask := len(dst) - 1
		current := e.fields()
		for bit, value := range current {
			if value != previous[bit] {
				dst[mask] |= 1 << bit
				dst = binary.AppendVarint(dst, value-previous[bit])
			}
		}
		if e.op == opAttempt {
			dst = appendText(dst, e.attempt)
		}
		previous = current
		previous[2]++ // the offset
	}
	return dst
}

// parseRecord decodes a record into entries[:0]. The results do not alias data.
func parseRecord(data []byte, entries []entry) (subKey, []entry, error) {
	r := reader{rest: data}
	entries = entries[:0]
	r.require(r.byte() == formatVersion)
	key := subKey{string(r.bytes()), string(r.bytes())}
	var f fields
	for len(r.rest) > 0 {
		kind, mask := op(r.byte()), r.byte()
		for bit := range f {
			if mask&(1<<bit) != 0 {
				f[bit] += r.number()
			}
		}

		// apply uses these as indexes and in sums, so a corrupt record must not get past here.
		const far = math.MaxInt64 / 4 // so that sums do not overflow
		isKnownKind := kind >= opSeek && kind <= opDrop
		hasValidPosition := within(f[0], 0, 2) && within(f[1], 0, offsets.QueueIDMax) && within(f[2], 0, far)
		hasValidLease := within(f[3], 0, far) && within(f[4], 0, far) && within(f[5], -far, far) &&
			within(f[6], 0, math.MaxInt32) && within(f[7], 0, flagsAll)
		r.require(isKnownKind && len(entries) < entriesPerRecord && hasValidPosition && hasValidLease)

		e := entry{op: kind, retry: uint8(f[0]), id: message.QueueID(f[1]), offset: message.QueueOffset(f[2]), lease: lease{
			popTime: message.Millis(f[3]), invisible: message.Millis(f[4]), due: message.Millis(f[3] + f[4] + f[5]),
			repeats: int32(f[6]), flags: flags(f[7])}}
		if kind == opAttempt {
			e.attempt = string(r.bytes())
		}
		if kind == opSkip && e.popTime != 0 {
			e.op = opConfirm
		} else if kind == opSkip && e.due != 0 {
			e.op = opCopy
		}
		entries = append(entries, e)
		f[2]++ // the offset, as in appendRecord
	}
	return key, entries, r.err
}

func within(n, lowest, highest int64) bool { return n >= lowest && n <= highest }

func appendText[T string | []byte](dst []byte, text T) []byte {
	return append(binary.AppendVarint(dst, int64(len(text))), text...)
}

// reader decodes until the first error, and returns zeros after it.
type reader struct {
	rest []byte
	err  error
}

func (r *reader) require(ok bool) bool {
	if !ok {
		r.rest = nil
		r.err = errFormat
	}
	return ok
}

func (r *reader) byte() (b byte) {
	if r.require(len(r.rest) > 0) {
		b = r.rest[0]
		r.rest = r.rest[1:]
	}
	return b
}

func (r *reader) number() int64 {
	value, n := binary.Varint(r.rest)
	if r.require(n > 0) {
		r.rest = r.rest[n:]
	}
	return value
}

func (r *reader) bytes() (b []byte) {
	if n := r.number(); r.require(within(n, 0, int64(len(r.rest)))) {
		b = r.rest[:n]
		r.rest = r.rest[n:]
	}
	return b
}
