package grpc

import (
	"bytes"
	"crypto/md5"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"github.com/klauspost/compress/zstd"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"peregrine/broker/pop"
	"peregrine/internal/config"
	"peregrine/internal/message"
)

func quietServer() *Server {
	return &Server{Deps: Deps{Logger: slog.New(slog.DiscardHandler)}, brokerName: "broker a"}
}

func encode(m proto.Message) []byte {
	encoded, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	return encoded
}

// field encodes a length-delimited field that holds the parts.
func field(number uint64, parts ...[]byte) []byte {
	dst, start := beginField(nil, number)
	return endField(append(dst, slices.Concat(parts...)...), start)
}

// addSeeds adds requests and their concatenations, which protobuf merges, and malformed ones.
func addSeeds(f *testing.F, requests ...proto.Message) {
	for _, a := range requests {
		f.Add(encode(a))
		for _, b := range requests {
			f.Add(append(encode(a), encode(b)...))
		}
	}
	for _, text := range []string{"\x0a\x02\x7b\x7c", "\x0a\x03\x12\x01\xff", "\x0a\x05\x0a\x03\x12\x01\xff", "\x08\x01\x10\x01\x1d1234",
		"\x12\x03\x2a\x01\x80", "\x00\x00", "\x0a\x05", "\x0c", "\x8a\x00\x80\x00", "\x82\x80\x80\x80\x10\x00"} {
		f.Add([]byte(text))
	}
}

// parse decodes a request with the generated code, and fails unless the schema agrees on whether it
// is valid. Only groups and too many fields are valid for the one and not for the other.
func parse(t *testing.T, encoded []byte, m proto.Message) (valid bool) {
	var fields int
	ours, theirs := schemaOf(m.ProtoReflect().Descriptor()).check(encoded, &fields), proto.Unmarshal(encoded, m)
	if (ours == nil) != (theirs == nil) && !errors.Is(ours, errTooManyFields) {
		t.Fatalf("the schema says %v, and the generated code %v", ours, theirs)
	}
	return ours == nil
}

// same compares pairs of values by their text, in which a []byte is like a string.
func same(t *testing.T, pairs ...any) {
	t.Helper()
	text := func(value any) string {
		switch v := value.(type) {
		case []byte:
			return fmt.Sprintf("%q", v)
		case [][]byte, []string, string:
			return fmt.Sprintf("%q", v)
		case resource:
			return fmt.Sprintf("%q %q", v.namespace, v.name)
		case *pb.Resource:
			return fmt.Sprintf("%q %q", v.GetResourceNamespace(), v.GetName())
		case *timestamppb.Timestamp:
			return fmt.Sprint(timeValue{v.GetSeconds(), v.GetNanos(), v != nil})
		case *durationpb.Duration:
			return fmt.Sprint(timeValue{v.GetSeconds(), v.GetNanos(), v != nil})
		}
		return fmt.Sprint(value)
	}
	for i := 0; i < len(pairs); i += 2 {
		if got, want := text(pairs[i]), text(pairs[i+1]); got != want {
			t.Fatalf("value %d is %s, want %s", i/2, got, want)
		}
	}
}

var (
	sampleTopic   = &pb.Resource{ResourceNamespace: "n", Name: "T"}
	sampleMessage = &pb.Message{Topic: sampleTopic, Body: []byte("x"), UserProperties: map[string]string{"k": "v", "": ""},
		SystemProperties: &pb.SystemProperties{MessageId: "id", Tag: new("A"), Keys: []string{"k", ""}, MessageGroup: new("g"),
			BornHost: "h", BornTimestamp: &timestamppb.Timestamp{Seconds: 1, Nanos: 2}, TraceContext: new("trace"), Priority: new(int32(3)),
			BodyDigest: &pb.Digest{Checksum: "sum"}, BodyEncoding: pb.Encoding_IDENTITY, MessageType: pb.MessageType_TRANSACTION,
			DeliveryTimestamp: &timestamppb.Timestamp{Seconds: 4}, OrphanedTransactionRecoveryDuration: durationpb.New(time.Minute)}}
	otherMessage = &pb.Message{Topic: &pb.Resource{Name: "Other"}, UserProperties: map[string]string{"k": "w"},
		SystemProperties: &pb.SystemProperties{Tag: new(""), Keys: []string{"l"}, LiteTopic: new("lite"), Priority: new(int32(-1)),
			BornTimestamp: &timestamppb.Timestamp{Nanos: -5}}}
)

func FuzzSendRequest(f *testing.F) {
	addSeeds(f, &pb.SendMessageRequest{Messages: []*pb.Message{sampleMessage, otherMessage}})
	f.Add(field(1, encode(sampleMessage), encode(otherMessage)))
	f.Add(field(1, field(2, field(1, []byte("a")), field(2, []byte("b")), field(1, []byte("c"))), field(2), field(2, []byte{8, 1})))
	many := &pb.Message{UserProperties: map[string]string{}}
	for i := range userPropertiesMax + 2 {
		many.UserProperties[fmt.Sprint(i)] = ""
		if i >= userPropertiesMax-1 {
			f.Add(field(1, encode(many), encode(many)))
		}
	}
	var got sendRequest
	f.Fuzz(func(t *testing.T, encoded []byte) {
		var want pb.SendMessageRequest
		if !parse(t, encoded, &want) {
			return
		}
		got.decode(encoded, userPropertiesMax)
		same(t, len(got.messages), len(want.Messages))
		for i, w := range want.Messages {
			m, p := &got.messages[i], w.SystemProperties
			same(t, m.topic, w.Topic, m.body, w.Body, m.keys, p.GetKeys(), m.id, p.GetMessageId(), m.tag, p.GetTag(),
				m.group, p.GetMessageGroup(), m.liteTopic, p.GetLiteTopic(), m.bornHost, p.GetBornHost(),
				m.traceContext, p.GetTraceContext(), m.born, p.GetBornTimestamp(), m.delivery, p.GetDeliveryTimestamp(),
				m.recovery, p.GetOrphanedTransactionRecoveryDuration(), m.encoding, p.GetBodyEncoding(), m.kind, p.GetMessageType(),
				m.priority, p.GetPriority(), m.hasPriority, p != nil && p.Priority != nil,
				m.delivery.present && m.delivery.isValidTime(), p.GetDeliveryTimestamp().IsValid(),
				len(m.properties), min(len(w.UserProperties), userPropertiesMax+1))
			for _, property := range m.properties {
				value, ok := w.UserProperties[string(property.key)]
				same(t, property.value, value, ok, true)
			}
		}
	})
}

func FuzzReceiveRequest(f *testing.F) {
	queue := &pb.MessageQueue{Topic: sampleTopic, Id: -1, AcceptMessageTypes: []pb.MessageType{1, 300},
		Broker: &pb.Broker{Endpoints: &pb.Endpoints{Addresses: []*pb.Address{{Host: "h"}}}}}
	addSeeds(f, &pb.ReceiveMessageRequest{Group: &pb.Resource{Name: "G"}, MessageQueue: queue, BatchSize: -1, AutoRenew: true,
		FilterExpression: &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: "a"}, AttemptId: new("attempt"),
		InvisibleDuration: durationpb.New(time.Hour), LongPollingTimeout: &durationpb.Duration{}},
		&pb.ReceiveMessageRequest{MessageQueue: &pb.MessageQueue{Topic: otherMessage.Topic}, InvisibleDuration: durationpb.New(1),
			FilterExpression: &pb.FilterExpression{Type: pb.FilterType_TAG}})
	f.Fuzz(func(t *testing.T, encoded []byte) {
		var want pb.ReceiveMessageRequest
		if !parse(t, encoded, &want) {
			return
		}
		var got receiveRequest
		got.merge(encoded)
		same(t, got.group, want.Group, got.topic, want.MessageQueue.GetTopic(), got.filterType, want.FilterExpression.GetType(),
			got.expression, want.FilterExpression.GetExpression(), got.batchSize, want.BatchSize, got.autoRenew, want.AutoRenew,
			got.queueID, want.MessageQueue.GetId(),
			got.invisible, want.InvisibleDuration, got.polling, want.LongPollingTimeout, got.attemptID, want.GetAttemptId())
	})
}

func FuzzAckRequest(f *testing.F) {
	addSeeds(f, &pb.AckMessageRequest{Group: &pb.Resource{Name: "G"}, Topic: sampleTopic,
		Entries: []*pb.AckMessageEntry{{MessageId: "id", ReceiptHandle: strings.Repeat("h", 200), LiteTopic: new("l")}, {}}},
		&pb.AckMessageRequest{Topic: otherMessage.Topic})
	var got ackRequest
	f.Fuzz(func(t *testing.T, encoded []byte) {
		var want pb.AckMessageRequest
		if !parse(t, encoded, &want) {
			return
		}
		got.decode(encoded)
		same(t, got.group, want.Group, got.topic, want.Topic, len(got.entries), len(want.Entries))
		response, wantResponse := appendStatusResponse(nil, statusMultiple), &pb.AckMessageResponse{Status: statusMultiple}
		for i, e := range want.Entries {
			response = appendAckEntry(response, statusOK, got.entries[i])
			wantResponse.Entries = append(wantResponse.Entries,
				&pb.AckMessageResultEntry{MessageId: e.MessageId, ReceiptHandle: e.ReceiptHandle, Status: statusOK})
		}
		same(t, response, encode(wantResponse))
	})
}

func FuzzChangeRequest(f *testing.F) {
	addSeeds(f, &pb.ChangeInvisibleDurationRequest{Group: &pb.Resource{Name: "G"}, Topic: sampleTopic, ReceiptHandle: "h",
		InvisibleDuration: durationpb.New(time.Hour), MessageId: "id", Suspend: new(true)},
		&pb.ChangeInvisibleDurationRequest{Topic: otherMessage.Topic, InvisibleDuration: durationpb.New(-1), Suspend: new(false)})
	f.Fuzz(func(t *testing.T, encoded []byte) {
		var want pb.ChangeInvisibleDurationRequest
		if !parse(t, encoded, &want) {
			return
		}
		var got changeRequest
		got.merge(encoded)
		same(t, got.group, want.Group, got.topic, want.Topic, got.handle, want.ReceiptHandle, got.invisible, want.InvisibleDuration,
			got.suspend, want.GetSuspend())
	})
}

func FuzzSendResponse(f *testing.F) {
	f.Add(int32(20000), "OK", "id", int64(0), "")
	f.Add(int32(-1), strings.Repeat("x", 1<<14), strings.Repeat("y", 128), int64(-1), "handle")
	f.Fuzz(func(t *testing.T, code int32, text, id string, offset int64, handle string) {
		status := &pb.Status{Code: pb.Code(code), Message: validText(text)}
		entry := &pb.SendResultEntry{Status: status, MessageId: validText(id), TransactionId: validText(id), Offset: offset,
			RecallHandle: validText(handle)}
		got := appendStatusResponse(nil, status)
		got = appendSendEntry(got, status, []byte(entry.MessageId), message.QueueOffset(offset), []byte(entry.RecallHandle))
		same(t, got, encode(&pb.SendMessageResponse{Status: status, Entries: []*pb.SendResultEntry{entry}}))
	})
}

// A timeout of the gate applies to the entries that were stored, and keeps their offsets.
func TestAmendEntries(t *testing.T) {
	full := &pb.Status{Code: pb.Code_FORBIDDEN, Message: "full"}
	late := &pb.Status{Code: pb.Code_MASTER_PERSISTENCE_TIMEOUT, Message: "late"}
	entry := func(status *pb.Status, offset int64) *pb.SendResultEntry {
		return &pb.SendResultEntry{Status: status, MessageId: "id", Offset: offset}
	}
	for _, row := range []struct{ before, want *pb.SendMessageResponse }{
		{&pb.SendMessageResponse{Status: statusOK, Entries: []*pb.SendResultEntry{entry(statusOK, 1), entry(statusOK, 2)}},
			&pb.SendMessageResponse{Status: late, Entries: []*pb.SendResultEntry{entry(late, 1), entry(late, 2)}}},
		{&pb.SendMessageResponse{Status: statusMultiple, Entries: []*pb.SendResultEntry{entry(statusOK, 1), entry(full, 0)}},
			&pb.SendMessageResponse{Status: statusMultiple, Entries: []*pb.SendResultEntry{entry(late, 1), entry(full, 0)}}},
	} {
		var got pb.SendMessageResponse
		encoded, code := amendEntries(encode(row.before), sendEntryStatusField, func() *pb.Status { return late })
		if err := proto.Unmarshal(encoded, &got); err != nil || !proto.Equal(&got, row.want) || code != row.want.Status.Code {
			t.Errorf("got %v with %v, want %v: %v", &got, code, row.want, err)
		}
	}
}

func TestSchemaRejectsGroupsAndTooManyFields(t *testing.T) {
	s := schemaOf(new(pb.ReceiveMessageRequest).ProtoReflect().Descriptor())
	for name, encoded := range map[string][]byte{
		"an empty group in field 1": {0x0a, 2, 0x7b, 0x7c},
		"nested fields":             field(1, slices.Repeat(field(2), requestFieldsMax)),
		"packed numbers":            field(2, field(5, make([]byte, requestFieldsMax))),
	} {
		if err := s.check(encoded, new(int)); !errors.Is(err, errTooManyFields) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func FuzzHandle(f *testing.F) {
	s := quietServer()
	f.Add([]byte("0 1798185573322 30000 2 0 broker a 0 1 29581"))
	f.Add(s.appendHandle(nil, pop.Handle{Retry: 2, Ordered: true, QueueID: 3, Offset: 4, PopTime: 5, Invisible: 6}, 7))
	f.Fuzz(func(t *testing.T, text []byte) {
		h, phy, err := s.parseHandle(text)
		if err != nil {
			return
		}
		if again, _, err := s.parseHandle(s.appendHandle(nil, h, phy)); again != h || err != nil || h.QueueID < 0 || h.Offset < 0 {
			t.Fatalf("%+v became %+v, %v", h, again, err)
		}
	})
}

// delivered returns the message that a client decodes from a record.
func delivered(t *testing.T, v *message.View) *pb.Message {
	var response pb.ReceiveMessageResponse
	if err := proto.Unmarshal((&session{server: quietServer()}).appendCopiedMessage(nil, receivedMessageField, v), &response); err != nil {
		t.Fatal(err)
	}
	m := response.GetMessage()
	known := proto.CloneOf(m)
	if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(encode(m), known); err != nil || !proto.Equal(m, known) {
		t.Fatalf("%v has unknown fields: %v", m, err)
	}
	return m
}

// Whatever a Remoting producer has stored can be delivered.
func FuzzStoredMessage(f *testing.F) {
	f.Add([]byte("KEYS\x01a b\x02\xff\x01\xfe\x02TIMER_DELIVER_MS\x019223372036854775807"), []byte("x"), int32(0), int64(-1))
	f.Add([]byte("_SYS_MSG_PRIORITY_\x011\x02"), []byte("\x78\x9c\x03\x00\x00\x00\x00\x01"), int32(0x301), int64(1<<62))
	f.Add([]byte("k\x011\x02k\x012\x02"), []byte("\x04\x22\x4d\x18\x60\x40\x82\x00\x00\x00\x00"), int32(0x101), int64(1234))
	f.Add([]byte{}, []byte("\x28\xb5\x2f\xfd\x20\x00\x01\x00\x00"), int32(0x201), int64(0))
	f.Add([]byte("TAGS\x01"+strings.Repeat("t", 1<<14)), make([]byte, 1<<14), int32(0), int64(0))
	f.Fuzz(func(t *testing.T, properties, body []byte, sysFlag int32, n int64) {
		v := &message.View{Topic: []byte("T"), Properties: properties, Body: body, SysFlag: sysFlag, BornTimestamp: message.Millis(n),
			QueueID: message.QueueID(n), QueueOffset: message.QueueOffset(n), ReconsumeTimes: int32(n)}
		m := delivered(t, v)
		p, user := m.SystemProperties, map[string]string{}
		for it := message.Properties(properties); ; {
			name, value, ok := it.Next()
			if !ok {
				break
			}
			if !message.IsReservedProperty(name) {
				user[validText(string(name))] = validText(string(value))
			}
		}
		if !maps.Equal(m.UserProperties, user) || p.MessageId == "" || p.BornHost == "" || !p.BornTimestamp.IsValid() {
			t.Fatalf("%v", m)
		}
		tag, _ := message.GetProperty(properties, message.PropertyTags)
		same(t, m.Topic.Name, "T", p.GetTag(), validText(string(tag)), p.QueueId, int32(n), *p.QueueOffset, n,
			*p.DeliveryAttempt, int32(n)+1, p.BodyDigest.Checksum, fmt.Sprintf("%X", md5.Sum(m.Body)))
		if !needsInflating(v) {
			same(t, m.Body, body)
		}
	})
}

// An accepted message is delivered with its fields, and sets no reserved property by other means.
func FuzzSend(f *testing.F) {
	f.Add(field(1, encode(sampleMessage)))
	cfg := &config.Config{}
	cfg.MaxMessageSize, cfg.TimerMaxDelaySec = 1<<20, 60
	f.Fuzz(func(t *testing.T, encoded []byte) {
		if !parse(t, encoded, new(pb.SendMessageRequest)) {
			return
		}
		var request sendRequest
		request.decode(encoded, userPropertiesMax)
		for _, m := range request.messages {
			if m.check(cfg, new(producerRules(cfg, nil)), func() message.Millis { return 1 << 40 }) != nil {
				continue
			}
			properties := m.appendProperties(nil, []byte("T"), []byte("remote"))
			got := delivered(t, &message.View{Properties: properties, Body: m.body}).SystemProperties
			_, forged := message.GetProperty(properties, message.PropertyRealTopic)
			same(t, forged, false, got.MessageId, m.id, got.GetTag(), m.tag, got.GetMessageGroup(), m.shardingKey(),
				got.MessageType, m.messageType())
		}
	})
}

// userPropertiesMax is the default of userPropertyMaxNum.
const userPropertiesMax = 128

// A pop is admitted by its stored size, so a body must not grow while memory is short.
func TestBodyStaysCompressedWhileMemoryIsShort(t *testing.T) {
	var packed bytes.Buffer
	w, _ := zstd.NewWriter(&packed)
	w.Write(make([]byte, 100_000))
	w.Close()
	v := message.View{Body: packed.Bytes()}
	v.SysFlag = message.SysFlagCompressed | message.SysFlagCompressionZSTD
	for _, row := range []struct {
		bodies    bodySupport
		roomBytes int
		want      string // the first two bytes
	}{
		{readsGzip, 0, "\x00\x00"}, {readsGzip, 16 << 10, "\x1f\x8b"},
		{readsZlib, 0, "\x00\x00"}, {readsZlib, 16 << 10, "\x78\x9c"},
		{readsPlain, 0, "\x00\x00"},
	} {
		p := piece{isFirst: true}
		m := pop.Message{}
		m.View = v
		p.encode(encoder{Server: quietServer(), bodies: row.bodies}, []pop.Message{m}, row.roomBytes, 0)
		if got := string(p.messages[0].body[:2]); got != row.want {
			t.Errorf("support %d with room for %d bytes: the body begins with %q, want %q", row.bodies, row.roomBytes, got, row.want)
		}
	}
}

func TestBodyThatGrowsBeyondItsRoomIsLeftOutUntilThatIsReserved(t *testing.T) {
	// The repetitions are too far apart for deflate, so the content cannot be compressed again.
	block := make([]byte, 100_000)
	rand.Read(block)
	content := bytes.Repeat(block, 40)
	var packed bytes.Buffer
	w, _ := zstd.NewWriter(&packed)
	w.Write(content)
	w.Close()
	m := pop.Message{}
	m.View = message.View{Body: packed.Bytes()}
	m.View.SysFlag = message.SysFlagCompressed | message.SysFlagCompressionZSTD
	for _, bodies := range []bodySupport{readsGzip, readsZlib, readsPlain} {
		e := encoder{Server: quietServer(), bodies: bodies}
		first := piece{isFirst: true}
		first.encode(e, []pop.Message{m}, 0, 0)
		if len(first.messages) > 0 || first.needsRoom < len(content) {
			t.Fatalf("support %d: %d messages, and room for %d bytes is asked for", bodies, len(first.messages), first.needsRoom)
		}
		second := piece{isFirst: true}
		second.encode(e, []pop.Message{m}, 16<<10, first.needsRoom)
		if second.bodyBytes != first.needsRoom {
			t.Errorf("support %d: the body has %d bytes, and %d were reserved", bodies, second.bodyBytes, first.needsRoom)
		}
	}
}
