package commitlog

import (
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/format"
	"peregrine/store/storetest"
)

const (
	fakeSegmentBytes = 8 << 10
	fakeBlockBytes   = 512
)

// fakeLog is a Source whose bytes a test lays out itself.
type fakeLog struct {
	data    []byte
	min     message.PhyOffset
	corrupt []format.CorruptRange
	largest int          // of the reads
	onRead  func() error // may be nil
}

func (l *fakeLog) MinPhy() message.PhyOffset { return l.min }

func (l *fakeLog) end() message.PhyOffset { return message.PhyOffset(len(l.data)) }

func (l *fakeLog) Block(phy message.PhyOffset, n int) ([]byte, error) {
	if l.onRead != nil {
		if err := l.onRead(); err != nil {
			return nil, err
		}
	}
	if int(phy)%fakeSegmentBytes+n > fakeSegmentBytes {
		return nil, errors.New("the read spans two files")
	}
	l.largest = max(l.largest, n)
	return l.data[phy:][:n], nil
}

func (l *fakeLog) record(size int) message.PhyOffset {
	at := l.end()
	filler := message.Filler{PhyOffset: at, Size: size}
	l.data = append(l.data, filler.Encode()...)
	return at
}

func (l *fakeLog) gap(size int) {
	gap := make([]byte, size)
	message.PutGap(gap, l.end())
	l.data = append(l.data, gap...)
}

func (l *fakeLog) endFile() {
	left := fakeSegmentBytes - len(l.data)%fakeSegmentBytes
	l.data = append(message.AppendBlank(l.data, int64(left)), make([]byte, left-message.BlankBytes)...)
}

// condemn makes the log from an offset on a corrupt range.
func (l *fakeLog) condemn(from message.PhyOffset) {
	l.corrupt = append(l.corrupt, format.CorruptRange{Phy: from, Bytes: int64(l.end() - from)})
}

func (l *fakeLog) reader(from message.PhyOffset) *Reader {
	return NewReader(l, ReaderOptions{SegmentBytes: fakeSegmentBytes, BlockBytes: fakeBlockBytes, Corrupt: l.corrupt}, from)
}

func wantRecords(t *testing.T, r *Reader, end message.PhyOffset, want ...message.PhyOffset) {
	t.Helper()
	var got []message.PhyOffset
	for r.Next(end) {
		got = append(got, r.View.PhyOffset)
		if size := len(r.Record()); size != int(r.View.Size) || r.Offset() != r.View.PhyOffset+message.PhyOffset(size) {
			t.Errorf("the record at %d has %d bytes and ends at %d", r.View.PhyOffset, size, r.Offset())
		}
	}
	if r.Err() != nil || !slices.Equal(got, want) || r.Offset() != end {
		t.Fatalf("got %v up to %d, error %v; want %v up to %d", got, r.Offset(), r.Err(), want, end)
	}
}

// The sizes put the end of a block at every position within a gap and a record.
func TestReaderSkipsGapsAndFileEnds(t *testing.T) {
	for size := 200; size < 200+fakeBlockBytes; size++ {
		l := new(fakeLog)
		var want []message.PhyOffset
		for range 2 {
			for range 5 {
				l.gap(48)
				want = append(want, l.record(size))
			}
			l.endFile()
		}
		r := l.reader(0)
		r.Unreadable = func(from, to message.PhyOffset) { t.Errorf("size %d: skipped %d to %d", size, from, to) }
		wantRecords(t, r, l.end(), want...)
	}
}

// A slave can acknowledge an offset in the padding of a file, which is then the confirmed end.
func TestReaderTakesNoPaddingForCorruption(t *testing.T) {
	l := new(fakeLog)
	first := l.record(200)
	inPadding := l.end() + 100
	l.endFile()
	second := l.record(200)
	r := l.reader(0)
	r.Unreadable = func(from, to message.PhyOffset) { t.Errorf("skipped %d to %d as unreadable", from, to) }
	if !r.Next(inPadding) || r.View.PhyOffset != first || r.Next(inPadding) {
		t.Fatalf("the reader is at %d, and should have returned only the record at %d", r.Offset(), first)
	}
	wantRecords(t, r, l.end(), second)
}

func TestReaderReadsOnlyTheLargeRecord(t *testing.T) {
	l := new(fakeLog)
	want := []message.PhyOffset{l.record(200), l.record(2000), l.record(200), l.record(1500), l.record(300)}
	l.endFile()
	wantRecords(t, l.reader(0), l.end(), want...)
	if l.largest != 2000 {
		t.Errorf("the largest read had %d bytes", l.largest)
	}
}

func TestReaderSkipsCorruptRanges(t *testing.T) {
	l := new(fakeLog)
	first := l.record(200)
	parses := l.record(200) // as a record with a corrupt header does
	l.condemn(parses)
	second := l.record(200)
	garbage := l.end()
	l.data = append(l.data, strings.Repeat("x", 1000)...)
	l.condemn(garbage)
	third := l.record(200)
	wantRecords(t, l.reader(0), l.end(), first, second, third)
	wantRecords(t, l.reader(garbage+7), l.end(), third)
}

func TestReaderResumesAtNextFileAfterUnreadableBytes(t *testing.T) {
	for name, damage := range map[string]func(record []byte){
		"zeros":              func(b []byte) { clear(b) },
		"wrong magic code":   func(b []byte) { b[4]++ },
		"wrong offset":       func(b []byte) { b[format.PhyFieldEnd-1]++ },
		"size past the file": func(b []byte) { binary.BigEndian.PutUint32(b, 1<<30) },
		"wrong size and offset": func(b []byte) {
			binary.BigEndian.PutUint32(b, 4000)
			b[format.PhyFieldEnd-1]++
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := new(fakeLog)
			first, damaged := l.record(200), l.record(200)
			damage(l.data[damaged:])
			l.record(200)
			l.endFile()
			last := l.record(200)
			r := l.reader(0)
			var skipped []message.PhyOffset
			r.Unreadable = func(from, to message.PhyOffset) { skipped = append(skipped, from, to) }
			wantRecords(t, r, l.end(), first, last)
			if !slices.Equal(skipped, []message.PhyOffset{damaged, fakeSegmentBytes}) || l.largest > fakeBlockBytes {
				t.Errorf("skipped %v, and read up to %d bytes at once", skipped, l.largest)
			}
		})
	}
}

func TestReaderContinuesAfterErrorsAndExpiry(t *testing.T) {
	l := new(fakeLog)
	l.record(200)
	l.endFile()
	first, second := l.record(200), l.record(200)
	r := l.reader(0)
	failure := errors.New("read failed")
	l.onRead = func() error { return failure }
	if r.Next(l.end()) || r.Err() != failure || r.Offset() != 0 {
		t.Fatalf("error %v at %d", r.Err(), r.Offset())
	}
	l.onRead = func() error { // retention deletes the file during the read
		l.min = fakeSegmentBytes
		l.onRead = nil
		return failure
	}
	wantRecords(t, r, second, first)
	wantRecords(t, r, l.end(), second)
	r.MoveTo(0)
	wantRecords(t, r, l.end(), first, second)
}

func TestRecordsReadsTheLiveLog(t *testing.T) {
	l := openLog(t, faultfs.New(), storetest.Settings("/s"))
	q := new(Sequence)
	var sent []message.PhyOffset
	for l.Wrote() < 5*storetest.SegmentBytes {
		sent = append(sent, appendBody(t, l, q, strings.Repeat("x", 37*len(sent))))
	}
	wantRecords(t, l.Records(0, nil), l.Wrote(), sent...)
}
