package format

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

const (
	// scanBlockBytes is what recovery reads with one call.
	ScanBlockBytes = 4 << 20
)

// verdict is what a look at one place of the log gave.
type verdict uint8

const (
	RecordGood    verdict = iota
	RecordDamaged         // lengths, magic and position are right, the content is not
	RecordBlank           // a valid end-of-file mark
	RecordNone            // nothing that can be stepped over by its own length
)

// logScanner walks over records with large reads. It belongs to one goroutine.
type LogScanner struct {
	FS       sysio.FS
	Locate   func(message.PhyOffset) *Segment
	CheckCRC bool
	Block    int // bytes of one read at least, 0: scanBlockBytes
	buf      []byte
	from     message.PhyOffset // buf[:filled] is the log from here on, in one file
	filled   int
	file     sysio.File
	cur      *Segment
	View     message.View
	Reason   string // why the last verdict was not good
	Unseen   bool   // the original does not notice that
}

func (s *LogScanner) Close() {
	if s.file != nil {
		s.file.Close()
		s.file, s.cur = nil, nil
	}
}

// at returns at least want bytes of the log at phy, fewer at the end of the file.
func (s *LogScanner) At(phy message.PhyOffset, want int) ([]byte, error) {
	if s.cur == nil || phy < s.cur.Start || phy >= s.cur.End {
		s.Close()
		f := s.Locate(phy)
		if f == nil {
			return nil, nil
		}
		file, err := s.FS.OpenFile(f.Path, os.O_RDONLY, 0)
		if err != nil {
			return nil, err
		}
		s.file, s.cur, s.from, s.filled = file, f, phy, 0
	}
	left := int64(s.cur.End - phy)
	want = int(min(int64(want), left))
	if phy >= s.from && int64(phy-s.from)+int64(want) <= int64(s.filled) {
		return s.buf[phy-s.from : s.filled], nil
	}
	n := min(int64(max(want, s.blockBytes())), left)
	if int64(cap(s.buf)) < n {
		s.buf = make([]byte, n)
	}
	s.buf = s.buf[:cap(s.buf)]
	m, err := s.file.ReadAt(s.buf[:n], int64(phy-s.cur.Start))
	if err != nil && err != io.EOF {
		return nil, err
	}
	s.from, s.filled = phy, m
	return s.buf[:m], nil
}

func (s *LogScanner) blockBytes() int {
	if s.Block > 0 {
		return s.Block
	}
	return ScanBlockBytes
}

// look judges the record at phy. For recordGood and recordDamaged s.view holds it until the next call.
func (s *LogScanner) Look(phy message.PhyOffset) (verdict, error) {
	s.Unseen = false
	b, err := s.At(phy, 4<<10)
	if err != nil {
		return RecordNone, err
	}
	err = message.ParseView(b, &s.View)
	if errors.Is(err, message.ErrTornTail) && len(b) >= message.BlankBytes {
		size := int64(int32(binary.BigEndian.Uint32(b)))
		if size <= int64(s.cur.End-phy) && NamesPosition(b, phy) {
			if b, err = s.At(phy, int(size)); err != nil {
				return RecordNone, err
			}
			err = message.ParseView(b, &s.View)
		}
	}
	switch {
	case errors.Is(err, message.ErrBlank):
		if message.PhyOffset(s.View.Size) == s.cur.End-phy {
			return RecordBlank, nil
		}
		s.Reason, s.Unseen = "an end-of-file mark with a wrong length", true // it takes any for the end of the file
		return RecordNone, nil
	case err != nil:
		s.Reason = err.Error()
		return RecordNone, nil
	case s.View.PhyOffset != phy:
		s.Reason, s.Unseen = fmt.Sprintf("a record that belongs to position %d", s.View.PhyOffset), s.View.CheckCRC()
		return RecordNone, nil
	case s.CheckCRC && !s.View.CheckCRC():
		s.Reason = "the body does not match its CRC"
		return RecordDamaged, nil
	case TornProperties(s.View.Properties):
		s.Reason, s.Unseen = "the properties are torn", true
		return RecordDamaged, nil
	}
	return RecordGood, nil
}
