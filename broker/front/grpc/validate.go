package grpc

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"
	"time"
	"unicode"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/pop"
	"peregrine/broker/tables/names"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/wire"
)

// check validates a message in the order of SendMessageActivity. Control characters are rejected in
// every field that becomes a property, because two of them separate properties.
//
// hot: 0 allocs on success.
func (m *sentMessage) check(cfg *config.Config, rules *wire.ProducerRules, now func() message.Millis) error {
	switch {
	case len(m.body) == 0:
		return errorf(pb.Code_MESSAGE_BODY_EMPTY, "body is empty")
	case len(m.body) > rules.BodyBytes:
		return errorf(pb.Code_MESSAGE_BODY_TOO_LARGE, "body has %d bytes, maxMessageSize is %d", len(m.body), rules.BodyBytes)
	}
	if err := m.checkUserFields(rules); err != nil {
		return err
	}
	switch {
	case !isText(m.id):
		return errorf(pb.Code_ILLEGAL_MESSAGE_ID, "message_id is blank or contains a control character")
	case m.delivery.present && (!m.delivery.isValidTime() ||
		m.delivery.asTime().Sub(time.UnixMilli(int64(now()))).Seconds() > float64(cfg.TimerMaxDelaySec)):
		return errorf(pb.Code_ILLEGAL_DELIVERY_TIME, "delivery_timestamp is invalid or more than %d s ahead (timerMaxDelaySec)",
			cfg.TimerMaxDelaySec)
	case m.delivery.present && exceeds(m.delivery.asTime().UnixMilli()-int64(now()), cfg.MaxDelayTimeMills):
		return errorf(pb.Code_ILLEGAL_DELIVERY_TIME, "delivery_timestamp is more than %d ms ahead (maxDelayTimeMills)",
			cfg.MaxDelayTimeMills)
	case len(m.group) > 0 && (!isText(m.group) || exceeds(len(m.group)+1, rules.GroupBytes)):
		return errorf(pb.Code_ILLEGAL_MESSAGE_GROUP, "message_group is blank, has a control character or reaches maxMessageGroupSize, %d",
			rules.GroupBytes)
	case len(m.liteTopic) > 0 && !message.IsLiteTopic(m.liteTopic):
		return errorf(pb.Code_ILLEGAL_LITE_TOPIC, "lite_topic must have at most %d of the characters A-Z a-z 0-9 _ -",
			message.LiteTopicBytesMax)
	case exceeds(m.recovery.seconds, cfg.MaxTransactionRecoverySecond):
		return errorf(pb.Code_BAD_REQUEST, "orphaned_transaction_recovery_duration is longer than %d s", cfg.MaxTransactionRecoverySecond)
	case m.priority < 0:
		return errorf(pb.Code_BAD_REQUEST, "priority is negative")
	case hasControl(m.bornHost) || hasControl(m.traceContext):
		return errorf(pb.Code_BAD_REQUEST, "born_host or trace_context contains a control character")
	}
	return nil
}

// checkUserFields validates the user properties, the tag and the keys, which share a size limit.
//
// hot: 0 allocs on success.
func (m *sentMessage) checkUserFields(rules *wire.ProducerRules) error {
	if len(m.properties) > rules.Properties {
		return errorf(pb.Code_MESSAGE_PROPERTIES_TOO_LARGE, "user_properties has more than %d entries", rules.Properties)
	}
	size := len(m.tag)
	for _, p := range m.properties {
		if message.IsReservedProperty(p.key) {
			return errorf(pb.Code_ILLEGAL_MESSAGE_PROPERTY_KEY, "user_properties: key %s is reserved", p.key)
		}
		if hasControl(p.key) || hasControl(p.value) {
			return errorf(pb.Code_ILLEGAL_MESSAGE_PROPERTY_KEY, "user_properties: %q has a control character", names.Quote(string(p.key)))
		}
		size += len(p.key) + len(p.value)
	}
	if len(m.tag) > 0 && (!isText(m.tag) || bytes.IndexByte(m.tag, '|') >= 0) {
		return errorf(pb.Code_ILLEGAL_MESSAGE_TAG, "tag is blank, or contains '|' or a control character")
	}
	for _, key := range m.keys {
		if len(key) > 0 && !isText(key) {
			return errorf(pb.Code_ILLEGAL_MESSAGE_KEY, "keys: a key is blank or contains a control character")
		}
		size += len(key)
	}
	if size > rules.PropertyBytes {
		return errorf(pb.Code_MESSAGE_PROPERTIES_TOO_LARGE, "user_properties, tag and keys have %d bytes, at most %d are allowed",
			size, rules.PropertyBytes)
	}
	return nil
}

// exceeds compares n with a setting for which 0 means no limit.
func exceeds[N int | int64](n, limit N) bool { return limit > 0 && n > limit }

// invisibleMax returns the longest invisible time that a client may ask for.
func invisibleMax(cfg *config.Config) time.Duration {
	return cmp.Or(message.Millis(cfg.MaxInvisibleTimeMills).Duration(), pop.InvisibleMax)
}

// checkInvisible validates an invisible time. Applications look for the words of
// GrpcValidator.validateInvisibleTime in the error.
//
// hot: 0 allocs on success.
func checkInvisible(cfg *config.Config, invisible, least time.Duration) error {
	const format = "invisible_duration: the invisibleTime is too %s is %d ms"
	switch most := invisibleMax(cfg); {
	case invisible < least:
		return errorf(pb.Code_ILLEGAL_INVISIBLE_TIME, format, "small. min", least.Milliseconds())
	case invisible > most:
		return errorf(pb.Code_ILLEGAL_INVISIBLE_TIME, format, "large. max", most.Milliseconds())
	}
	return nil
}

func hasControl(text []byte) bool {
	return slices.ContainsFunc(text, func(b byte) bool { return b < ' ' || b == unicode.MaxASCII })
}

func isBlank(text []byte) bool { return len(bytes.TrimSpace(text)) == 0 }
func isText(text []byte) bool  { return !isBlank(text) && !hasControl(text) }

// shardingKey returns the message group, which Apache RocketMQ also takes from a user property.
//
// hot: 0 allocs.
func (m *sentMessage) shardingKey() []byte {
	if len(m.group) > 0 {
		return m.group
	}
	for i := range m.properties {
		if string(m.properties[i].key) == message.PropertyShardingKey {
			return m.properties[i].value
		}
	}
	return nil
}

// messageType derives the type of a valid message from its fields; message_type only marks
// transactions.
//
// hot: 0 allocs.
func (m *sentMessage) messageType() pb.MessageType {
	switch {
	case m.kind == pb.MessageType_TRANSACTION:
		return pb.MessageType_TRANSACTION
	case m.delivery.present:
		return pb.MessageType_DELAY
	case len(m.shardingKey()) > 0:
		return pb.MessageType_FIFO
	case m.hasPriority:
		return pb.MessageType_PRIORITY
	case len(m.liteTopic) > 0:
		return pb.MessageType_LITE
	}
	return pb.MessageType_NORMAL
}

// appendProperties encodes the properties of a valid message. Empty values are dropped, and a
// system field replaces the user property of the same name. remote is the client's address.
//
// hot: 0 allocs once dst has grown.
func (m *sentMessage) appendProperties(dst, topic, remote []byte) []byte {
	dst = appendProperty(dst, message.PropertyUniqKey, m.id)
	dst = appendProperty(dst, message.PropertyTags, m.tag)
	dst = m.appendKeys(dst)
	for _, p := range m.properties {
		dst = appendProperty(dst, p.key, p.value)
	}
	// Of two properties with the same name, the later is stored. So the system fields come after
	// the user properties, and replace them.
	dst = appendProperty(dst, message.PropertyShardingKey, m.group)
	dst = appendProperty(dst, message.PropertyLiteTopic, m.liteTopic)
	dst = appendProperty(dst, message.PropertyTraceContext, m.traceContext)
	dst = appendProperty(dst, message.PropertyProducerGroup, topic)
	host := bytes.TrimSpace(m.bornHost)
	if len(host) == 0 {
		host = remote
	}
	dst = appendProperty(dst, message.PropertyBornHost, host)
	dst = appendNumberProperty(dst, message.PropertyBornTimestamp, m.born.asTime().UnixMilli())
	dst = appendNumberProperty(dst, message.PropertyReconsumeTime, 0)
	if m.delivery.present {
		// Rounded up, so that the message is never early.
		dst = appendNumberProperty(dst, message.PropertyTimerDeliverMs, m.delivery.asTime().Add(time.Millisecond-1).UnixMilli())
	}
	if m.hasPriority {
		dst = appendNumberProperty(dst, message.PropertyPriority, int64(m.priority))
	}
	if m.kind == pb.MessageType_TRANSACTION {
		dst = message.AppendProperty(dst, message.PropertyTransactionPrepared, "true")
		if m.recovery.present {
			dst = appendNumberProperty(dst, message.PropertyCheckImmunitySeconds, max(m.recovery.seconds, 0))
		}
	}
	return dst
}

// appendKeys appends the property KEYS: the keys with spaces between them.
//
// hot: 0 allocs once dst has grown.
func (m *sentMessage) appendKeys(dst []byte) []byte {
	if len(m.keys) == 0 || (len(m.keys) == 1 && len(m.keys[0]) == 0) {
		return dst
	}
	dst = append(dst, message.PropertyKeys...)
	separator := byte(message.NameValueSeparator)
	for _, key := range m.keys {
		dst = append(append(dst, separator), key...)
		separator = ' '
	}
	return append(dst, message.PropertySeparator)
}

func appendProperty[Name string | []byte](dst []byte, name Name, value []byte) []byte {
	if len(name) == 0 || len(value) == 0 {
		return dst
	}
	return message.AppendProperty(dst, name, value)
}

func appendNumberProperty(dst []byte, name string, n int64) []byte {
	var digits [20]byte
	return message.AppendProperty(dst, name, strconv.AppendInt(digits[:0], n, 10))
}

// queueOfGroup is the jump consistent hash with which Apache RocketMQ's proxy assigns a message
// group to one of n queues. It must match, so that order survives a move between the two.
func queueOfGroup(group []byte, n int32) (queue int32) {
	state := uint64(int64(message.JavaHash(group)))
	for {
		state = state*2862933555777941757 + 1
		// The conversion to int32 is deliberate. The divisor is an int in Java and overflows for
		// one value, and the result must be the same here.
		next := float64(queue+1) / (float64(int32(state>>33)+1) / (1 << 31))
		if next < 0 || next >= float64(n) {
			return queue
		}
		queue = int32(next)
	}
}
