package commitlog

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"peregrine/internal/message"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// ReadRecord appends the record at phy to dst and decodes it into v, which aliases the result. On
// error it returns dst unchanged: ErrOutOfRange if phy has expired or is not confirmed, ErrNoRecord
// if no valid record starts there, or an I/O error. It may wait for the disk.
func (l *CommitLog) ReadRecord(dst []byte, phy message.PhyOffset, v *message.View) ([]byte, error) {
	end := l.Confirmed()
	if phy < l.MinPhy() || phy >= end {
		return dst, base.ErrOutOfRange
	}
	b, err := l.ReadAtMost(dst, phy, int(min(RecordFirstBytes, int64(end-phy))))
	if err != nil {
		return dst, err
	}
	record := b[len(dst):]
	err = message.ParseView(record, v)
	if errors.Is(err, message.ErrTornTail) && len(record) >= message.BlankBytes {
		// The record is longer than the first read. Validate the size before allocating.
		size := int64(int32(binary.BigEndian.Uint32(record)))
		if size <= l.set.SegmentBytes && size <= int64(end-phy) && format.HasPhyOffset(record, phy) {
			if b, err = l.ReadAtMost(dst, phy, int(size)); err != nil {
				return dst, err
			}
			err = message.ParseView(b[len(dst):], v)
		}
	}
	if err == nil {
		err = l.Validate(b[len(dst):], v, phy)
	}
	if err != nil {
		return dst, fmt.Errorf("%w: %w", base.ErrNoRecord, err)
	}
	return b[:len(dst)+int(v.Size)], nil
}

// Validate checks the record at phy, which was parsed from b into v. Without enabledAppendPropCRC
// it ignores a property CRC, since Apache RocketMQ then stores a producer's stale one.
func (l *CommitLog) Validate(b []byte, v *message.View, phy message.PhyOffset) error {
	err := format.ValidateRecord(v, phy)
	if err == nil && l.set.PropertyCRC && !v.CheckPropertyCRC(b) {
		return format.ErrPropertyCRC
	}
	return err
}

// ReadAtMost appends up to n bytes of the log to dst, stopping at the end of the file or the log.
// It copies from the mapping if the range is resident, which is common for consumers that lag only
// slightly.
func (l *CommitLog) ReadAtMost(dst []byte, phy message.PhyOffset, n int) ([]byte, error) {
	if l.IsHot(phy) && l.IsResident(phy, phy+message.PhyOffset(n)) {
		if v, b := l.unpinnedSlice(phy, n); v != nil && v.pin() {
			defer v.unpin()
			return append(dst, b...), nil
		}
	}
	b := slices.Grow(dst, n)[:len(dst)+n]
	got, err := l.ReadAt(b[len(dst):], phy)
	return b[:len(dst)+got], err
}

// StoreTimeOf returns the store time of the record that u points to, or false if it cannot be read.
// prefix is scratch space of message.StoreTimePrefixBytes.
func (l *CommitLog) StoreTimeOf(u *format.Unit, prefix []byte) (message.Millis, bool) {
	b, err := l.ReadAtMost(prefix[:0], u.Phy, min(int(u.Size), len(prefix)))
	if err != nil {
		return 0, false
	}
	return message.StoreTimeOf(b)
}

// OldestStoreTime returns the store time of the first record, or -1. It may wait for the disk.
func (l *CommitLog) OldestStoreTime() message.Millis { return l.StoreTimeFrom(l.MinPhy()) }

// StoreTimeFrom returns the store time of the record at phy or after the gap there, or -1. It may
// wait for the disk.
func (l *CommitLog) StoreTimeFrom(phy message.PhyOffset) message.Millis {
	var head [message.GapBytesMax + message.StoreTimePrefixBytes]byte
	n, _ := l.ReadAt(head[:], phy)
	b := head[:n]
	for v := new(message.View); message.ParseView(b, v) == message.ErrGap; {
		b = b[v.Size:]
	}
	if stored, ok := message.StoreTimeOf(b); ok {
		return stored
	}
	return -1
}
