package store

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
	scanBlockBytes = 4 << 20
)

// verdict is what a look at one place of the log gave.
type verdict uint8

const (
	recordGood    verdict = iota
	recordDamaged         // lengths, magic and position are right, the content is not
	recordBlank           // a valid end-of-file mark
	recordNone            // nothing that can be stepped over by its own length
)

// logScanner walks over records with large reads. It belongs to one goroutine.
type logScanner struct {
	fsys     sysio.FS
	Locate   func(message.PhyOffset) *Segment
	checkCRC bool
	block    int // bytes of one read at least, 0: scanBlockBytes
	buf      []byte
	from     message.PhyOffset // buf[:filled] is the log from here on, in one file
	filled   int
	file     sysio.File
	cur      *Segment
	view     message.View
	reason   string // why the last verdict was not good
	unseen   bool   // the original does not notice that
}

func (s *logScanner) close() {
	if s.file != nil {
		s.file.Close()
		s.file, s.cur = nil, nil
	}
}

// at returns at least want bytes of the log at phy, fewer at the end of the file.
func (s *logScanner) at(phy message.PhyOffset, want int) ([]byte, error) {
	if s.cur == nil || phy < s.cur.Start || phy >= s.cur.End {
		s.close()
		f := s.Locate(phy)
		if f == nil {
			return nil, nil
		}
		file, err := s.fsys.OpenFile(f.Path, os.O_RDONLY, 0)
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

func (s *logScanner) blockBytes() int {
	if s.block > 0 {
		return s.block
	}
	return scanBlockBytes
}

// look judges the record at phy. For recordGood and recordDamaged s.view holds it until the next call.
func (s *logScanner) look(phy message.PhyOffset) (verdict, error) {
	s.unseen = false
	b, err := s.at(phy, 4<<10)
	if err != nil {
		return recordNone, err
	}
	err = message.ParseView(b, &s.view)
	if errors.Is(err, message.ErrTornTail) && len(b) >= message.BlankBytes {
		size := int64(int32(binary.BigEndian.Uint32(b)))
		if size <= int64(s.cur.End-phy) && namesPosition(b, phy) {
			if b, err = s.at(phy, int(size)); err != nil {
				return recordNone, err
			}
			err = message.ParseView(b, &s.view)
		}
	}
	switch {
	case errors.Is(err, message.ErrBlank):
		if message.PhyOffset(s.view.Size) == s.cur.End-phy {
			return recordBlank, nil
		}
		s.reason, s.unseen = "an end-of-file mark with a wrong length", true // it takes any for the end of the file
		return recordNone, nil
	case err != nil:
		s.reason = err.Error()
		return recordNone, nil
	case s.view.PhyOffset != phy:
		s.reason, s.unseen = fmt.Sprintf("a record that belongs to position %d", s.view.PhyOffset), s.view.CheckCRC()
		return recordNone, nil
	case s.checkCRC && !s.view.CheckCRC():
		s.reason = "the body does not match its CRC"
		return recordDamaged, nil
	case tornProperties(s.view.Properties):
		s.reason, s.unseen = "the properties are torn", true
		return recordDamaged, nil
	}
	return recordGood, nil
}
