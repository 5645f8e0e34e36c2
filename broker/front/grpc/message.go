package grpc

import (
	"bytes"
	"cmp"
	"crypto/md5"
	"encoding/hex"
	"hash/crc32"
	"strconv"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/pop"
	"peregrine/internal/message"
)

// encoder encodes records for one client.
type encoder struct {
	*Server
	topic       []byte // an encoded Resource
	checksCRC32 bool   // see appendDigest
	bodies      bodySupport
}

// appendHead appends a record as a field of type Message (GrpcConverter.buildMessage), except for
// body.bytes, which must follow. popped is nil for a record that is not being delivered, and has no
// handle.
//
// hot: 0 allocs.
func (s encoder) appendHead(dst []byte, field uint64, v *message.View, body payload, popped *pop.Message) []byte {
	dst, start := beginField(dst, field)
	dst = appendText(dst, 1, s.topic)
	var stored storedProperties
	for it := message.Properties(v.Properties); ; {
		name, value, ok := it.Next()
		if !ok {
			break
		}
		if isUser := stored.note(name, value); isUser {
			dst = appendUserProperty(dst, name, value)
		}
	}

	dst, system := beginField(dst, 3)
	dst = stored.appendTo(dst, v)
	dst = s.appendDigest(dst, body.bytes)
	dst = appendNumber(dst, 5, body.encoding)
	offset := v.QueueOffset
	// The record has its offset in the parent's queue, but a lite consumer counts in its lite
	// topic.
	if popped != nil && popped.Handle.LiteTopic != "" {
		offset = popped.Handle.Offset
	}
	dst = appendRecordFields(dst, v, offset)
	if popped == nil {
		dst = appendNumber(dst, 16, v.ReconsumeTimes+1)
	} else {
		dst = appendNumber(dst, 16, popped.ReconsumeTimes+1)
		dst = s.appendHandleField(dst, 12, popped.Handle, v.PhyOffset)
	}
	dst = endField(dst, system)

	dst, content := beginField(dst, 4)
	dst = endFieldBefore(dst, content, len(body.bytes))
	return endFieldBefore(dst, start, len(body.bytes))
}

// appendCopiedMessage appends a record, with its body, to a Telemetry command for the client of c.
func (c *session) appendCopiedMessage(dst []byte, field uint64, v *message.View) []byte {
	e := encoder{Server: c.server, topic: appendStoredText(nil, 2, v.Topic), bodies: c.bodies}
	body := e.bodyOf(v, room{plainBytes: plainBytesMax, bytesMax: inflatedBytesMax})
	return append(e.appendHead(dst, field, v, body, nil), body.bytes...)
}

// appendUserProperty appends an entry of the map. Of two with one key, the client keeps the later.
//
// hot: 0 allocs.
func appendUserProperty(dst, name, value []byte) []byte {
	dst, start := beginField(dst, 2)
	dst = appendStoredText(dst, 1, name)
	dst = appendStoredText(dst, 2, value)
	return endField(dst, start)
}

// checksCRC32 reports whether a client is known to accept the CRC32 of appendDigest. The SDKs spell
// a CRC32 in three ways, and one that reads it differently rejects every message as corrupt. So add
// an SDK only after running its oldest and its newest release.
//
// All releases of the SDK for Go before 5.1.4 call themselves 5.0.1-rc1 or less, and not all of
// those have been run.
func checksCRC32(language, version string) bool {
	return language == "JAVA" || (language == "GO" && version >= "5.1")
}

// appendDigest appends body_digest, which some SDKs require. MD5 is what Apache RocketMQ sends, and
// what all SDKs spell alike. But it costs ten times as much as CRC32, and more than all the rest of
// a large delivery. The CRC in the record is of no use here, because it lacks the highest bit.
//
// hot: 0 allocs.
func (s encoder) appendDigest(dst, body []byte) []byte {
	var space [2 * md5.Size]byte
	var text []byte
	dst, start := beginField(dst, 4)
	if s.checksCRC32 {
		dst = appendNumber(dst, 1, pb.DigestType_CRC32)
		text = strconv.AppendUint(space[:0], uint64(crc32.ChecksumIEEE(body)), 16) // without leading zeros
	} else {
		dst = appendNumber(dst, 1, pb.DigestType_MD5)
		sum := md5.Sum(body)
		text = hex.AppendEncode(space[:0], sum[:])
	}
	for i, digit := range text {
		if digit >= 'a' {
			text[i] = digit - 'a' + 'A'
		}
	}
	dst = appendText(dst, 2, text)
	return endField(dst, start)
}

// appendRecordFields appends the SystemProperties that come from the fixed part of a record.
//
// hot: 0 allocs.
func appendRecordFields(dst []byte, v *message.View, offset message.QueueOffset) []byte {
	dst = appendTimestamp(dst, 7, v.BornTimestamp)
	dst = appendTimestamp(dst, 9, v.StoreTimestamp)
	dst, host := beginField(dst, 10)
	dst = endField(v.StoreHost.AddrPort().AppendTo(dst), host)
	dst = appendNonZero(dst, 13, v.QueueID)
	return appendNumber(dst, 14, offset)
}

// appendTimestamp clamps t to the range of a protobuf timestamp. SDKs throw on others, and a
// Remoting producer may store any born time.
//
// hot: 0 allocs.
func appendTimestamp(dst []byte, field uint64, t message.Millis) []byte {
	t = min(max(t, 0), timestampMax*1000+999)
	dst, start := beginField(dst, field)
	dst = appendNonZero(dst, 1, t/1000)
	dst = appendNonZero(dst, 2, t%1000*1e6)
	return endField(dst, start)
}

// storedProperties are the properties of a record that become SystemProperties. The slices alias
// the record, and are nil for a property that is absent.
type storedProperties struct {
	id, tag, keys, group, liteTopic []byte
	bornHost, traceContext          []byte
	priority                        int32
	hasPriority                     bool

	half    bool
	delayed bool
	deliver message.Millis // TIMER_DELIVER_MS, which the producer has asked for
	due     message.Millis // TIMER_OUT_MS, which the broker has scheduled
}

// note keeps a property if it has a field, and reports whether it is a user property. Two are both.
//
// hot: 0 allocs.
func (p *storedProperties) note(name, value []byte) (isUser bool) {
	switch string(name) {
	case message.PropertyUniqKey:
		p.id = value
	case message.PropertyTags:
		p.tag = value
	case message.PropertyKeys:
		p.keys = value
	case message.PropertyShardingKey:
		p.group = value
	case message.PropertyTraceContext:
		p.traceContext = value
	case message.PropertyBornHost:
		p.bornHost = value
	case message.PropertyLiteTopic:
		p.liteTopic = value
	case message.PropertyInnerMultiDispatch:
		// If the property names a lite queue, the broker has set it, and it is not a user property.
		return !message.IsLiteQueue(value)
	case message.PropertyPriority:
		if n, ok := message.ParseInt32(value); ok {
			p.priority = n
			p.hasPriority = true
		}
	case message.PropertyTransactionPrepared:
		p.half = bytes.EqualFold(value, []byte("true"))
	case message.PropertyDelay, message.PropertyTimerDelaySec, message.PropertyTimerDelayMs:
		p.delayed = true
	case message.PropertyTimerDeliverMs:
		p.delayed = true
		p.deliver = parseMillis(value)
	case message.PropertyTimerOutMs:
		p.due = parseMillis(value)
	case message.PropertyPopReturns:
		return false
	}
	return !message.IsReservedProperty(name)
}

// appendTo appends the fields of SystemProperties.
//
// hot: 0 allocs.
func (p *storedProperties) appendTo(dst []byte, v *message.View) []byte {
	dst = appendStoredText(dst, 1, p.tag)
	for rest := p.keys; len(rest) > 0; {
		var key []byte
		key, rest, _ = bytes.Cut(rest, []byte(" "))
		dst = appendStoredText(dst, 2, key)
	}

	// A message from a Remoting producer may lack the properties for its id and its born host.
	// Derive them from the fixed part of the record then.
	var text [64]byte
	if p.id == nil {
		dst = appendText(dst, 3, v.StoreHost.AppendMsgID(text[:0], v.PhyOffset))
	}
	if p.bornHost == nil {
		dst = appendText(dst, 8, v.BornHost.AddrPort().Addr().AppendTo(text[:0]))
	}
	dst = appendStoredText(dst, 3, p.id)
	dst = appendStoredText(dst, 8, p.bornHost)

	dst = appendNumber(dst, 6, p.messageType())
	if at := cmp.Or(p.due, p.deliver); at != 0 {
		dst = appendTimestamp(dst, 11, max(at, p.deliver))
	}
	dst = appendStoredText(dst, 17, p.group)
	dst = appendStoredText(dst, 18, p.traceContext)
	dst = appendStoredText(dst, 21, p.liteTopic)
	if p.hasPriority {
		dst = appendNumber(dst, 22, p.priority)
	}
	return dst
}

// messageType returns the first type that applies. A record can have the properties of several.
func (p *storedProperties) messageType() pb.MessageType {
	switch {
	case p.half:
		return pb.MessageType_TRANSACTION
	case p.delayed:
		return pb.MessageType_DELAY
	case p.group != nil:
		return pb.MessageType_FIFO
	case p.hasPriority:
		return pb.MessageType_PRIORITY
	case p.liteTopic != nil:
		return pb.MessageType_LITE
	}
	return pb.MessageType_NORMAL
}

func parseMillis(text []byte) message.Millis {
	n, _ := strconv.ParseInt(string(text), 10, 64)
	return message.Millis(n)
}
