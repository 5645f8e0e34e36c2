package bench

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"time"

	"peregrine/bench/workload"
	"peregrine/internal/message"
	"peregrine/wire"
)

// frames generates one worker's send requests for one broker. It encodes a template per queue, then
// copies it and patches the opaque, born time, UNIQ_KEY, KEYS and the amount. These have fixed
// widths, so no length changes.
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

	// gRPC has no headers to copy. Its calls are made from these properties and from body.
	properties    []byte
	propertyMarks []mark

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
	at      int
	kind    markKind
	message int // for an amount, the index of its message in the batch
}

type markKind uint8

const (
	markUniqKey markKind = iota
	markKey
	markAmount
)

const (
	bornDigits  = 13 // milliseconds since 1970 until the year 2286
	opaqueWidth = 10
	uniqWidth   = 32 // IPv4 form, which the Java client uses on IPv4 hosts
	keyWidth    = 24 // salt and counter in hexadecimal
)

// Placeholders for the patched values.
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
	topics     []string
	brokerName string
	queues     int // of each topic
	bodyBytes  int
	batch      int // messages in one request; 1 = no batch
	tags       string
	delayLevel int     // 0 if no messages are delayed
	keys       bool    // a unique key per message
	key        string  // one key for all messages, if not empty
	compress   float64 // target compression ratio; 0 disables compression

	userProperties int
	hasAmount      bool // as a property
	isGRPC         bool

	kind    workload.Kind
	delay   time.Duration
	content []byte // of the body, or nil for any
}

// newFrames builds the templates. salt must be unique within the process.
func newFrames(spec frameSpec, host message.Host, pid int, salt uint32) (*frames, error) {
	f := &frames{binary: spec.encoding == wire.EncodingBinary, ids: message.NewUniqIDGen(host, pid, salt), keySalt: salt,
		size: spec.bodyBytes, queues: spec.queues * len(spec.topics), bodies: []int{0}}
	f.body = filler(spec.bodyBytes)
	copy(f.body, spec.content)
	if spec.compresses() {
		f.plain = compressible(spec.bodyBytes, spec.compress)
		f.body = compressed(f.plain)
	}
	f.sent = spec.batch * len(f.body)
	if spec.isGRPC {
		f.properties, f.propertyMarks = withMarks(spec.properties)
		return f, nil
	}
	if spec.batch > 1 {
		f.buildBatch(spec)
	}
	levels := []int{0}
	if spec.delayLevel > 0 { // never set for batches, which cannot be delayed
		levels = append(levels, spec.delayLevel)
	}
	for _, level := range levels {
		for q := range f.queues {
			h, err := spec.header(q, level, len(f.body))
			if err != nil {
				return nil, err
			}
			f.headers = append(f.headers, h)
		}
	}
	return f, nil
}

// buildBatch replaces f.body with a batch of such bodies.
func (f *frames) buildBatch(spec frameSpec) {
	element, marks := withMarks(func(amount int64) []byte { return message.AppendBatchElement(nil, 0, f.body, spec.properties(amount)) })
	first := bytes.Index(element, f.body)
	f.body = bytes.Repeat(element, spec.batch)
	f.bodies = f.bodies[:0]
	for i := range spec.batch {
		f.bodies = append(f.bodies, i*len(element)+first)
		for _, m := range marks {
			f.marks = append(f.marks, mark{at: i*len(element) + m.at, kind: m.kind, message: i})
		}
	}
}

func (s frameSpec) compresses() bool {
	return s.compress > 0 && s.batch == 1 && s.bodyBytes >= compressBytesMin
}

// properties returns the encoded properties in the Java client's order.
func (s frameSpec) properties(amount int64) []byte {
	var p []byte
	digits := fmt.Sprintf("%02d", amount)
	if s.keys {
		p = message.AppendProperty(p, message.PropertyKeys, keySentinel)
	} else if s.key != "" {
		p = message.AppendProperty(p, message.PropertyKeys, s.key)
	}
	p = message.AppendProperty(p, message.PropertyUniqKey, uniqSentinel)
	p = message.AppendProperty(p, message.PropertyWait, "true")
	if s.tags != "" {
		p = message.AppendProperty(p, message.PropertyTags, strings.ReplaceAll(s.tags, amountPlaceholder, digits))
	}
	if s.hasAmount {
		p = message.AppendProperty(p, amountProperty, digits)
	}
	for i := range s.userProperties {
		p = message.AppendProperty(p, fmt.Sprint("attribute", i), fmt.Sprintf("value-%014d", i))
	}
	switch s.kind {
	case workload.Ordered:
		p = message.AppendProperty(p, message.PropertyShardingKey, "bench")
	case workload.Delayed:
		p = message.AppendProperty(p, message.PropertyTimerDelayMs, strconv.FormatInt(s.delay.Milliseconds(), 10))
	case workload.Transactional:
		p = message.AppendProperty(p, message.PropertyTransactionPrepared, "true")
		p = message.AppendProperty(p, message.PropertyProducerGroup, s.group)
	}
	return p
}

// header builds the template for queue q, and for messages with a delay level or 0.
func (s frameSpec) header(q, delayLevel, bodyBytes int) (h headerTemplate, err error) {
	h.bytes, h.marks = withMarks(func(amount int64) []byte {
		properties := s.properties(amount)
		if s.batch > 1 {
			// The batch header has its own id, and the elements carry the other properties
			// (DefaultMQProducer.batch of 5.x).
			properties = frameSpec{}.properties(0)
		} else if delayLevel > 0 {
			properties = message.AppendProperty(properties, message.PropertyDelay, strconv.Itoa(delayLevel))
		}
		return appendSendFrame(nil, s, q, properties)
	})
	binary.BigEndian.PutUint32(h.bytes, binary.BigEndian.Uint32(h.bytes)+uint32(bodyBytes))
	if s.encoding == wire.EncodingBinary {
		h.opaqueAt = uniqueIndex(h.bytes, binary.BigEndian.AppendUint32(nil, opaqueSentinel))
	} else {
		h.opaqueAt = uniqueIndex(h.bytes, strconv.AppendInt(nil, opaqueSentinel, 10))
	}
	h.bornAt = uniqueIndex(h.bytes, strconv.AppendInt(nil, bornSentinel, 10))
	if h.opaqueAt < 0 || h.bornAt < 0 {
		return headerTemplate{}, fmt.Errorf("bench: BUG: cannot locate the opaque or the born time in the template for queue %d", q)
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

// withMarks builds a template, and finds its ids, keys and amounts. An amount is too short for a
// sentinel, so it is found where the templates for the amounts 00 and 10 differ.
func withMarks(build func(amount int64) []byte) (template []byte, marks []mark) {
	template, other := build(0), build(10)
	for at := 0; at < len(template); at++ {
		switch rest := template[at:]; {
		case bytes.HasPrefix(rest, []byte(uniqSentinel)):
			marks = append(marks, mark{at: at, kind: markUniqKey})
			at += uniqWidth - 1
		case bytes.HasPrefix(rest, []byte(keySentinel)):
			marks = append(marks, mark{at: at, kind: markKey})
			at += keyWidth - 1
		case template[at] != other[at]:
			marks = append(marks, mark{at: at, kind: markAmount})
		}
	}
	return template, marks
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
	h := &f.headers[q]
	if delayed {
		h = &f.headers[f.queues+q]
	}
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
	f.patch(frame, h.marks, q, from)
	body := frame[len(h.bytes):]
	f.patch(body, f.marks, q, from)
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

// nextMessage returns the properties and the body of a gRPC message for queue q. Both are valid
// until the next call.
func (f *frames) nextMessage(q int, bornMs int64, s stamp) (properties, body []byte) {
	f.bornMs = bornMs
	f.patch(f.properties, f.propertyMarks, q, s)
	if f.size >= stampBytes {
		s.put(f.body)
	}
	return f.properties, f.body
}

// patch fills in the values for the messages of queue q that begin with the stamp first.
func (f *frames) patch(b []byte, marks []mark, q int, first stamp) {
	for _, m := range marks {
		switch at := m.at; m.kind {
		case markUniqKey:
			// In place: the id is as long as the sentinel it replaces.
			f.ids.Append(b[at:at:at+uniqWidth], message.Millis(f.bornMs))
		case markKey:
			f.keyCount++
			putHex(b[at:at+8], uint64(f.keySalt))
			putHex(b[at+8:at+keyWidth], f.keyCount)
		case markAmount:
			putDecimal(b[at:at+len(amountPlaceholder)], amountOf(phaseOf(q, first.stream)+first.sequence+uint64(m.message)))
		}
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

// appendSendFrame appends a frame without a body for queue q: single messages go as
// SEND_MESSAGE_V2, batches as SEND_BATCH_MESSAGE, like the Java client's.
func appendSendFrame(dst []byte, s frameSpec, q int, properties []byte) []byte {
	sysFlag := int32(0)
	if s.compresses() {
		sysFlag = sysFlagZlib
	}
	if s.kind == workload.Transactional {
		sysFlag |= message.SysFlagTransactionPrepared
	}
	return wire.AppendSendRequestV2(dst, s.encoding, opaqueSentinel, 0, &wire.SendMessageHeader{
		ProducerGroup:         []byte(s.group),
		Topic:                 []byte(s.topics[q%len(s.topics)]),
		DefaultTopic:          []byte(templateTopic),
		DefaultTopicQueueNums: int32(s.queues),
		QueueID:               int32(q / len(s.topics)),
		SysFlag:               sysFlag,
		BornTimestamp:         bornSentinel,
		Properties:            properties,
		Batch:                 s.batch > 1,
		BrokerName:            []byte(s.brokerName),
	}, nil)
}
