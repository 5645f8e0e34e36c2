package snapshot

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"strings"

	"peregrine/internal/dataformat"
	"peregrine/internal/message"
	"peregrine/store/datadir"
	"peregrine/store/format"
)

// A stream is a sequence of frames. Numbers are big-endian.
//
//	kind (1), length of the text (4), id (4), value (8), text, CRC-32C (4)
//
// The CRC covers all frames so far, so one that is lost, repeated or out of order fails too. The
// first frame is the header and the last the end; the others come in any order.
//
//	kind       text     id       value
//	header     history  version  From
//	file       path              size
//	data       content           offset in the last file; ascending
//	queue      topic    queue    next offset
//	light      name              next offset
//	tombstone  topic             log offset
//	confirmed                    Confirmed
//	end                          End
const (
	kindHeader    = 'H'
	kindFile      = 'F'
	kindData      = 'D'
	kindQueue     = 'Q'
	kindLight     = 'L'
	kindTombstone = 'T'
	kindConfirmed = 'C'
	kindEnd       = 'E'

	headBytes = 17
	sumBytes  = 4
)

var (
	be         = binary.BigEndian
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
)

// ErrCorrupt is matched by the error for a stream that is malformed or exceeds a limit.
var ErrCorrupt = errors.New("the snapshot is corrupt")

func corrupt(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrCorrupt, fmt.Sprintf(format, args...))
}

// Header begins a snapshot.
type Header struct {
	History string // of the tables
	// Version is the format version of the store. As in a store, 0 stands for the first version.
	Version int
	// From is the first log offset that recovery would replay on top of the files.
	From message.PhyOffset
}

// Queue is the next offset of a queue.
type Queue struct {
	Topic string
	ID    message.QueueID
	Next  message.QueueOffset
	Light bool
}

// Manifest describes a complete snapshot.
type Manifest struct {
	Header
	// The snapshot reflects only records before Confirmed, and names no log offset after End.
	Confirmed, End message.PhyOffset
	Files          []Entry
	Tombstones     map[string]message.PhyOffset
}

// Entry is a file of a snapshot.
type Entry struct {
	Path string
	Size int64
}

// Writer writes a stream. After an error all calls return it, so only that of End must be checked.
type Writer struct {
	w   io.Writer
	sum uint32
	buf []byte
	err error
}

// NewWriter begins a stream. It makes one call of w.Write per frame.
func NewWriter(w io.Writer, h Header) *Writer {
	s := &Writer{w: w}
	_ = s.frame(kindHeader, []byte(h.History), int32(max(h.Version, dataformat.First)), int64(h.From))
	return s
}

func (s *Writer) frame(kind byte, text []byte, id int32, value int64) error {
	if s.err != nil {
		return s.err
	}
	b := append(s.buf[:0], kind)
	b = be.AppendUint32(b, uint32(len(text)))
	b = be.AppendUint32(b, uint32(id))
	b = be.AppendUint64(b, uint64(value))
	b = append(b, text...)
	s.sum = crc32.Update(s.sum, castagnoli, b)
	s.buf = be.AppendUint32(b, s.sum)
	_, s.err = s.w.Write(s.buf)
	return s.err
}

// File adds a file with its content.
func (s *Writer) File(f *File) error {
	if err := s.frame(kindFile, []byte(f.Path), 0, f.Size); err != nil {
		return err
	}
	return f.EachChunk(dataBytesMax, func(offset int64, content []byte) error { return s.frame(kindData, content, 0, offset) })
}

// Queue adds a queue that has had a message.
func (s *Writer) Queue(q Queue) error {
	if q.Light {
		return s.frame(kindLight, []byte(q.Topic), 0, int64(q.Next))
	}
	return s.frame(kindQueue, []byte(q.Topic), int32(q.ID), int64(q.Next))
}

// Tombstone adds a deleted topic.
func (s *Writer) Tombstone(topic string, at message.PhyOffset) error {
	return s.frame(kindTombstone, []byte(topic), 0, int64(at))
}

// End completes the stream.
func (s *Writer) End(confirmed, end message.PhyOffset) error {
	_ = s.frame(kindConfirmed, nil, 0, int64(confirmed))
	return s.frame(kindEnd, nil, 0, int64(end))
}

// visitor gets the parts of a stream as they are verified. Any function may be nil.
type visitor struct {
	purpose Purpose // which files the stream may have
	header  func(Header) error
	file    func(Entry) error
	data    func(offset int64, content []byte) error
	queue   func(Queue) error
}

// decoder reads a stream, which may be hostile.
type decoder struct {
	r     io.Reader
	visit visitor
	sum   uint32
	buf   []byte

	// The current frame.
	kind  byte
	text  []byte
	id    int32
	value int64

	manifest       Manifest
	paths          map[string]bool
	pathBytes      int
	dataEnd        int64 // in the last file
	queues, lights int
}

// Verify reads a whole stream and keeps nothing but its manifest.
func Verify(r io.Reader, p Purpose) (*Manifest, error) { return decode(r, visitor{purpose: p}) }

func decode(r io.Reader, v visitor) (*Manifest, error) {
	d := &decoder{r: r, visit: v, paths: map[string]bool{}, manifest: Manifest{Tombstones: map[string]message.PhyOffset{}}}
	for first := true; d.kind != kindEnd; first = false {
		if err := d.readFrame(); err != nil {
			return nil, err
		}
		if first != (d.kind == kindHeader) {
			return nil, corrupt("the stream must have one header, at its start")
		}
		if err := d.takeFrame(); err != nil {
			return nil, err
		}
	}
	return &d.manifest, nil
}

func (d *decoder) read(n int) error {
	at := len(d.buf)
	d.buf = slices.Grow(d.buf, n)[:at+n]
	_, err := io.ReadFull(d.r, d.buf[at:])
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return corrupt("the stream ends early")
	}
	return err
}

func (d *decoder) readFrame() error {
	d.buf = d.buf[:0]
	if err := d.read(headBytes); err != nil {
		return err
	}
	d.kind = d.buf[0]
	d.id = int32(be.Uint32(d.buf[5:]))
	d.value = int64(be.Uint64(d.buf[9:]))
	length := be.Uint32(d.buf[1:])
	tooLong := length > dataBytesMax || (length > nameBytesMax && d.kind != kindData)
	if tooLong || d.id < 0 || d.value < 0 {
		return corrupt("a frame of kind %q has %d bytes, id %d and value %d", d.kind, length, d.id, d.value)
	}
	if err := d.read(int(length) + sumBytes); err != nil {
		return err
	}
	end := headBytes + int(length)
	d.text = d.buf[headBytes:end]
	d.sum = crc32.Update(d.sum, castagnoli, d.buf[:end])
	if d.sum != be.Uint32(d.buf[end:]) {
		return corrupt("wrong checksum")
	}
	return nil
}

func (d *decoder) takeFrame() error {
	switch d.kind {
	case kindHeader:
		return d.takeHeader()
	case kindFile:
		return d.takeFile()
	case kindData:
		return d.takeData()
	case kindQueue, kindLight:
		return d.takeQueue()
	case kindTombstone:
		return d.takeTombstone()
	case kindConfirmed:
		d.manifest.Confirmed = message.PhyOffset(d.value)
		return nil
	case kindEnd:
		d.manifest.End = message.PhyOffset(d.value)
		return nil
	}
	return corrupt("unknown frame %q", d.kind)
}

func (d *decoder) takeHeader() error {
	switch {
	case d.id < dataformat.First:
		return corrupt("the format version is %d", d.id)
	case d.id > dataformat.Store:
		return dataformat.Unknown("the snapshot", int(d.id), dataformat.Store)
	}
	d.manifest.Header = Header{History: string(d.text), Version: int(d.id), From: message.PhyOffset(d.value)}
	if d.visit.header == nil {
		return nil
	}
	return d.visit.header(d.manifest.Header)
}

func (d *decoder) takeFile() error {
	e := Entry{Path: string(d.text), Size: d.value}
	d.pathBytes += len(e.Path)
	switch {
	case !d.visit.purpose.includes(e.Path):
		return corrupt("%q is no state file", e.Path)
	case d.paths[e.Path]:
		return corrupt("the stream has %q twice", e.Path)
	case e.Size > fileBytesMax:
		return corrupt("%q has %d bytes", e.Path, e.Size)
	case d.pathBytes > pathsBytesMax:
		return corrupt("the stream has more than %d files", len(d.paths))
	}
	d.paths[e.Path] = true
	d.manifest.Files = append(d.manifest.Files, e)
	d.dataEnd = 0
	if d.visit.file == nil {
		return nil
	}
	return d.visit.file(e)
}

func (d *decoder) takeData() error {
	files, n := d.manifest.Files, int64(len(d.text))
	fitsLastFile := len(files) > 0 && d.value >= d.dataEnd && d.value <= files[len(files)-1].Size-n
	if n == 0 || !fitsLastFile {
		return corrupt("%d bytes at offset %d belong to no file", n, d.value)
	}
	d.dataEnd = d.value + n
	if d.visit.data == nil {
		return nil
	}
	return d.visit.data(d.value, d.text)
}

func (d *decoder) takeQueue() error {
	q := Queue{Topic: string(d.text), ID: message.QueueID(d.id), Next: message.QueueOffset(d.value), Light: d.kind == kindLight}
	valid := format.TopicCanBeStored(q.Topic)
	if q.Light {
		valid = message.IsLightName(q.Topic)
		d.lights++
	} else {
		d.queues++
	}
	switch {
	case !valid || q.Next == 0 || q.Next > offsetMax:
		return corrupt("queue %d of %q ends at %d", q.ID, q.Topic, q.Next)
	case d.queues > queuesMax || d.lights > lightQueuesMax:
		return corrupt("the stream has too many queues")
	case d.visit.queue == nil:
		return nil
	}
	return d.visit.queue(q)
}

func (d *decoder) takeTombstone() error {
	topic, all := string(d.text), d.manifest.Tombstones
	_, twice := all[topic]
	// Refuse a name with a line break, because the tombstones are saved in a file with one name per
	// line.
	isName := format.TopicCanBeStored(topic) || datadir.IsTakeoverEntry(topic)
	hasInvalidName := !isName || strings.Contains(topic, "\n")
	if twice || len(all) == datadir.TombstonesMax || hasInvalidName {
		return corrupt("tombstone %d is for %q", len(all)+1, topic)
	}
	all[topic] = message.PhyOffset(d.value)
	return nil
}

// encode writes a stream without content and queues.
func (m *Manifest) encode(w io.Writer) error {
	s := NewWriter(w, m.Header)
	for _, e := range m.Files {
		_ = s.frame(kindFile, []byte(e.Path), 0, e.Size)
	}
	return s.endAs(m)
}
