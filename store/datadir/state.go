package datadir

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"

	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// State is the content of peregrine.state. Apache RocketMQ ignores the file.
//
// A clean shutdown describes the whole directory; if it still matches, the next start need not read
// the log. A running store records the boot id, the run id and the durable end of each queue. After
// a crash these show whether the page cache survived and whether a queue has lost units.
//
// Numbers are big-endian i64. Strings have an i32 length prefix.
//
//	magic and version, flags (1: running, 2: all property CRCs), boot id (string), run id
//	log start, log end, tail checksum, newest store time
//	log file size, queue file size, checkpoint (48 bytes)
//	corrupt ranges found, ranges listed; for each:
//	    log offset, length, header CRC << 32 | kind, reason (string)
//	queues; for each:
//	    topic (string), id, start of the oldest file or -1, min, max, next, last unit (20 bytes)
//	clock steps, up to the checksum; for each: log offset, store time before it
//	CRC-32C of all preceding bytes
type State struct {
	Running                      bool
	AllPropertyCRCs              bool // the run had forceVerifyPropCRC
	SplitLog                     bool // the run had several log directories
	Boot                         string
	Run                          uint64 // 0 with Running set forces a full scan
	MinPhy, End                  message.PhyOffset
	TailCRC                      uint32
	LastStore                    message.Millis
	SegmentBytes, QueueFileBytes int64
	Checkpoint                   format.Checkpoint
	CorruptCount                 int64
	Corrupt                      []format.CorruptRange
	Queues                       []QueueState
	ClockSteps                   format.ClockSteps
}

// QueueState is a queue's entry in the state file. For a running store, Max is the durable end and
// Last is unset.
type QueueState struct {
	Topic          string
	ID             message.QueueID
	FirstFile      int64
	Min, Max, Next message.QueueOffset
	Last           format.Unit // the unit at max-1
}

const (
	StateName = "peregrine.state"
	// PowerCutName is an empty file that an operator adds to a restored snapshot of a volume. The
	// snapshot may lack unsynced writes, although the machine has not been restarted.
	PowerCutName = "peregrine.powercut"
	stateMagic   = 0x50455245_47520002 // "PEREGR", version 2
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var errStateFile = errors.New("the file peregrine.state, which shortens the recovery at a start, is corrupt")

// Encode returns the content of the state file.
func (st *State) Encode() []byte {
	b := make([]byte, 0, 256+len(st.Queues)*96)
	num := func(values ...int64) {
		for _, v := range values {
			b = binary.BigEndian.AppendUint64(b, uint64(v))
		}
	}
	text := func(s string) {
		b = binary.BigEndian.AppendUint32(b, uint32(len(s)))
		b = append(b, s...)
	}
	flags := int64(0)
	if st.Running {
		flags |= 1
	}
	if st.AllPropertyCRCs {
		flags |= 2
	}
	if st.SplitLog {
		flags |= 4
	}
	num(stateMagic, flags)
	text(st.Boot)
	num(int64(st.Run), int64(st.MinPhy), int64(st.End), int64(st.TailCRC), int64(st.LastStore), st.SegmentBytes, st.QueueFileBytes)
	var cp [format.CheckpointFieldBytes]byte
	st.Checkpoint.Encode(cp[:])
	b = append(b, cp[:]...)
	num(st.CorruptCount, int64(len(st.Corrupt)))
	for _, d := range st.Corrupt {
		num(int64(d.Phy), d.Bytes, int64(d.HeaderCRC)<<32|int64(d.Kind))
		text(d.Reason)
	}
	num(int64(len(st.Queues)))
	for i := range st.Queues {
		q := &st.Queues[i]
		text(q.Topic)
		num(int64(q.ID), q.FirstFile, int64(q.Min), int64(q.Max), int64(q.Next))
		var unit [format.UnitBytes]byte
		format.EncodeUnit(unit[:], q.Last)
		b = append(b, unit[:]...)
	}
	for _, step := range st.ClockSteps {
		num(int64(step.Phy), int64(step.Before))
	}
	num(int64(crc32.Checksum(b, castagnoli)))
	return b
}

// stateReader decodes fields in sequence. After a short read it returns zero values.
type stateReader struct {
	b     []byte
	short bool
}

func (r *stateReader) bytes(n int64) []byte {
	if n < 0 || n > int64(len(r.b)) {
		r.short = true
		r.b = nil
		return nil
	}
	head := r.b[:n]
	r.b = r.b[n:]
	return head
}

func (r *stateReader) num() int64 {
	if b := r.bytes(8); b != nil {
		return int64(binary.BigEndian.Uint64(b))
	}
	return 0
}

func (r *stateReader) text() string {
	if b := r.bytes(4); b != nil {
		return string(r.bytes(int64(binary.BigEndian.Uint32(b))))
	}
	return ""
}

func decodeState(b []byte) (*State, error) {
	if len(b) < 16 {
		return nil, errStateFile
	}
	body := b[:len(b)-8]
	if binary.BigEndian.Uint64(b[len(body):]) != uint64(crc32.Checksum(body, castagnoli)) {
		return nil, errStateFile
	}
	if magic := binary.BigEndian.Uint64(b); magic > stateMagic && magic>>16 == stateMagic>>16 {
		return nil, dataformat.Unknown("the file", int(uint16(magic)), stateMagic&0xffff)
	} else if magic != stateMagic {
		return nil, errStateFile
	}
	r := &stateReader{b: body[8:]}
	flags := r.num()
	st := &State{Running: flags&1 != 0, AllPropertyCRCs: flags&2 != 0, SplitLog: flags&4 != 0, Boot: r.text(), Run: uint64(r.num())}
	st.MinPhy = message.PhyOffset(r.num())
	st.End = message.PhyOffset(r.num())
	st.TailCRC = uint32(r.num())
	st.LastStore = message.Millis(r.num())
	st.SegmentBytes = r.num()
	st.QueueFileBytes = r.num()
	if cp := r.bytes(format.CheckpointFieldBytes); cp != nil {
		st.Checkpoint = format.DecodeCheckpoint(cp)
	}
	st.CorruptCount = r.num()
	for n := r.num(); n > 0 && !r.short; n-- {
		d := format.CorruptRange{Phy: message.PhyOffset(r.num()), Bytes: r.num()}
		crcAndKind := r.num()
		d.HeaderCRC = uint32(crcAndKind >> 32)
		d.Kind = format.CorruptKind(crcAndKind)
		d.Reason = r.text()
		st.Corrupt = append(st.Corrupt, d)
	}
	for n := r.num(); n > 0 && !r.short; n-- {
		q := QueueState{Topic: r.text(), ID: message.QueueID(r.num()), FirstFile: r.num()}
		q.Min = message.QueueOffset(r.num())
		q.Max = message.QueueOffset(r.num())
		q.Next = message.QueueOffset(r.num())
		if unit := r.bytes(format.UnitBytes); unit != nil {
			q.Last = format.DecodeUnit(unit)
		}
		st.Queues = append(st.Queues, q)
	}
	for len(r.b) > 0 {
		st.ClockSteps = append(st.ClockSteps, format.ClockStep{Phy: message.PhyOffset(r.num()), Before: message.Millis(r.num())})
	}
	if r.short {
		return nil, errStateFile
	}
	return st, nil
}

// ReadState returns nil without an error when there is no state file.
func ReadState(fsys sysio.FS, root string) (*State, error) {
	path := filepath.Join(root, StateName)
	info, err := fsys.Stat(path)
	if err != nil {
		return nil, sysio.IgnoreMissing(err)
	}
	if info.Size > stateBytesMax {
		return nil, fmt.Errorf("%s has %d bytes: %w", path, info.Size, errStateFile)
	}
	b, err := sysio.ReadFile(fsys, path)
	if err != nil {
		return nil, err
	}
	st, err := decodeState(b)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if _, err := fsys.Stat(filepath.Join(root, PowerCutName)); err == nil {
		st.Boot = ""
	}
	return st, nil
}

// MayHaveLostWrites reports whether the machine may have been restarted since st was written.
// st may be nil: a full disk leaves no state file.
func (st *State) MayHaveLostWrites(fsys sysio.FS) bool {
	return st == nil || st.Boot == "" || st.Boot != BootID(fsys)
}

// BootID identifies the current boot of the machine. It returns "" if unknown, in which case
// recovery does not trust the page cache.
func BootID(fsys sysio.FS) string {
	if f, ok := fsys.(interface{ BootID() (string, error) }); ok {
		if id, err := f.BootID(); err == nil {
			return id
		}
	}
	return ""
}

// TailChecksum returns the checksum of the last bytes before end, skipping the zeros after an
// end-of-file mark. Records contain their time and offset, so equal checksums identify the same
// tail.
func TailChecksum(fsys sysio.FS, segments format.Segments, end message.PhyOffset) (uint32, error) {
	f := segments.At(end - 1)
	if f == nil {
		return 0, nil
	}
	file, err := fsys.OpenFile(f.Path, os.O_RDONLY, 0)
	if err != nil {
		return 0, err
	}
	defer file.Close()
	at, buf := int64(end-f.Start), make([]byte, stateTailBytes)
	for used := 0; at > 0 && used == 0; at += int64(used) {
		n := min(at, stateTailBytes)
		at -= n
		if _, err := file.ReadAt(buf[:n], at); err != nil {
			return 0, err
		}
		used = base.TrimmedLen(buf[:n])
	}
	buf = buf[:min(at, stateTailBytes)]
	if _, err := file.ReadAt(buf, at-int64(len(buf))); err != nil {
		return 0, err
	}
	return crc32.Checksum(buf, castagnoli), nil
}

// WriteState replaces the state file atomically and durably.
func WriteState(fsys sysio.FS, root string, st *State) error {
	return sysio.AtomicWriteFile(fsys, filepath.Join(root, StateName), st.Encode(), false)
}
