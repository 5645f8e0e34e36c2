package wire

import "encoding/binary"

// SendMessageHeader is the header of SEND_MESSAGE, SEND_MESSAGE_V2, SEND_BATCH_MESSAGE and the
// reply forms (SendMessageRequestHeader and SendMessageRequestHeaderV2). The []byte fields alias
// the Command's memory.
type SendMessageHeader struct {
	ProducerGroup         []byte
	Topic                 []byte
	DefaultTopic          []byte // template for a topic that does not exist yet
	DefaultTopicQueueNums int32
	QueueID               int32 // negative: any queue
	SysFlag               int32
	BornTimestamp         int64 // client clock, epoch ms
	Flag                  int32
	Properties            []byte // properties text, nil when absent
	ReconsumeTimes        int32  // 0 when absent
	MaxReconsumeTimes     int32
	HasMaxReconsumeTimes  bool
	UnitMode              bool
	Batch                 bool // the body is a batch
	BrokerName            []byte
}

// sendFields holds raw field values indexed by their V2 letter. Absent fields are nil.
type sendFields ['n' - 'a' + 1][]byte

// put sets a field, ignoring unknown letters.
func (f *sendFields) put(letter byte, value []byte) {
	if i := int(letter - 'a'); i < len(f) {
		f[i] = value
	}
}

// sendFieldNames has the names of the required fields by their letters, for error messages.
var sendFieldNames = map[byte]string{'b': "topic", 'e': "queueId", 'f': "sysFlag", 'g': "bornTimestamp", 'h': "flag"}

// clientQueueNums is the defaultTopicQueueNums of a Java producer with default settings.
const clientQueueNums = 4

// DecodeV2 reads the one-letter fields of codes 310, 320 and 325. The error is a *HeaderError.
//
// hot: 0 allocs without error.
func (h *SendMessageHeader) DecodeV2(c *Command) error {
	if c.send != nil {
		*h = *c.send
		return nil
	}
	var f sendFields
	for i, table := 0, c.ext.table; i < len(table); i++ {
		if e := &table[i]; len(e.key) == 1 {
			f.put(e.key[0], e.value)
		}
	}
	return h.parse(&f)
}

// DecodeV1 reads the full names of codes 10 and 324. The error is a *HeaderError.
//
// hot: 0 allocs without error.
func (h *SendMessageHeader) DecodeV1(c *Command) error {
	var f sendFields
	for i := range c.ext.table {
		e := &c.ext.table[i]
		f.put(sendLetter(e.key), e.value)
	}
	return h.parse(&f)
}

// decodeLetters is the single-pass fast path for binary headers with one-letter keys. If it returns
// false, the caller must use the general decoder, which reports any error.
//
// hot: 0 allocs.
func (h *SendMessageHeader) decodeLetters(fields []byte) bool {
	const prefixBytes = 2 + 1 + 4 // length of the key, letter, length of the value
	var f sendFields
	for at, count := 0, 0; at < len(fields); count++ {
		value := at + prefixBytes
		if value > len(fields) || count == ExtEntriesMax {
			return false
		}
		prefix := fields[at:value:value]
		size := binary.BigEndian.Uint32(prefix[3:])
		if binary.BigEndian.Uint16(prefix) != 1 || size > uint32(len(fields)-value) {
			return false
		}
		at = value + int(size)
		f.put(prefix[2], fields[value:at:at])
	}
	return h.parse(&f) == nil
}

// parse sets every field of h. Like Apache RocketMQ, it insists only on the fields that a record
// needs, and takes any other number that it cannot read for an absent field.
//
// hot: 0 allocs without error.
func (h *SendMessageHeader) parse(f *sendFields) error {
	h.ProducerGroup = f.of('a')
	h.Topic = f.of('b')
	h.DefaultTopic = f.of('c')
	h.Properties = f.of('i')
	h.BrokerName = f.of('n')
	h.UnitMode = parseBool(f.of('k'))
	h.Batch = parseBool(f.of('m'))
	var ok bool
	h.DefaultTopicQueueNums, ok = parseInt32(f.of('d'))
	if !ok {
		h.DefaultTopicQueueNums = clientQueueNums
	}
	h.QueueID, ok = parseInt32(f.of('e'))
	if !ok {
		return f.invalid('e')
	}
	h.SysFlag, ok = parseInt32(f.of('f'))
	if !ok {
		return f.invalid('f')
	}
	h.BornTimestamp, ok = parseInt64(f.of('g'))
	if !ok {
		return f.invalid('g')
	}
	h.Flag, ok = parseInt32(f.of('h'))
	if !ok {
		return f.invalid('h')
	}
	h.ReconsumeTimes, _ = parseInt32(f.of('j'))
	h.MaxReconsumeTimes, h.HasMaxReconsumeTimes = parseInt32(f.of('l'))
	if h.Topic == nil {
		return f.invalid('b')
	}
	return nil
}

func (f *sendFields) of(letter byte) []byte { return f[letter-'a'] }

// sendLetter returns the V2 key of a V1 field name, or 0.
func sendLetter(name []byte) byte {
	switch string(name) {
	case "producerGroup":
		return 'a'
	case "topic":
		return 'b'
	case "defaultTopic":
		return 'c'
	case "defaultTopicQueueNums":
		return 'd'
	case "queueId":
		return 'e'
	case "sysFlag":
		return 'f'
	case "bornTimestamp":
		return 'g'
	case "flag":
		return 'h'
	case "properties":
		return 'i'
	case "reconsumeTimes":
		return 'j'
	case "unitMode":
		return 'k'
	case "maxReconsumeTimes":
		return 'l'
	case "batch":
		return 'm'
	case "bname":
		return 'n'
	}
	return 0
}

// invalid returns the error for a required field that is absent, or is not a number.
func (f *sendFields) invalid(letter byte) error {
	switch value := f.of(letter); {
	case value == nil:
		return fieldMissing(sendFieldNames[letter])
	case letter == 'g':
		return fieldInvalid(sendFieldNames[letter], ReasonInt64, value)
	default:
		return fieldInvalid(sendFieldNames[letter], ReasonInt32, value)
	}
}

// optionalInt32 parses an optional number. Binary headers encode null as an empty value.
func optionalInt32(value []byte) (n int32, has, ok bool) {
	if len(value) == 0 {
		return 0, false, true
	}
	n, ok = parseInt32(value)
	return n, ok, ok
}

// optionalInt64 is optionalInt32 for 64 bits.
func optionalInt64(value []byte) (n int64, ok bool) {
	if len(value) == 0 {
		return 0, true
	}
	return parseInt64(value)
}
