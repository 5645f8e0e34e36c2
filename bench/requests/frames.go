package requests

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

// Frames generates one worker's send requests for one broker. It encodes a template per queue, then
// copies it and patches the opaque, born time, UNIQ_KEY, KEYS and the amount. These have fixed
// widths, so no length changes.
type Frames struct {
	headers []headerTemplate // one per queue, then one per queue for delayed messages
	queues  int
	Body    []byte // of a single message, or the whole batch
	marks   []mark // patch locations in a batch body
	bodies  []int  // offset of each message body in body
	size    int    // size of one message body
	plain   []byte // the uncompressed body, or nil without compression
	Sent    int    // body bytes of one request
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
	OpaqueWidth = 10
	uniqWidth   = 32 // IPv4 form, which the Java client uses on IPv4 hosts
	keyWidth    = 24 // salt and counter in hexadecimal
)

// Placeholders for the patched values.
const (
	UniqSentinel   = "UNIQUNIQUNIQUNIQUNIQUNIQUNIQUNIQ"
	keySentinel    = "KEYSKEYSKEYSKEYSKEYSKEYS"
	bornSentinel   = 9_090_909_090_909
	opaqueSentinel = 1_919_191_919
)

// Spec describes the messages to generate.
type Spec struct {
	Encoding   wire.Encoding
	Group      string
	Topics     []string
	BrokerName string
	Queues     int // of each topic
	BodyBytes  int
	Batch      int // messages in one request; 1 = no batch
	Tags       string
	DelayLevel int     // 0 if no messages are delayed
	Keys       bool    // a unique key per message
	Key        string  // one key for all messages, if not empty
	Compress   float64 // target compression ratio; 0 disables compression

	UserProperties int
	HasAmount      bool // as a property
	IsGRPC         bool

	Kind    workload.Kind
	Delay   time.Duration
	Content []byte // of the body, or nil for any
}

// NewFrames builds the templates. salt must be unique within the process.
func NewFrames(spec Spec, host message.Host, pid int, salt uint32) (*Frames, error) {
	f := &Frames{binary: spec.Encoding == wire.EncodingBinary, ids: message.NewUniqIDGen(host, pid, salt), keySalt: salt,
		size: spec.BodyBytes, queues: spec.Queues * len(spec.Topics), bodies: []int{0}}
	f.Body = Filler(spec.BodyBytes)
	copy(f.Body, spec.Content)
	if spec.compresses() {
		f.plain = compressible(spec.BodyBytes, spec.Compress)
		f.Body = compressed(f.plain)
	}
	f.Sent = spec.Batch * len(f.Body)
	if spec.IsGRPC {
		f.properties, f.propertyMarks = withMarks(spec.Properties)
		return f, nil
	}
	if spec.Batch > 1 {
		f.buildBatch(spec)
	}
	levels := []int{0}
	if spec.DelayLevel > 0 { // never set for batches, which cannot be delayed
		levels = append(levels, spec.DelayLevel)
	}
	for _, level := range levels {
		for q := range f.queues {
			h, err := spec.header(q, level, len(f.Body))
			if err != nil {
				return nil, err
			}
			f.headers = append(f.headers, h)
		}
	}
	return f, nil
}

// buildBatch replaces f.body with a batch of such bodies.
func (f *Frames) buildBatch(spec Spec) {
	element, marks := withMarks(func(amount int64) []byte { return message.AppendBatchElement(nil, 0, f.Body, spec.Properties(amount)) })
	first := bytes.Index(element, f.Body)
	f.Body = bytes.Repeat(element, spec.Batch)
	f.bodies = f.bodies[:0]
	for i := range spec.Batch {
		f.bodies = append(f.bodies, i*len(element)+first)
		for _, m := range marks {
			f.marks = append(f.marks, mark{at: i*len(element) + m.at, kind: m.kind, message: i})
		}
	}
}

func (s Spec) compresses() bool {
	return s.Compress > 0 && s.Batch == 1 && s.BodyBytes >= CompressBytesMin
}

// Properties returns the encoded properties in the Java client's order.
func (s Spec) Properties(amount int64) []byte {
	var p []byte
	digits := fmt.Sprintf("%02d", amount)
	if s.Keys {
		p = message.AppendProperty(p, message.PropertyKeys, keySentinel)
	} else if s.Key != "" {
		p = message.AppendProperty(p, message.PropertyKeys, s.Key)
	}
	p = message.AppendProperty(p, message.PropertyUniqKey, UniqSentinel)
	p = message.AppendProperty(p, message.PropertyWait, "true")
	if s.Tags != "" {
		p = message.AppendProperty(p, message.PropertyTags, strings.ReplaceAll(s.Tags, AmountPlaceholder, digits))
	}
	if s.HasAmount {
		p = message.AppendProperty(p, AmountProperty, digits)
	}
	for i := range s.UserProperties {
		p = message.AppendProperty(p, fmt.Sprint("attribute", i), fmt.Sprintf("value-%014d", i))
	}
	switch s.Kind {
	case workload.Ordered:
		p = message.AppendProperty(p, message.PropertyShardingKey, "bench")
	case workload.Delayed:
		p = message.AppendProperty(p, message.PropertyTimerDelayMs, strconv.FormatInt(s.Delay.Milliseconds(), 10))
	case workload.Transactional:
		p = message.AppendProperty(p, message.PropertyTransactionPrepared, "true")
		p = message.AppendProperty(p, message.PropertyProducerGroup, s.Group)
	}
	return p
}

// header builds the template for queue q, and for messages with a delay level or 0.
func (s Spec) header(q, delayLevel, bodyBytes int) (h headerTemplate, err error) {
	h.bytes, h.marks = withMarks(func(amount int64) []byte {
		properties := s.Properties(amount)
		if s.Batch > 1 {
			// The batch header has its own id, and the elements carry the other properties
			// (DefaultMQProducer.batch of 5.x).
			properties = Spec{}.Properties(0)
		} else if delayLevel > 0 {
			properties = message.AppendProperty(properties, message.PropertyDelay, strconv.Itoa(delayLevel))
		}
		return appendSendFrame(nil, s, q, properties)
	})
	binary.BigEndian.PutUint32(h.bytes, binary.BigEndian.Uint32(h.bytes)+uint32(bodyBytes))
	if s.Encoding == wire.EncodingBinary {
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
		case bytes.HasPrefix(rest, []byte(UniqSentinel)):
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

// Filler returns a deterministic, printable message body.
func Filler(n int) []byte {
	const text = "peregrine bench 0123456789abcdefghijklmnopqrstuvwxyz "
	b := make([]byte, n)
	for i := range b {
		b[i] = text[i%len(text)]
	}
	return b
}

// Append appends a frame for queue q to dst. Bodies of at least stampBytes get consecutive stamps,
// starting with from.
//
// hot: 0 allocs when dst has capacity
func (f *Frames) Append(dst []byte, q int, delayed bool, opaque int32, bornMs int64, from Stamp) []byte {
	h := &f.headers[q]
	if delayed {
		h = &f.headers[f.queues+q]
	}
	start := len(dst)
	dst = append(dst, h.bytes...)
	dst = append(dst, f.Body...)
	frame := dst[start:]
	if f.binary {
		binary.BigEndian.PutUint32(frame[h.opaqueAt:], uint32(opaque))
	} else {
		putDecimal(frame[h.opaqueAt:h.opaqueAt+OpaqueWidth], int64(opaque))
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
		from.Put(f.plain)
		restamp(body, f.plain)
	} else if f.size >= StampBytes {
		for _, at := range f.bodies {
			from.Put(body[at : at+f.size])
			from.Sequence++
		}
	}
	return dst
}

// NextMessage returns the properties and the body of a gRPC message for queue q. Both are valid
// until the next call.
func (f *Frames) NextMessage(q int, bornMs int64, s Stamp) (properties, body []byte) {
	f.bornMs = bornMs
	f.patch(f.properties, f.propertyMarks, q, s)
	if f.size >= StampBytes {
		s.Put(f.Body)
	}
	return f.properties, f.Body
}

// patch fills in the values for the messages of queue q that begin with the stamp first.
func (f *Frames) patch(b []byte, marks []mark, q int, first Stamp) {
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
			putDecimal(b[at:at+len(AmountPlaceholder)], AmountOf(PhaseOf(q, first.Stream)+first.Sequence+uint64(m.message)))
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
func appendSendFrame(dst []byte, s Spec, q int, properties []byte) []byte {
	sysFlag := int32(0)
	if s.compresses() {
		sysFlag = sysFlagZlib
	}
	if s.Kind == workload.Transactional {
		sysFlag |= message.SysFlagTransactionPrepared
	}
	return wire.AppendSendRequestV2(dst, s.Encoding, opaqueSentinel, 0, &wire.SendMessageHeader{
		ProducerGroup:         []byte(s.Group),
		Topic:                 []byte(s.Topics[q%len(s.Topics)]),
		DefaultTopic:          []byte(TemplateTopic),
		DefaultTopicQueueNums: int32(s.Queues),
		QueueID:               int32(q / len(s.Topics)),
		SysFlag:               sysFlag,
		BornTimestamp:         bornSentinel,
		Properties:            properties,
		Batch:                 s.Batch > 1,
		BrokerName:            []byte(s.BrokerName),
	}, nil)
}

// TemplateTopic is the topic whose settings a broker copies when it creates a topic on its first
// message.
const TemplateTopic = "TBW102"
