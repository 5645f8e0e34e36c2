package backup

import (
	"peregrine/internal/message"
	"peregrine/store/format"
)

// scanLog checks each record from start to end in a file that has the log from fileStart on, as
// recovery would. It ends early before a valid record for which goesOn is false, and returns
// where it has ended. goesOn may be nil.
func (d directory) scanLog(
	path string, fileStart, start, end int64, goesOn func(*message.View) bool,
) (found contents, stop int64, _ error) {
	segment := &format.Segment{Start: message.PhyOffset(fileStart), End: message.PhyOffset(end), Path: path}
	s := &format.Scanner{FS: d.fsys, Locate: format.Segments{segment}.At, BlockBytes: blockBytes / 4, CheckCRC: true}
	defer s.Close()
	found.Last = start
	for at := message.PhyOffset(start); at < segment.End; {
		status, err := s.Read(at)
		if err != nil {
			return found, 0, err
		}
		at = s.At + message.PhyOffset(s.View.Size)
		switch status {
		case format.RecordValid:
			if goesOn != nil && !goesOn(&s.View) {
				return found, int64(s.At), nil
			}
			found.Last = int64(s.At)
			found.Newest = max(found.Newest, s.View.StoreTimestamp)
		case format.RecordCorrupt:
			found.Corrupt = append(found.Corrupt, corruptRange{int64(s.At), int64(at), s.Reason, true})
		case format.RecordUnparsable:
			c := corruptRange{Start: int64(s.At), Reason: s.Reason}
			if at, err = nextRecord(s, s.At+1, segment.End); err != nil {
				return found, 0, err
			}
			c.End = int64(at)
			found.Corrupt = append(found.Corrupt, c)
		case format.NoFile: // a gap reaches up to the end
			at = segment.End
		}
	}
	return found, end, nil
}

// nextRecord returns the offset of the first valid record from an offset on, or end. Recovery asks
// the queues for it, which a backup lacks. But a record has its own offset in its header.
func nextRecord(s *format.Scanner, at, end message.PhyOffset) (message.PhyOffset, error) {
	for ; at+message.RecordBytesMin <= end; at++ {
		header, err := s.Peek(at, format.PhyFieldEnd)
		if err != nil {
			return 0, err
		}
		if !format.HasPhyOffset(header, at) {
			continue
		}
		if status, err := s.Read(at); status == format.RecordValid || err != nil {
			return at, err
		}
	}
	return end, nil
}
