package format

import (
	"encoding/binary"
	"hash/crc32"
	"sort"

	"peregrine/internal/message"
)

// CorruptRange is a part of the log that recovery skipped because it holds no valid record. Its
// bytes stay on disk.
type CorruptRange struct {
	Phy    message.PhyOffset
	Bytes  int64
	Kind   CorruptKind
	Reason string // for people; no code depends on the wording

	// HeaderCRC identifies the corrupt header if Kind.InHeader. It is 0 if that is unknown.
	HeaderCRC uint32
}

// CorruptHeader returns the range of the record v, which has a corrupt header.
func CorruptHeader(v *message.View, kind CorruptKind, reason string) CorruptRange {
	return CorruptRange{Phy: v.PhyOffset, Bytes: int64(v.Size), Kind: kind, Reason: reason, HeaderCRC: headerCRC(v)}
}

// headerCRC covers the fields that place v in a queue, and the store time, which distinguishes it
// from a later record at the same log offset. The result is stored in the state file.
func headerCRC(v *message.View) uint32 {
	b := binary.BigEndian.AppendUint32(nil, uint32(v.QueueID))
	b = binary.BigEndian.AppendUint64(b, uint64(v.QueueOffset))
	b = binary.BigEndian.AppendUint32(b, uint32(v.SysFlag))
	b = binary.BigEndian.AppendUint64(b, uint64(v.StoreTimestamp))
	return crc32.ChecksumIEEE(append(b, v.Topic...))
}

// CorruptRangeAt returns the range that contains phy. ranges must be in log order.
func CorruptRangeAt(ranges []CorruptRange, phy message.PhyOffset) (_ CorruptRange, found bool) {
	i := sort.Search(len(ranges), func(i int) bool { return ranges[i].Phy > phy }) - 1
	if i < 0 || int64(phy-ranges[i].Phy) >= ranges[i].Bytes {
		return CorruptRange{}, false
	}
	return ranges[i], true
}

// CorruptHeaderOf returns the range that marks the header of the record v as corrupt. It does not
// apply to what has replaced the corrupt record: a repair's filler, or the intact record from a
// copy of the file. ranges must be in log order.
func CorruptHeaderOf(ranges []CorruptRange, v *message.View) (_ CorruptRange, found bool) {
	known, _ := CorruptRangeAt(ranges, v.PhyOffset)
	if !known.Kind.InHeader() || known.Phy != v.PhyOffset || known.Bytes != int64(v.Size) || v.IsFiller() {
		return CorruptRange{}, false
	}
	if known.HeaderCRC != headerCRC(v) {
		return CorruptRange{}, false
	}
	return known, true
}

// CorruptKind classifies a corrupt range. The values are stored in the state file.
type CorruptKind uint8

const (
	// CorruptData is a range that fails validation by itself: a bad CRC, torn properties or bytes
	// that do not parse.
	CorruptData CorruptKind = 0
	// CorruptRouting is a record whose topic, queue id or sysFlag contradicts the queues. No CRC
	// covers these header fields.
	CorruptRouting CorruptKind = 1
	// CorruptQueueOffset is a record that is in the right queue but carries the wrong queue offset.
	CorruptQueueOffset CorruptKind = 2
	// CorruptUnsynced is CorruptData that was found after a power cut, past the checkpoint. Later
	// pages have reached the disk and these have not, which is no fault of the disk.
	CorruptUnsynced CorruptKind = 3
)

// InHeader reports whether the range is one record that looks valid in isolation but has a corrupt
// header.
func (k CorruptKind) InHeader() bool { return k == CorruptRouting || k == CorruptQueueOffset }
