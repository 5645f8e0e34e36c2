package bench

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"

	"peregrine/internal/message"
	"peregrine/wire"
)

// frames generates one worker's send requests for one broker. It encodes a template per queue, then
// copies it and patches the opaque, born time, UNIQ_KEY and KEYS. These have fixed widths, so no
// length changes.
type frames struct {
	headers []headerTemplate // one per queue, then one per queue for delayed messages
	queues  int
	body    []byte // of a single message, or the whole batch
	marks   []mark // patch locations in a batch body
	bodies  []int  // offset of each message body in body
	size    int    // size of one message body
	plain   []byte // the uncompressed body, or nil without compression
	sent    int    // body bytes of one request
	binary  bool   // header encoding

	ids      message.UniqIDGen
	keySalt  uint32 // makes keys unique across workers
	keyCount uint64

	bornMs   int64
	bornText [bornDigits]byte // bornMs in decimal
}

// headerTemplate is the length field and header of a frame for one queue.
type headerTemplate struct {
	bytes    []byte
	opaqueAt int
	bornAt   int
	marks    []mark
}

// mark is the location of a per-message value.
type mark struct {
	at    int
	isKey bool // KEYS, otherwise UNIQ_KEY
}

const (
	bornDigits  = 13 // milliseconds since 1970 until the year 2286
	opaqueWidth = 10
	uniqWidth   = 32 // IPv4 form, which the Java client uses on IPv4 hosts
	keyWidth    = 24 // salt and counter in hexadecimal
)

// Placeholders for the patched values. newFrames checks how often each occurs, so an accidental
// match is detected.
const (
	uniqSentinel   = "UNIQUNIQUNIQUNIQUNIQUNIQUNIQUNIQ"
	keySentinel    = "KEYSKEYSKEYSKEYSKEYSKEYS"
	bornSentinel   = 9_090_909_090_909
	opaqueSentinel = 1_919_191_919
)

// frameSpec describes the messages to generate.
type frameSpec struct {
	encoding   wire.Encoding
	group      string
	topic      string
	brokerName string
	queues     int
	bodyBytes  int
	batch      int // messages in one request; 1 = no batch
	tags       string
	delayLevel int     // 0 if no messages are delayed
	keys       bool    // a unique key per message
	key        string  // one key for all messages, if not empty
	compress   float64 // target compression ratio; 0 disables compression

	userProperties int
}

// newFrames builds the templates. salt must be unique within the process.
func newFrames(spec frameSpec, host message.Host, pid int, salt uint32) (*frames, error) {
	f := &frames{binary: spec.encoding == wire.EncodingBinary, ids: message.NewUniqIDGen(host, pid, salt), keySalt: salt,
		size: spec.bodyBytes, queues: spec.queues, bodies: []int{0}}
	var properties []byte
	if spec.batch == 1 {
		properties = spec.properties()
		f.body = filler(spec.bodyBytes)
		if spec.compresses() {
			f.plain = compressible(spec.bodyBytes, spec.compress)
			f.body = compressed(f.plain)
		}
		f.sent = len(f.body)
	} else {
		// The batch header has its own id, and the elements carry the other properties
		// (DefaultMQProducer.batch of 5.x).
		properties = message.AppendProperty(nil, message.PropertyUniqKey, uniqSentinel)
		properties = message.AppendProperty(properties, message.PropertyWait, "true")
		element := message.AppendBatchElement(nil, 0, filler(spec.bodyBytes), spec.properties())
		f.body = bytes.Repeat(element, spec.batch)
		f.sent = spec.batch * spec.bodyBytes
		f.bodies = f.bodies[:0]
		first := bytes.Index(element, filler(spec.bodyBytes))
		for at := 0; at < len(f.body); at += len(element) {
			f.bodies = append(f.bodies, at+first)
		}
		f.marks = findMarks(f.body)
		if want := spec.batch * spec.marksPerMessage(); len(f.marks) != want {
			return nil, fmt.Errorf("bench: BUG: %d marks in the batch body, want %d", len(f.marks), want)
		}
	}
	kinds := [][]byte{properties}
	if spec.delayLevel > 0 { // never set for batches, which cannot be delayed
		kinds = append(kinds, message.AppendProperty(slices.Clone(properties), message.PropertyDelay, strconv.Itoa(spec.delayLevel)))
	}
	for _, properties := range kinds {
		for q := range spec.queues {
			h, err := spec.header(q, properties, f.body)
			if err != nil {
				return nil, err
			}
			f.headers = append(f.headers, h)
		}
	}
	return f, nil
}

func (s frameSpec) compresses() bool {
	return s.compress > 0 && s.batch == 1 && s.bodyBytes >= compressBytesMin
}

func (s frameSpec) marksPerMessage() int {
	if s.keys {
		return 2
	}
	return 1
}

// properties returns the encoded properties in the Java client's order.
func (s frameSpec) properties() []byte {
	var p []byte
	if s.keys {
		p = message.AppendProperty(p, message.PropertyKeys, keySentinel)
	} else if s.key != "" {
		p = message.AppendProperty(p, message.PropertyKeys, s.key)
	}
	p = message.AppendProperty(p, message.PropertyUniqKey, uniqSentinel)
	p = message.AppendProperty(p, message.PropertyWait, "true")
	if s.tags != "" {
		p = message.AppendProperty(p, message.PropertyTags, s.tags)
	}
	for i := range s.userProperties {
		p = message.AppendProperty(p, fmt.Sprint("attribute", i), fmt.Sprintf("value-%014d", i))
	}
	return p
}

// header builds the template for queue q.
func (s frameSpec) header(q int, properties, body []byte) (headerTemplate, error) {
	frame := appendSendFrame(nil, s, q, properties, body)
	h := headerTemplate{bytes: frame[:len(frame)-len(body)]}
	if s.encoding == wire.EncodingBinary {
		h.opaqueAt = uniqueIndex(h.bytes, binary.BigEndian.AppendUint32(nil, opaqueSentinel))
	} else {
		h.opaqueAt = uniqueIndex(h.bytes, strconv.AppendInt(nil, opaqueSentinel, 10))
	}
	h.bornAt = uniqueIndex(h.bytes, strconv.AppendInt(nil, bornSentinel, 10))
	h.marks = findMarks(h.bytes)
	want := 1
	if s.batch == 1 {
		want = s.marksPerMessage()
	}
	if h.opaqueAt < 0 || h.bornAt < 0 || len(h.marks) != want {
		return headerTemplate{}, fmt.Errorf("bench: BUG: cannot locate the opaque, born time or ids in the template for queue %d", q)
	}
	return h, nil
}

// uniqueIndex returns the index of part in b, or -1 unless it occurs exactly once.
func uniqueIndex(b, part []byte) int {
	at := bytes.Index(b, part)
	if at < 0 || bytes.Contains(b[at+1:], part) {
		return -1
	}
	return at
}

// findMarks finds all sentinels of ids and keys, in ascending order.
func findMarks(b []byte) []mark {
	var out []mark
	for at := 0; at < len(b); {
		rest := b[at:]
		switch {
		case bytes.HasPrefix(rest, []byte(uniqSentinel)):
			out = append(out, mark{at: at})
			at += uniqWidth
		case bytes.HasPrefix(rest, []byte(keySentinel)):
			out = append(out, mark{at: at, isKey: true})
			at += keyWidth
		default:
			at++
		}
	}
	return out
}

// filler returns a deterministic, printable message body.
func filler(n int) []byte {
	const text = "peregrine bench 0123456789abcdefghijklmnopqrstuvwxyz "
	b := make([]byte, n)
	for i := range b {
		b[i] = text[i%len(text)]
	}
	return b
}

// append appends a frame for queue q to dst. Bodies of at least stampBytes get consecutive stamps,
// starting with from.
//
// hot: 0 allocs when dst has capacity
func (f *frames) append(dst []byte, q int, delayed bool, opaque int32, bornMs int64, from stamp) []byte {
	if delayed {
		q += f.queues
	}
	h := &f.headers[q]
	start := len(dst)
	dst = append(dst, h.bytes...)
	dst = append(dst, f.body...)
	frame := dst[start:]
	if f.binary {
		binary.BigEndian.PutUint32(frame[h.opaqueAt:], uint32(opaque))
	} else {
		putDecimal(frame[h.opaqueAt:h.opaqueAt+opaqueWidth], int64(opaque))
	}
	if bornMs != f.bornMs {
		f.bornMs = bornMs
		putDecimal(f.bornText[:], bornMs)
	}
	copy(frame[h.bornAt:], f.bornText[:])
	f.patch(frame, h.marks)
	body := frame[len(h.bytes):]
	f.patch(body, f.marks)
	if f.plain != nil {
		from.put(f.plain)
		restamp(body, f.plain)
	} else if f.size >= stampBytes {
		for _, at := range f.bodies {
			from.put(body[at : at+f.size])
			from.sequence++
		}
	}
	return dst
}

func (f *frames) patch(b []byte, marks []mark) {
	for i := range marks {
		at := marks[i].at
		if marks[i].isKey {
			f.keyCount++
			putHex(b[at:at+8], uint64(f.keySalt))
			putHex(b[at+8:at+keyWidth], f.keyCount)
			continue
		}
		// In place: the id is as long as the sentinel it replaces.
		f.ids.Append(b[at:at:at+uniqWidth], message.Millis(f.bornMs))
	}
}

// putDecimal fills b with the last len(b) decimal digits of v.
func putDecimal(b []byte, v int64) {
	for i := len(b) - 1; i >= 0; i-- {
		b[i] = byte('0' + v%10)
		v /= 10
	}
}

// putHex fills b with the last len(b) hexadecimal digits of v.
func putHex(b []byte, v uint64) {
	const digits = "0123456789ABCDEF"
	for i := len(b) - 1; i >= 0; i-- {
		b[i] = digits[v&15]
		v >>= 4
	}
}

// appendSendFrame appends the template frame for queue q: single messages go as SEND_MESSAGE_V2,
// batches as SEND_BATCH_MESSAGE, like the Java client's.
func appendSendFrame(dst []byte, s frameSpec, q int, properties, body []byte) []byte {
	sysFlag := int32(0)
	if s.compresses() {
		sysFlag = sysFlagZlib
	}
	return wire.AppendSendRequestV2(dst, s.encoding, opaqueSentinel, 0, &wire.SendMessageHeader{
		ProducerGroup:         []byte(s.group),
		Topic:                 []byte(s.topic),
		DefaultTopic:          []byte(templateTopic),
		DefaultTopicQueueNums: int32(s.queues),
		QueueID:               int32(q),
		SysFlag:               sysFlag,
		BornTimestamp:         bornSentinel,
		Properties:            properties,
		Batch:                 s.batch > 1,
		BrokerName:            []byte(s.brokerName),
	}, body)
}
