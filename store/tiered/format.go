package tiered

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"math/bits"
	"slices"
	"strings"
	"sync"

	"github.com/klauspost/compress/zstd"

	"peregrine/internal/message"
	"peregrine/store/format"
	files "peregrine/store/snapshot"
)

// The name of an object is KIND/epoch-sequence-from-to-hours-part, where from and to are log
// offsets. The number of an epoch is its generation, followed by six random digits. The kinds are:
//
//   - epoch is the claim of a writer: cluster, broker and format version. In its name, from and to
//     are the last earlier round that counts.
//   - data has about 4 MiB of blocks of one round and one retention time. The last such object also
//     has their index of key hashes and log offsets.
//   - round is the commit. It has each block's queue, offsets, times and checksum, the gaps so far,
//     and the newest snapshot that needs no later record.
//   - state is a snapshot's list of files, queue offsets and tombstones, or up to 4 MiB of one
//     file. Snapshots share unchanged pieces.
//
// A block has up to 1 MiB of one queue's records, unchanged. Blocks, pieces and the JSON documents
// are frames, and each page of an index has a CRC-32C. Records that only a restore needs, such as
// those of timers and deleted topics, have the retention time 0. Fillers replace a corrupt range of
// the log.
//
// The local manifest in peregrine.tier/ lists the blocks of each queue. It has 156 bytes for each
// block, and only the heads of each queue's list are in memory.

// formatVersion is the version of the tier's format. It is stored in each writer's claim (epoch),
// and in the local state.
const formatVersion = 1

// ErrCorrupt is matched by the errors about data that fails its checksum or makes no sense.
var ErrCorrupt = errors.New("corrupt data")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func checksum(b []byte) uint32 { return crc32.Checksum(b, castagnoli) }

// A frame is a CRC-32C of the rest (4), a codec (1), the length of the content (4) and the encoded
// content. Every object except an index is a sequence of frames.
const (
	frameHeaderBytes = 9
	codecNone        = 0
	codecZstd        = 1
)

var (
	encoder = sync.OnceValue(func() *zstd.Encoder {
		e, _ := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1),
			zstd.WithEncoderCRC(false), zstd.WithWindowSize(blockBytes))
		return e
	})
	decoder = sync.OnceValue(func() *zstd.Decoder {
		d, _ := zstd.NewReader(nil, zstd.WithDecodeAllCapLimit(true), zstd.WithDecoderMaxMemory(message.RecordBytesMax))
		return d
	})
)

// beginFrame appends space for a header. The caller appends the content and calls endFrame.
func beginFrame(dst []byte) []byte { return append(dst, make([]byte, frameHeaderBytes)...) }

// endFrame completes the frame that begins at b[at]. With compress, it compresses the content if
// that saves an eighth.
func endFrame(b []byte, at int, compress bool) []byte {
	content := b[at+frameHeaderBytes:]
	binary.BigEndian.PutUint32(b[at+5:], uint32(len(content)))
	if compress {
		// The compressed bytes go after the content, and then replace it.
		if packed := encoder().EncodeAll(content, b[len(b):]); len(packed) < len(content)-len(content)/8 {
			b = append(b[:at+frameHeaderBytes], packed...)
			b[at+4] = codecZstd
		}
	}
	binary.BigEndian.PutUint32(b[at:], checksum(b[at+4:]))
	return b
}

func frameOf(content []byte, compress bool) []byte {
	return endFrame(append(beginFrame(make([]byte, 0, frameHeaderBytes+len(content))), content...), 0, compress)
}

// openFrame returns the content of a frame, which may alias it.
func openFrame(frame []byte, bytesMax int) ([]byte, error) {
	if len(frame) < frameHeaderBytes || binary.BigEndian.Uint32(frame) != checksum(frame[4:]) {
		return nil, fmt.Errorf("%w: wrong checksum", ErrCorrupt)
	}
	content := frame[frameHeaderBytes:]
	size := int64(binary.BigEndian.Uint32(frame[5:]))
	var err error

	// The size is checked before it is allocated, and the decoder stops at that capacity.
	if frame[4] == codecZstd && size <= int64(bytesMax) {
		content, err = decoder().DecodeAll(content, make([]byte, 0, size))
	}
	isUndecodable := err != nil || frame[4] > codecZstd
	if isUndecodable || size > int64(bytesMax) || int64(len(content)) != size {
		return nil, fmt.Errorf("%w: invalid frame", ErrCorrupt)
	}
	return content, nil
}

// document is a value that is stored as one frame of JSON.
type document interface{ valid() bool }

func encodeDocument(d document) []byte {
	text, err := json.Marshal(d)
	if err != nil {
		panic("BUG: tiered: " + err.Error())
	}
	return frameOf(text, len(text) > 64<<10)
}

func decodeDocument(frame []byte, d document) error {
	text, err := openFrame(frame, documentBytesMax)
	if err == nil && (json.Unmarshal(text, d) != nil || !d.valid()) {
		err = fmt.Errorf("%w: invalid content", ErrCorrupt)
	}
	return err
}

// The kinds of objects.
const (
	kindEpoch = "epoch"
	kindRound = "round"
	kindData  = "data"
	kindState = "state"
)

// stamp is the part of an object's name that orders the uploads: the epoch with which the writer
// has claimed the tier, and a counter. Each attempt has a new stamp, so no object is ever
// rewritten.
type stamp struct{ Epoch, Seq int64 }

func (a stamp) before(b stamp) bool {
	return a.Epoch < b.Epoch || (a.Epoch == b.Epoch && a.Seq < b.Seq)
}

// name is the name of an object: its kind, and these numbers in order.
type name struct {
	stamp
	// From and To are the range of the log that a round or its data covers. For an epoch they are
	// the stamp of the last round before it.
	From, To int64
	// Hours is the retention time of the topics in a data object, or 0 if they are needed only for
	// a restore. Part numbers the data objects of a round or the pieces of a snapshot.
	Hours, Part int64
}

const nameFormat = "%016d-%012d-%d-%d-%d-%d"

func (n name) in(kind string) string {
	return kind + "/" + fmt.Sprintf(nameFormat, n.Epoch, n.Seq, n.From, n.To, n.Hours, n.Part)
}

// parseName is the inverse of name.in. temporary is set for the leftover of an interrupted Put.
func parseName(text string) (n name, temporary, ok bool) {
	text, temporary = strings.CutSuffix(text, ".tmp")
	kind, rest, _ := strings.Cut(text, "/")
	_, err := fmt.Sscanf(rest, "%d-%d-%d-%d-%d-%d", &n.Epoch, &n.Seq, &n.From, &n.To, &n.Hours, &n.Part)

	// Accept a name only if formatting the parsed numbers gives the same text. The garbage
	// collection deletes what this function accepts, and must never delete a file that peregrine
	// has not written.
	return n, temporary, err == nil && n.in(kind) == text && min(n.Epoch, n.Seq, n.From, n.To, n.Hours, n.Part) >= 0
}

// epoch is the content of the object with which a broker or a restore claims to be the tier's only
// writer.
type epoch struct {
	Version         int
	Cluster, Broker string
	SegmentBytes    int64
	Writer          string // identifies a store directory
	MasterEpoch     int32  // in controller mode
}

func (e *epoch) valid() bool {
	// An epoch with another format version passes this check, so that history reports the wrong
	// version and not corrupt data.
	return e.Version != formatVersion || (e.Writer != "" && e.SegmentBytes > 0)
}

// round is the commit object of one upload. It adds the log from From to To to the tier, and lists
// the blocks that hold those records.
type round struct {
	name
	// Since is the log offset from which the tier has the log without a gap. A gap arises if log
	// files are deleted before their upload.
	Since int64
	// Last identifies the last record before To, so that a broker can tell that the log is its own.
	Last recordID
	Runs []run
	Snap *snapshotRef `json:",omitempty"` // the newest that depends on no later record
	Lost int64        // bytes of all gaps so far
	Gaps int64
	// Deleted has the log offsets at which topics were deleted, for the deletions that Snap may
	// lack.
	Deleted map[string]message.PhyOffset `json:",omitempty"`
}

// recordID identifies a record by its log offset, its size and the CRC-32C of all its bytes.
type recordID struct {
	At, Size int64
	CRC      uint32
}

// run lists the blocks that one upload (round) has of one queue. Other kinds of run have the
// records that only a restore needs, or an index of keys.
type run struct {
	Kind  runKind
	Topic string          `json:",omitempty"`
	Queue message.QueueID `json:",omitempty"`
	// Born is the log offset of the queue's first uploaded record. It changes if the queue is
	// deleted and created again. Newest is the log offset of the run's last record.
	Born, Newest int64
	Hours        int64
	Blocks       []block
}

type runKind uint8

const (
	runQueue runKind = iota // consumers can read it
	runOther                // records that only a restore needs
	runIndex                // of the runs with the same Hours; its one block has End pages
)

// block is a frame of records, or a whole index.
type block struct {
	First, End         message.QueueOffset
	Oldest, Newest     message.Millis
	Part, Offset, Size int64
	CRC                uint32 // the first four bytes of the frame
}

func (r *round) valid() bool {
	// These values become sizes of allocations, indexes of slices and names of directories.
	isOrdered := 0 <= r.Since && r.Since <= r.From && r.From <= r.To
	hasValidLast := r.Last.At >= 0 && r.Last.Size >= 0 && r.Last.Size <= message.RecordBytesMax
	ok := isOrdered && hasValidLast
	for _, run := range r.Runs {
		isWellFormed := run.Kind <= runIndex && run.Hours >= 0 && len(run.Blocks) > 0
		hasValidQueue := run.Kind != runQueue || (format.TopicCanBeStored(run.Topic) && run.Queue >= 0)
		ok = ok && isWellFormed && hasValidQueue
		for _, b := range run.Blocks {
			hasValidOffsets := b.First >= 0 && b.End >= b.First
			hasValidExtent := min(b.Part, b.Offset, b.Size-1) >= 0 && max(b.Offset, b.Size) <= 2*message.RecordBytesMax
			hasValidPages := run.Kind != runIndex || (b.End > 0 && int64(b.End) <= b.Size/pageRefBytes)
			ok = ok && hasValidOffsets && hasValidExtent && hasValidPages
		}
	}
	return ok
}

// object returns the name of the object that holds b.
func (r *round) object(run *run, b *block) name {
	n := r.name
	n.Hours = run.Hours
	n.Part = b.Part
	return n
}

// snapshotRef names a snapshot.
type snapshotRef struct {
	Name name
	// A restore needs the log from Begin on. The files were read while the log grew from Taken to
	// Needs.
	Begin, Taken, Needs int64
}

// snapshot is what a restore needs besides the log: the state files, the offsets of the queues, and
// the deletions of topics.
type snapshot struct {
	Files   []stateFile
	Queues  []queueRow
	Deleted map[string]message.PhyOffset
	Steps   format.ClockSteps `json:",omitempty"`
}

type stateFile struct {
	Path   string // relative to the store directory, with slashes
	Size   int64
	Chunks []chunk // in order; the rest is zeros
}

type chunk struct {
	Offset int64
	Name   name
	Sum    string // SHA-256 of the content
}

// queueRow has the offsets of a queue. Born is -1 if the tier serves none of its messages.
type queueRow struct {
	Topic       string
	Queue       message.QueueID
	Born        int64
	First, Next message.QueueOffset
}

func (s *snapshot) valid() bool {
	for _, f := range s.Files {
		outside := func(c chunk) bool { return c.Offset < 0 || c.Offset >= f.Size }
		if !files.ForTier.Accepts(f.Path) || f.Size < 0 || slices.ContainsFunc(f.Chunks, outside) {
			return false
		}
	}
	return !slices.ContainsFunc(s.Queues, func(q queueRow) bool { return !format.TopicCanBeStored(q.Topic) || q.Queue < 0 || q.Next < 0 })
}

// An index maps the hashes of keys and log offsets to blocks. It begins with the offset (4), length
// (4) and CRC-32C (4) of each page. A page is a list of a hash (4) and the number of a block within
// the round (4). The CRC covers the page, and is inverted so that zeros are invalid.
const (
	pageRefBytes = 12
	keyBytes     = 8
)

type indexKey struct{ hash, block uint32 }

// positionHash is the key under which an index has the record at a log offset. The multiplication
// spreads offsets that are multiples of one record size.
func positionHash(phy message.PhyOffset) uint32 {
	return uint32(uint64(phy) * 0x9e3779b97f4a7c15 >> 32)
}

// pageOf mixes the hash first, because Java's hashes of similar keys share their high bits.
func pageOf(hash uint32, pages int64) int64 {
	page, _ := bits.Mul32(hash*0x9e3779b1, uint32(pages))
	return int64(page)
}

// appendIndex appends the index of keys, in linear time, and returns its number of pages.
func appendIndex(dst []byte, keys []indexKey) ([]byte, int64) {
	pages := int64(len(keys)/pageKeys + 1)

	// This is a counting sort: next has first the size of each page, and then where its next key
	// goes.
	next := make([]int, pages)

	for _, k := range keys {
		next[pageOf(k.hash, pages)] += keyBytes
	}

	start := len(dst)
	at := int(pages) * pageRefBytes
	dst = slices.Grow(dst, at+len(keys)*keyBytes)[:start+at+len(keys)*keyBytes]
	b := dst[start:]
	for i, size := range next {
		binary.BigEndian.PutUint32(b[i*pageRefBytes:], uint32(at))
		binary.BigEndian.PutUint32(b[i*pageRefBytes+4:], uint32(size))
		next[i] = at
		at += size
	}

	// The keys keep their order, so the blocks of one hash ascend within its page.
	for _, k := range keys {
		at := &next[pageOf(k.hash, pages)]
		binary.BigEndian.PutUint64(b[*at:], uint64(k.hash)<<32|uint64(k.block))
		*at += keyBytes
	}
	for i, end := range next {
		binary.BigEndian.PutUint32(b[i*pageRefBytes+8:], ^checksum(b[binary.BigEndian.Uint32(b[i*pageRefBytes:]):end]))
	}
	return dst, pages
}

// readPage returns a page of an index of size bytes. read returns exactly a range of that index.
func readPage(page, size int64, read func(offset, n int64) ([]byte, error)) ([]byte, error) {
	ref, err := read(page*pageRefBytes, pageRefBytes)
	if err != nil {
		return nil, err
	}
	offset, n := int64(binary.BigEndian.Uint32(ref)), int64(binary.BigEndian.Uint32(ref[4:]))
	var keys []byte

	// The page's offset and length have not been verified by the checksum yet, so they must not
	// cause a read outside the index. An empty page is not read, because the object store cannot be
	// asked for an empty range.
	if n > 0 && offset+n <= size {
		if keys, err = read(offset, n); err != nil {
			return nil, err
		}
	}
	if offset+n > size || n%keyBytes != 0 || ^checksum(keys) != binary.BigEndian.Uint32(ref[8:]) {
		return nil, fmt.Errorf("%w: wrong checksum of a page of the key index in tiered storage", ErrCorrupt)
	}
	return keys, nil
}

// eachRecord calls visit for the records in the frame of b. v aliases record.
func eachRecord(frame []byte, b *block, visit func(record []byte, v *message.View) error) error {
	content, err := openBlock(frame, b)
	for v := new(message.View); err == nil && len(content) > 0; content = content[v.Size:] {
		if err := message.ParseView(content, v); err != nil {
			return fmt.Errorf("%w: %w", ErrCorrupt, err)
		}
		err = visit(content[:v.Size], v)
	}
	return err
}

func openBlock(frame []byte, b *block) ([]byte, error) {
	// Compare the frame's checksum with the checksum that the commit has recorded. Verifying only
	// the frame against itself would also accept an intact block of another object.
	if len(frame) < frameHeaderBytes || binary.BigEndian.Uint32(frame) != b.CRC {
		return nil, fmt.Errorf("%w: the block of messages in tiered storage does not have the checksum recorded at its upload", ErrCorrupt)
	}
	return openFrame(frame, message.RecordBytesMax)
}
