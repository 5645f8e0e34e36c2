package format

import (
	"bufio"
	"encoding/binary"
	"io"
	"os"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// CopyUnit returns the unit of a record that has the position phy in a compaction log.
func CopyUnit(v *message.View, phy message.PhyOffset) BatchUnit {
	return BatchUnit{Unit: Unit{Phy: phy, Size: v.Size, Tags: v.TagsCode()}, Stored: v.StoreTimestamp, First: v.QueueOffset, Count: 1}
}

// DeriveCopyUnits returns the encoded units of a compaction log file whose first byte has the
// position start. It returns nil unless the file consists of valid records with ascending offsets.
func DeriveCopyUnits(fsys sysio.FS, path string, start int64) (units []byte, err error) {
	info, err := fsys.Stat(path)
	if err != nil {
		return nil, err
	}
	file, err := fsys.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	in := bufio.NewReaderSize(io.NewSectionReader(file, 0, info.Size), 1<<20)
	var record []byte
	var u BatchUnit
	for at := int64(0); info.Size-at >= message.BlankBytes; at += int64(u.Size) {
		head, err := in.Peek(message.BlankBytes)
		if err != nil {
			return nil, err
		}
		size := int64(binary.BigEndian.Uint32(head))
		if binary.BigEndian.Uint64(head) == 0 || slices.Equal(head, message.AppendBlank(nil, info.Size-at)) {
			break
		}
		if size > min(info.Size-at, message.TrustedBytesMax) {
			return nil, nil
		}
		record = slices.Grow(record[:0], int(size))[:size]
		if _, err := io.ReadFull(in, record); err != nil {
			return nil, err
		}
		var v message.View
		if message.ParseView(record, &v) != nil || v.QueueOffset < u.End() {
			return nil, nil
		}
		if u = CopyUnit(&v, message.PhyOffset(start+at)); ParseCopy(record, u, &v) != nil {
			return nil, nil
		}
		units = AppendBatchUnit(units, u)
	}
	return units, nil
}
