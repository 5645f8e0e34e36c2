package format

import (
	"encoding/binary"

	"peregrine/internal/message"
)

const (
	// UnitBytes is the encoded size of a Unit: i64 log offset, i32 size, i64 tags code.
	UnitBytes = 20
	// PreBlankSize in the size field marks a pre-blank unit.
	PreBlankSize = 1<<31 - 1
)

// Unit is a consume queue entry (ConsumeQueue, 5.5.0): the log offset of a record, its total size
// in bytes, and its tags code. The tags code is the hash of TAGS, the delivery time of a delayed
// message, or the address of an ExtUnit.
type Unit struct {
	Phy  message.PhyOffset
	Size int32
	Tags message.TagsCode
}

// Valid reports whether the unit has been written. Free space is all zeros.
func (u Unit) Valid() bool { return u.Phy >= 0 && u.Size > 0 }

// IsPreBlank reports whether the unit is a placeholder that occupies a queue offset without a
// record.
func (u Unit) IsPreBlank() bool { return u.Size == PreBlankSize }

// Hidden reports whether readers must skip the unit: it is pre-blank or points to a filler that
// replaced a corrupt record (message.Filler).
func (u Unit) Hidden() bool { return u.Size == PreBlankSize || u.Tags == message.TagsCodeFiller }

// InnerUnit returns the unit of message i of the count in the batch record at phy. Only the last
// message has an ordinary unit. The others have pre-blank ones that tell the distance to it, so
// code that knows nothing of batches skips them, and truncates a queue before the whole batch.
func InnerUnit(phy message.PhyOffset, i, count message.QueueOffset) Unit {
	return Unit{Phy: phy, Size: PreBlankSize, Tags: message.TagsCode(i<<16 | (count - 1 - i))}
}

// IsInner reports whether u was made by InnerUnit.
func (u Unit) IsInner() bool { return u.IsPreBlank() && u.After() > 0 }

// Before returns how many messages of its batch precede that of an inner unit.
func (u Unit) Before() message.QueueOffset {
	return message.QueueOffset(u.Tags>>16) & message.BatchCountMax
}

// After returns how many follow it.
func (u Unit) After() message.QueueOffset { return message.QueueOffset(u.Tags) & message.BatchCountMax }

// EncodeUnit writes u to the first UnitBytes of dst.
func EncodeUnit(dst []byte, u Unit) {
	binary.BigEndian.PutUint64(dst, uint64(u.Phy))
	binary.BigEndian.PutUint32(dst[8:], uint32(u.Size))
	binary.BigEndian.PutUint64(dst[12:], uint64(u.Tags))
}

// DecodeUnit decodes the first UnitBytes of b.
func DecodeUnit(b []byte) Unit {
	return Unit{
		Phy:  message.PhyOffset(binary.BigEndian.Uint64(b)),
		Size: int32(binary.BigEndian.Uint32(b[8:])),
		Tags: message.TagsCode(binary.BigEndian.Uint64(b[12:])),
	}
}

// IsShifted reports whether a unit at offset can belong to a record whose header claims a higher
// queue offset. Apache RocketMQ appends each unit to its queue, whatever the record claims. So
// after 5.1.0 has used up offset 10 for a message that it then rejects, the record that claims 11
// has unit 10, and so on until Apache restarts. Consumers know a message by the offset of its unit.
func IsShifted(offset, claimed message.QueueOffset) bool {
	const shiftMax = 1 << 20 // a larger difference is taken for a corrupt header
	return offset < claimed && claimed-offset <= shiftMax
}
