package moved

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// A file has five parts. All numbers are big-endian.
//
//	records    the bytes from the log, in the order of the log
//	entries    one for each unit of a queue, sorted by the queue's key and then by queue offset
//	log order  for each record, the number of one of its entries, in the order of the log
//	runs       one for each queue: its name, and the offsets and bytes that it has in this file
//	footer     the sizes of the other parts, and the highest store time
//
// A record that is in several queues, such as a light queue and its own queue, is stored once.
const (
	entryBytes    = 56
	numberBytes   = 4
	runFixedBytes = 50
	footerBytes   = 36
	magic         = 0x50474d56 // "PGMV"
)

var (
	be         = binary.BigEndian
	castagnoli = crc32.MakeTable(crc32.Castagnoli)

	errCorrupt = errors.New("a checksum or a size is wrong")
)

func checksum(b []byte) uint32 { return crc32.Checksum(b, castagnoli) }

// Name identifies a queue. For a light queue, Topic is the name of that light queue.
type Name struct {
	Topic   string
	ID      message.QueueID
	IsLight bool
}

// storedID is ID, or lightID.
func (n Name) storedID() uint32 {
	if n.IsLight {
		return lightID
	}
	return uint32(n.ID)
}

const lightID = 1 << 31

// key stands for the name in an entry. It is a cryptographic hash, so that a tenant cannot choose a
// name that has the key of another tenant's queue.
func (n Name) key() uint64 {
	sum := sha256.Sum256(be.AppendUint32([]byte(n.Topic), n.storedID()))
	return be.Uint64(sum[:])
}

// Entry is a unit of a queue. The inner units of a batch record have entries too, without bytes.
type Entry struct {
	Queue  *Name // shared by the entries of a queue
	Offset message.QueueOffset
	Unit   format.Unit
	Stored message.Millis // set when the entry is written

	key      uint64
	position uint32 // of the record in its file
	sum      uint32 // of the record
}

// Bytes returns the space that the entry takes in a file, with its record.
func (e *Entry) Bytes() int64 {
	if e.Unit.IsInner() {
		return entryBytes
	}
	return entryBytes + numberBytes + int64(e.Unit.Size)
}

func (e *Entry) appendTo(b []byte) []byte {
	start := len(b)
	for _, n := range [...]uint64{e.key, uint64(e.Offset), uint64(e.Unit.Phy), uint64(e.Unit.Tags), uint64(e.Stored)} {
		b = be.AppendUint64(b, n)
	}
	for _, n := range [...]uint32{uint32(e.Unit.Size), e.position, e.sum} {
		b = be.AppendUint32(b, n)
	}
	return be.AppendUint32(b, checksum(b[start:]))
}

// decodeEntry leaves Queue nil. ok is false if the entry is corrupt.
func decodeEntry(b []byte) (e Entry, ok bool) {
	e.key = be.Uint64(b)
	e.Offset = message.QueueOffset(be.Uint64(b[8:]))
	e.Unit.Phy = message.PhyOffset(be.Uint64(b[16:]))
	e.Unit.Tags = message.TagsCode(be.Uint64(b[24:]))
	e.Stored = message.Millis(be.Uint64(b[32:]))
	e.Unit.Size = int32(be.Uint32(b[40:]))
	e.position = be.Uint32(b[44:])
	e.sum = be.Uint32(b[48:])
	return e, be.Uint32(b[52:]) == checksum(b[:52]) && e.Unit.Valid() && e.Offset >= 0
}

// Run describes the entries of one queue in a file. Its offsets can have gaps.
type Run struct {
	Name
	First, End        message.QueueOffset
	FirstPhy, LastPhy message.PhyOffset
	Entries           int64
	Bytes             int64 // the sum of Entry.Bytes
}

func (r *Run) appendTo(b []byte) []byte {
	for _, n := range [...]int64{int64(r.First), int64(r.End), int64(r.FirstPhy), int64(r.LastPhy), r.Bytes} {
		b = be.AppendUint64(b, uint64(n))
	}
	b = be.AppendUint32(b, uint32(r.Entries))
	b = be.AppendUint32(b, r.storedID())
	b = be.AppendUint16(b, uint16(len(r.Topic)))
	return append(b, r.Topic...)
}

func decodeRuns(b []byte) (runs []Run, _ error) {
	for len(b) > 0 {
		if len(b) < runFixedBytes || len(b) < runFixedBytes+int(be.Uint16(b[48:])) {
			return nil, errCorrupt
		}
		end := runFixedBytes + int(be.Uint16(b[48:]))
		id := be.Uint32(b[44:])
		r := Run{
			First: message.QueueOffset(be.Uint64(b)), End: message.QueueOffset(be.Uint64(b[8:])),
			FirstPhy: message.PhyOffset(be.Uint64(b[16:])), LastPhy: message.PhyOffset(be.Uint64(b[24:])),
			Bytes: int64(be.Uint64(b[32:])), Entries: int64(be.Uint32(b[40:])),
			Name: Name{Topic: string(b[runFixedBytes:end]), ID: message.QueueID(id &^ lightID), IsLight: id == lightID},
		}
		if r.First < 0 || r.End <= r.First || id > lightID {
			return nil, errCorrupt
		}
		runs = append(runs, r)
		b = b[end:]
	}
	return runs, nil
}

// footer has the sizes of a file's parts.
type footer struct {
	recordBytes, entries, records, runBytes int64
	runSum                                  uint32
	newest                                  message.Millis
}

// Entries returns the number of entries.
func (f footer) Entries() int64 { return f.entries }

// Newest returns the highest store time of the records.
func (f footer) Newest() message.Millis { return f.newest }

func (f footer) orderAt() int64 { return f.recordBytes + f.entries*entryBytes }
func (f footer) runsAt() int64  { return f.orderAt() + f.records*numberBytes }

// Size returns the size of the file.
func (f footer) Size() int64 { return f.runsAt() + f.runBytes + footerBytes }

func (f footer) appendTo(b []byte) []byte {
	start := len(b)
	for _, n := range [...]uint32{magic, uint32(f.recordBytes), uint32(f.entries), uint32(f.records), uint32(f.runBytes), f.runSum} {
		b = be.AppendUint32(b, n)
	}
	b = be.AppendUint64(b, uint64(f.newest))
	return be.AppendUint32(b, checksum(b[start:]))
}

func readFooter(file sysio.File) (f footer, _ error) {
	size, err := file.Size()
	if err != nil {
		return f, err
	}
	var b [footerBytes]byte
	if size < footerBytes {
		return f, errCorrupt
	}
	if err := readFull(file, b[:], size-footerBytes); err != nil {
		return f, err
	}
	number := func(at int) int64 { return int64(be.Uint32(b[at:])) }
	f = footer{recordBytes: number(4), entries: number(8), records: number(12), runBytes: number(16), runSum: be.Uint32(b[20:])}
	f.newest = message.Millis(be.Uint64(b[24:]))
	if be.Uint32(b[:]) != magic || be.Uint32(b[32:]) != checksum(b[:32]) || f.Size() != size {
		return f, errCorrupt
	}
	return f, nil
}

func readRuns(file sysio.File, f footer) ([]Run, error) {
	b := make([]byte, f.runBytes)
	if err := readFull(file, b, f.runsAt()); err != nil {
		return nil, err
	}
	if checksum(b) != f.runSum {
		return nil, errCorrupt
	}
	return decodeRuns(b)
}

func readFull(file sysio.File, b []byte, at int64) error {
	if n, err := file.ReadAt(b, at); n < len(b) {
		if err == io.EOF {
			err = io.ErrUnexpectedEOF
		}
		return fmt.Errorf("read %s at byte %d: %w", file.Name(), at, err)
	}
	return nil
}
