package commitlog

import (
	"cmp"
	"io"
	"sort"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// Source is where a Reader gets its bytes. CommitLog.Records supplies the usual one.
type Source interface {
	// MinPhy returns the start of the log.
	MinPhy() message.PhyOffset
	// Block returns the n bytes at phy, which are in one file, or fewer if the log ends before.
	// They must stay valid until the next call.
	Block(phy message.PhyOffset, n int) ([]byte, error)
}

// ReaderOptions describe the log that a Reader walks.
type ReaderOptions struct {
	SegmentBytes int64                 // the size of a log file
	BlockBytes   int64                 // the size of one read, unless a record is larger
	Corrupt      []format.CorruptRange // from recovery, in log order
}

// Reader returns the records of the live log in order. It skips gaps, end-of-file marks, corrupt
// ranges and files that have expired, and holds one block or one large record in memory. It checks
// no CRC. It belongs to one goroutine and may wait for the disk.
//
//	r := st.Records(from)
//	for r.Next(end) {
//		visit(&r.View)
//	}
//	return r.Err()
//
// A caller that works on several records at once uses ReadBlock and NextInBlock in place of Next.
//
// Three other places walk the log. The reader of package dispatch and the builder of package tiered
// are tuned for every byte that is written, and must account for the bytes that a Reader silently
// skips. format.Scanner reads the files of a log that is not open, and finds the corrupt ranges in
// the first place.
type Reader struct {
	// View is the current record. Its slices are valid until the next block is read.
	View message.View
	// Unreadable, if not nil, is told of skipped bytes that are not in a known corrupt range.
	Unreadable func(from, to message.PhyOffset)

	source Source
	opts   ReaderOptions
	at     message.PhyOffset // of the first byte that is neither returned nor skipped
	rest   []byte            // of the block, from at on
	record []byte
	err    error
}

// NewReader returns a Reader that begins at from, which must be the start of a record, a gap or a
// file, or lie in a corrupt range or before the start of the log.
func NewReader(source Source, opts ReaderOptions, from message.PhyOffset) *Reader {
	return &Reader{source: source, opts: opts, at: from}
}

// Records returns a Reader that copies the log from the offset from on; see NewReader.
func (l *CommitLog) Records(from message.PhyOffset, corrupt []format.CorruptRange) *Reader {
	opts := ReaderOptions{SegmentBytes: l.set.SegmentBytes, BlockBytes: readerBlockBytes, Corrupt: corrupt}
	return NewReader(&copiedBlocks{CommitLog: l}, opts, from)
}

// copiedBlocks is a Source whose caller may block between records, which it could not do with a
// slice of the mapping.
type copiedBlocks struct {
	*CommitLog
	buf []byte
}

func (c *copiedBlocks) Block(phy message.PhyOffset, n int) (_ []byte, err error) {
	c.buf, err = c.ReadAtMost(c.buf[:0], phy, n)
	return c.buf, err
}

// Next advances to the next record that ends at or before end. It returns false if there is none or
// a read failed; see Err. It may be called again, also with a later end, unless end was inside a
// record.
func (r *Reader) Next(end message.PhyOffset) bool {
	r.err = nil
	for !r.NextInBlock() {
		if r.at >= end {
			return false
		}
		r.err = r.ReadBlock(end)
		if r.err != nil {
			return false
		}
	}
	return true
}

// Err returns the error with which the last call of Next failed, or nil.
func (r *Reader) Err() error { return r.err }

// Record returns the bytes of the current record. They are valid as long as View.
func (r *Reader) Record() []byte { return r.record }

// Offset returns the log offset at which reading continues.
func (r *Reader) Offset() message.PhyOffset { return r.at }

// MoveTo drops the block and continues at phy, for which the rules of NewReader hold.
func (r *Reader) MoveTo(phy message.PhyOffset) {
	r.at = phy
	r.rest = nil
	r.record = nil
}

// ReadBlock reads the next block before end. If no record begins at Offset, it advances to where
// one may begin and leaves the block empty. After an error it can be repeated.
//
// hot: 0 allocs besides those of the Source.
func (r *Reader) ReadBlock(end message.PhyOffset) error {
	r.MoveTo(max(r.at, r.source.MinPhy()))
	if r.at >= end {
		return nil
	}

	// End the block before the next known corrupt range. A record with a corrupt header would parse
	// like a valid record, and be returned.
	segment := message.PhyOffset(r.opts.SegmentBytes)
	fileEnd := r.at - r.at%segment + segment
	stop := min(end, fileEnd)
	if corrupt, ok := r.nextCorrupt(); ok {
		if corrupt.Phy <= r.at {
			r.at = corrupt.Phy + message.PhyOffset(corrupt.Bytes)
			return nil
		}
		stop = min(stop, corrupt.Phy)
	}

	block, err := r.readWholeRecord(int64(stop - r.at))
	if len(block) == 0 {
		if r.at < r.source.MinPhy() {
			return nil // retention deleted the file during the read
		}
		return cmp.Or(err, io.ErrUnexpectedEOF)
	}

	err = message.ParseView(block, &r.View)
	if err == message.ErrGap || (err == nil && r.View.PhyOffset == r.at) {
		r.rest = block
		return nil
	}
	// Skip all the padding after an end-of-file mark, even past end. A slave can acknowledge an
	// offset inside the padding, and the next read would take its zeros for corruption.
	if err == message.ErrBlank {
		r.at = fileEnd
		return nil
	}
	// The bytes here cannot be parsed. Nothing then says where the next record is, so skip to the
	// next known boundary: the end of the file, a corrupt range, or end.
	if r.Unreadable != nil {
		r.Unreadable(r.at, stop)
	}
	r.at = stop
	return nil
}

// nextCorrupt returns the first corrupt range that ends after Offset.
func (r *Reader) nextCorrupt() (format.CorruptRange, bool) {
	ranges := r.opts.Corrupt
	i := sort.Search(len(ranges), func(i int) bool { return ranges[i].Phy+message.PhyOffset(ranges[i].Bytes) > r.at })
	if i == len(ranges) {
		return format.CorruptRange{}, false
	}
	return ranges[i], true
}

// readWholeRecord reads a block of at most limit bytes at Offset. If the first record is larger
// than a block, it reads exactly that record.
func (r *Reader) readWholeRecord(limit int64) ([]byte, error) {
	block, err := r.source.Block(r.at, int(min(r.opts.BlockBytes, limit)))
	// Read a larger block only if the header has this very log offset in it. Otherwise garbage
	// could pass for the size of a record, and cause a huge allocation.
	if !format.HasPhyOffset(block, r.at) || message.ParseView(block, &r.View) != message.ErrTornTail {
		return block, err
	}
	if size := int64(r.View.Size); size <= limit {
		return r.source.Block(r.at, int(size))
	}
	return block, err
}

// NextInBlock advances to the next record of the block, and returns false if there is none. The
// earlier records of the block stay valid.
//
// hot: 0 allocs.
func (r *Reader) NextInBlock() bool {
	for {
		err := message.ParseView(r.rest, &r.View)
		isRecord := err == nil && r.View.PhyOffset == r.at
		if !isRecord && err != message.ErrGap {
			// Usually the record is just cut off by the end of the block. Drop the block; the next
			// ReadBlock begins at this record and finds out whether it is valid.
			r.MoveTo(r.at)
			return false
		}
		r.record = r.rest[:r.View.Size]
		r.rest = r.rest[r.View.Size:]
		r.at += message.PhyOffset(r.View.Size)
		if isRecord {
			return true
		}
	}
}
