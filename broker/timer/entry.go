package timer

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"math"

	"peregrine/internal/message"
)

// key orders the entries of the pending set, which are timers and whatever cancels them, bytewise:
//
//	due time (8) | UNIQ_KEY 0x02 | topic 0x02 | inverted rank (4) | physical offset (8) | kind (1)
//
// Whatever cancels a timer sorts directly before it, so cancelling needs no lookup. The rank is
// TIMER_ROLL_TIMES, or rankRecall. Entries with the same time, UNIQ_KEY and topic come in this
// order:
//
//	a recall                               it has the highest rank
//	a rolled copy of the timer             Apache RocketMQ and HandOver append these
//	the timer's delivery, from the scan    it has the timer's offset and a lower kind
//	the timer
//
// Two sends with the same UNIQ_KEY have the same rank but different offsets, and are both
// delivered.
type key []byte

const (
	keyTailBytes = 4 + 8 + 1
	keyBytesMin  = 8 + 2 + keyTailBytes
	rankRecall   = math.MaxUint32
)

type kind byte

const (
	// kindDelivered stands for a delivery that the replay has found in the log. It cancels the
	// delivered timer, and has no record.
	kindDelivered kind = iota
	kindTimer
	kindRecall
	kindSecond // a recall for a whole second; has no record, and its own form of key (second.go)
)

// appendKey appends the key of the timer record at phy that has these properties. k is
// kindDelivered, or kindTimer for a timer or recall record. ok is false if it is no timer record.
func appendKey(dst, properties []byte, phy message.PhyOffset, k kind) (_ key, ok bool) {
	var slot, uniqKey, topic, rolls, recalled []byte
	for name, value := range message.Properties(properties).All {
		switch string(name) {
		case message.PropertyTimerOutMs:
			slot = value
		case message.PropertyUniqKey:
			uniqKey = value
		case message.PropertyRealTopic:
			topic = value
		case message.PropertyTimerRollTimes:
			rolls = value
		case message.PropertyTimerDelUniqKey:
			recalled = value
		}
	}

	// A negative time would sort last, because keys are compared as unsigned bytes.
	out, ok := parseTime(slot)
	if !ok || out < 0 || len(topic) == 0 {
		return dst, false
	}

	// A record with TIMER_ROLL_TIMES is a copy of a timer that Apache RocketMQ or HandOver has
	// appended again. That number is its rank, and an entry cancels those of lower rank with the
	// same time, UNIQ_KEY and topic, so the copy replaces the earlier record. Without a UNIQ_KEY,
	// it would also cancel unrelated timers of that time and topic, so it keeps rank 0.
	rank := uint32(0)
	if n, ok := message.ParseInt32(rolls); ok && n > 0 && len(uniqKey) > 0 {
		rank = uint32(n)
	}

	// A recall takes the name of the timer that it cancels.
	if len(recalled) > 0 && k == kindTimer {
		uniqKey = recalled
		rank = rankRecall
		k = kindRecall
		if prefix, rest, found := bytes.Cut(recalled, []byte("+")); found && bytes.Equal(prefix, topic) {
			uniqKey = rest // written with appendTopicForTimerDeleteKey
		}
	}

	// The due time comes first, so the smallest entry is the next one that is due. This is step 2
	// of the package comment.
	be := binary.BigEndian
	dst = be.AppendUint64(dst, uint64(dueOf(out)))
	dst = append(append(dst, uniqKey...), message.PropertySeparator)
	dst = append(append(dst, topic...), message.PropertySeparator)
	return append(be.AppendUint64(be.AppendUint32(dst, ^rank), uint64(phy)), byte(k)), true
}

func (k key) due() message.Millis { return message.Millis(binary.BigEndian.Uint64(k)) }
func (k key) rank() uint32        { return ^binary.BigEndian.Uint32(k[len(k)-keyTailBytes:]) }
func (k key) kind() kind          { return kind(k[len(k)-1]) }

// lastDue returns the latest due time of a timer to which the entry applies. That is the entry's
// own time, except for a recall that covers a whole second.
func (k key) lastDue() message.Millis {
	if k.kind() == kindSecond {
		return k.due() + apacheSlotMax
	}
	return k.due()
}

func (k key) phy() message.PhyOffset { return message.PhyOffset(binary.BigEndian.Uint64(k[len(k)-9:])) }

func (k key) topic() []byte {
	_, topic, _ := bytes.Cut(k[8:len(k)-keyTailBytes-1], []byte{message.PropertySeparator})
	return topic
}

// cancels reports whether the entry next, which follows k in the order, must be dropped. That is so
// if k recalls it, is a newer copy of the same timer (with a higher TIMER_ROLL_TIMES), or stands
// for the same record, as the timer's delivery does.
func (k key) cancels(next key) bool {
	if len(k) != len(next) {
		return false // also if no entry has been taken yet, and k is empty
	}
	sameMessage := bytes.Equal(k[:len(k)-keyTailBytes], next[:len(k)-keyTailBytes])
	return sameMessage && (k.rank() > next.rank() || k.phy() == next.phy())
}

// entry is a pending timer, or something that cancels a timer, as it is kept in memory and in the
// sorted files (runs). A slice may also have only the header and the key:
//
//	CRC of the rest of the header and the key (4) | magic (2) | key size (2) | record size (4) |
//	CRC of the record (4) | key | record, as in the commit log
//
// The two checksums let a reader compare and copy entries without holding their records.
type entry []byte

const (
	headerBytes = 16
	entryMagic  = 0xD1E7
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func checksum(b []byte) uint32 { return crc32.Checksum(b, castagnoli) }

func newEntry(k key, record []byte) entry {
	be := binary.BigEndian
	e := make([]byte, 4, headerBytes+len(k)+len(record))
	e = be.AppendUint16(be.AppendUint16(e, entryMagic), uint16(len(k)))
	e = be.AppendUint32(be.AppendUint32(e, uint32(len(record))), checksum(record))
	e = append(e, k...)
	be.PutUint32(e, checksum(e[4:]))
	return append(e, record...)
}

func (e entry) headBytes() int    { return headerBytes + int(binary.BigEndian.Uint16(e[6:])) }
func (e entry) recordBytes() int  { return int(binary.BigEndian.Uint32(e[8:])) }
func (e entry) recordCRC() uint32 { return binary.BigEndian.Uint32(e[12:]) }
func (e entry) size() int64       { return int64(e.headBytes()) + int64(e.recordBytes()) }
func (e entry) key() key          { return key(e[headerBytes:e.headBytes()]) }

// plausible reports whether e starts with the header of an entry of at most room bytes.
func (e entry) plausible(room int64) bool {
	hasHeader := len(e) >= headerBytes && binary.BigEndian.Uint16(e[4:]) == entryMagic
	return hasHeader && e.headBytes() >= headerBytes+keyBytesMin && e.size() <= room
}

func (e entry) intact() bool { return binary.BigEndian.Uint32(e) == checksum(e[4:e.headBytes()]) }

func compareEntries(a, b entry) int { return bytes.Compare(a.key(), b.key()) }

// memtable is a heap of the newest pending entries, which have not been moved to a sorted file (a
// run) yet.
type memtable struct {
	entries []entry
	bytes   int
}

func (m *memtable) Len() int           { return len(m.entries) }
func (m *memtable) Less(i, j int) bool { return compareEntries(m.entries[i], m.entries[j]) < 0 }
func (m *memtable) Swap(i, j int)      { m.entries[i], m.entries[j] = m.entries[j], m.entries[i] }

func (m *memtable) Push(e any) {
	m.entries = append(m.entries, e.(entry))
	m.bytes += len(e.(entry))
}

func (m *memtable) Pop() any {
	last := len(m.entries) - 1
	m.bytes -= len(m.entries[last])
	m.entries[last] = nil
	m.entries = m.entries[:last]
	return nil
}
