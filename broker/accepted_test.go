package broker_test

import (
	"bytes"
	"fmt"
	"maps"
	"reflect"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

var (
	hostileName = rapid.OneOf(rapid.SampledFrom([]string{"T", "g"}), rapid.SampledFrom([]string{
		"%RETRY%g", "%DLQ%g", "%LMQ%a", "$ref", "@type", "a@b", "", "..", "a\nb", "\x00", "\xff", `"`,
		strings.Repeat("n", 120), "%RETRY%" + strings.Repeat("n", 248), strings.Repeat("n", 5000),
	}))
	hostileProperties = rapid.Map(rapid.SliceOfN(rapid.SampledFrom([]string{
		"a\x01\x00", "__CRC32#\x010123456789\x02", "__CRC32#\x01012345678\x00", "TRAN_MSG\x01true\x02PGROUP\x01PG\x02", "DELAY\x0118\x02",
		"\x00", "\x01", "\x02", "\xff", "KEYS\x01k \x00\x02", "REAL_TOPIC\x01..\x02", "TRANSACTION_CHECK_TIMES\x0199\x02",
		"b\x01" + strings.Repeat("v", 31_600), "c\x01" + strings.Repeat("v", 32_640),
	}), 0, 3), func(parts []string) string { return strings.Join(parts, "") })
)

// hostileRequest is one step of a generated sequence.
type hostileRequest struct {
	kind, pick               int
	topic, group, properties string
}

var hostileRequests = rapid.SliceOfN(rapid.Custom(func(r *rapid.T) hostileRequest {
	return hostileRequest{rapid.IntRange(0, 9).Draw(r, "kind"), rapid.IntRange(0, 1000).Draw(r, "pick"),
		hostileName.Draw(r, "topic"), hostileName.Draw(r, "group"), hostileProperties.Draw(r, "properties")}
}), 80, 120)

// storedRecords returns the records of all queues by log offset. Each must be readable.
func storedRecords(b *Broker) map[message.PhyOffset]message.View {
	if err := b.Parts().Engine.WaitDispatched(b.Store.Wrote(), time.Now().Add(time.Minute)); err != nil {
		b.T.Fatal(err)
	}
	all := map[message.PhyOffset]message.View{}
	for q := range b.Store.Queues {
		for c := q.Cursor(q.Min(), q.Max(), make([]store.Unit, 16), store.Blocking); c.Next(); {
			var v message.View
			if _, err := q.ReadRecord(nil, c.Offset(), *c.Unit(), &v); err != nil {
				b.T.Fatalf("%s at %d: %v", q.Topic(), c.Offset(), err)
			}
			if v.HasPropertyCRC() {
				b.T.Fatalf("%s at %d ends in a client's checksum", q.Topic(), c.Offset())
			}
			all[v.PhyOffset] = v
		}
	}
	return all
}

func storedTables(b *Broker) []byte {
	topicList, _, _ := b.Parts().Topics.Page(0, 0)
	groupList, forbidden, _, _ := b.Parts().Groups.Page(0, 0)
	return bytes.Join([][]byte{wire.EncodeBody(topicList), wire.EncodeBody(groupList), wire.EncodeBody(forbidden),
		b.Parts().Offsets.Body()}, nil)
}

// sendHostile sends a message and, if it is accepted, has the broker copy it. It returns the log
// offset of the message, or -1.
func sendHostile(c *Client, r hostileRequest) message.PhyOffset {
	h, body := SendHeader(r.topic, 0, r.properties), []byte("body")
	if r.kind%2 == 0 {
		h.Batch, h.Properties, body = true, nil, message.AppendBatchElement(nil, 0, body, h.Properties)
	}
	var sent wire.SendMessageResponseHeader
	if cmd := c.Send(h, body); cmd.Code != 0 || wire.DecodeHeader(cmd, &sent) != nil {
		return -1
	}
	_, at, _ := message.ParseOffsetMsgID([]byte(sent.MsgID))
	c.Call(wire.RequestEndTransaction, &wire.EndTransactionRequestHeader{ProducerGroup: "PG", TranStateTableOffset: sent.QueueOffset,
		CommitLogOffset: int64(at), CommitOrRollback: message.SysFlagTransactionCommit, MsgID: sent.MsgID}, nil)
	back := wire.ConsumerSendMsgBackRequestHeader{Offset: int64(at), Group: strings.Repeat("n", 120), DelayLevel: []int32{-1, 18}[r.pick%2]}
	if cmd := c.Call(wire.RequestConsumerSendMsgBack, &back, nil); cmd.Code != 0 {
		c.T.Fatalf("an accepted message cannot be retried: %s", cmd.Remark)
	}
	return at
}

func TestAcceptedRequestsSurviveStopAndKill(t *testing.T) {
	settings := []string{SyncFlush, "mappedFileSizeCommitLog=1048576", "mappedFileSizeConsumeQueue=4000",
		"transactionCheckInterval=3600000"}
	for seed := range testutil.Scale(testutil.Rounds(2, 6), 200) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			disk := faultfs.New()
			b := Start(t, OnDiskAt(disk, "store"), With(settings...))
			c := Dial(t, b.Addr, wire.EncodingBinary)
			acknowledged := map[message.PhyOffset]string{}
			for _, r := range hostileRequests.Example(seed) {
				switch r.kind {
				default:
					if at := sendHostile(c, r); at >= 0 {
						acknowledged[at] = r.topic
					}
				case 5:
					c.Call(wire.RequestUpdateAndCreateTopicList, nil, wire.EncodeBody(map[string][]wire.TopicConfig{"topicConfigList": {
						{TopicName: r.topic, TopicFilterType: r.properties, ReadQueueNums: 2, WriteQueueNums: 2, Perm: 6}}}))
				case 6:
					config := wire.NewSubscriptionGroupConfig(r.group)
					config.Attributes = map[string]string{"+lite.bind.topic": r.topic}
					config.SubscriptionDataSet = []wire.SimpleSubscriptionData{{Topic: r.topic, Expression: r.properties}}
					c.Call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, wire.EncodeBody(config))
				case 7:
					c.Call(wire.RequestUpdateAndGetGroupForbidden,
						&wire.GroupForbiddenRequestHeader{Group: r.group, Topic: r.topic, Readable: new(bool)}, nil)
				case 8:
					c.Call(wire.RequestUpdateConsumerOffset,
						&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "TOOLS_CONSUMER", Topic: r.topic,
							QueueID: int32(r.pick)}, nil)
					c.Call(wire.RequestCloneGroupOffset,
						&wire.CloneGroupOffsetRequestHeader{SrcGroup: "TOOLS_CONSUMER", DestGroup: r.group}, nil)
				case 9:
					c.Call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: r.topic}, nil)
					maps.DeleteFunc(acknowledged, func(_ message.PhyOffset, topic string) bool { return topic == r.topic })
				}
			}
			// A record that is written between the save and the kill would raise the data version.
			if rejection := b.LogActivity(); rejection != nil {
				t.Fatal(rejection)
			}
			b.Persist() // offsets are saved periodically
			records, tables, killed := storedRecords(b), storedTables(b), disk.Kill()
			for at := range acknowledged {
				if records[at].Size == 0 {
					t.Errorf("the message at %d is in no queue", at)
				}
			}
			if !b.Shutdown() || len(records) == 0 {
				t.Fatalf("unclean stop or nothing accepted; %d records", len(records))
			}
			for name, disk := range map[string]*faultfs.FS{"stop": disk, "kill": killed} {
				b := Start(t, OnDiskAt(disk, "store"), With(settings...))
				after := storedRecords(b)
				for at, want := range records {
					if !reflect.DeepEqual(after[at], want) {
						t.Errorf("%s: the record of %s at %d is lost", name, want.Topic, at)
					}
				}
				if got := storedTables(b); !bytes.Equal(got, tables) {
					t.Errorf("%s: the tables changed:\n%s\nwant\n%s", name, got, tables)
				}
			}
		})
	}
}

func TestRecordInsideABodyIsRejected(t *testing.T) {
	b := Start(t, With(SmallFiles))
	c := Transactional{Client: Dial(t, b.Addr, wire.EncodingBinary)}
	c.Begin("T", 0, "real", "")
	for _, topic := range []string{topics.HalfTopic, topics.CheckMaxTimeTopic} {
		const bodyOffset = 88
		at := b.Store.Wrote() + bodyOffset
		forged := message.Record{Topic: []byte(topic), PhyOffset: at,
			Properties: []byte("PGROUP\x01PG\x02REAL_TOPIC\x01T\x02REAL_QID\x010")}
		body := make([]byte, forged.Size())
		forged.EncodeTo(body)
		c.MustSend(SendHeader("T", 0, ""), body)
		if _, err := b.Store.ReadRecord(nil, at, new(message.View)); err != nil {
			t.Fatalf("the body does not look like a record: %v", err)
		}
		id := string(message.AppendOffsetMsgID(nil, brokertest.Host, at))
		for code, header := range map[wire.RequestCode]any{
			wire.RequestViewMessageByID:     &wire.ViewMessageRequestHeader{Offset: int64(at)},
			wire.RequestConsumerSendMsgBack: &wire.ConsumerSendMsgBackRequestHeader{Offset: int64(at), Group: "g"},
			wire.RequestEndTransaction: &wire.EndTransactionRequestHeader{ProducerGroup: "PG", CommitLogOffset: int64(at),
				CommitOrRollback: message.SysFlagTransactionCommit, MsgID: id},
			wire.RequestConsumeMessageDirectly: &wire.ConsumeMessageDirectlyRequestHeader{ConsumerGroup: "g", MsgID: id},
			wire.RequestResumeCheckHalfMessage: &wire.ResumeCheckHalfMessageRequestHeader{MsgID: id},
		} {
			if cmd := c.Call(code, header, nil); cmd.Code != 1 || !bytes.Contains(cmd.Remark, []byte("message")) {
				t.Errorf("%s, request %d: code %d %s", topic, code, cmd.Code, cmd.Remark)
			}
		}
	}
	h := ReplyHeader("DELAY\x011\x02REAL_TOPIC\x01SELF_TEST_TOPIC\x02REAL_QID\x010\x02")
	if cmd := c.Call(wire.RequestSendReplyMessage, h, []byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseMessageIllegal {
		t.Errorf("a reply with a forged destination: code %d %s", cmd.Code, cmd.Remark)
	}
}

func TestSendToAnInvalidQueueCreatesNoTopic(t *testing.T) {
	b := Start(t, With(SmallFiles))
	c, before := Dial(t, b.Addr, wire.EncodingBinary), storedTables(b)
	for _, send := range []struct {
		topic, template string
		id, queues      int32
	}{{"T", wire.AutoCreateTopic, 4, 4}, {"T", wire.AutoCreateTopic, -1, 0}, {"%RETRY%g", "missing", 1, 4}} {
		h := SendHeader(send.topic, send.id, "")
		h.DefaultTopic, h.DefaultTopicQueueNums = []byte(send.template), send.queues
		cmd := c.Send(h, []byte("x"))
		if wire.ResponseCode(cmd.Code) != wire.ResponseInvalidParameter || !bytes.Equal(storedTables(b), before) {
			t.Errorf("%v: code %d, or the tables changed", send, cmd.Code)
		}
	}
}

func TestPeersCannotMoveTheTransactionProgress(t *testing.T) {
	const group, topic = offsets.TransactionGroup, topics.HalfTopic
	b := Start(t, With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	b.Parts().Offsets.Set(group, topic, 0, 1)
	b.Parts().Offsets.Set("g", topic, 0, 2)
	for code, header := range map[wire.RequestCode]any{
		wire.RequestUpdateConsumerOffset:      &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: topic, CommitOffset: 2},
		wire.RequestCloneGroupOffset:          &wire.CloneGroupOffsetRequestHeader{SrcGroup: "g", DestGroup: group},
		wire.RequestInvokeBrokerToResetOffset: &wire.ResetOffsetRequestHeader{Group: group, Topic: topic},
		wire.RequestDeleteSubscriptionGroup:   &wire.DeleteSubscriptionGroupRequestHeader{GroupName: group, CleanOffset: true},
	} {
		if cmd := c.Call(code, header, nil); wire.ResponseCode(cmd.Code) != wire.ResponseNoPermission {
			t.Errorf("request %d: code %d %s", code, cmd.Code, cmd.Remark)
		}
	}
	c.Call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: topic}, nil)
	b.Parts().Offsets.Commit(account.None, []byte(group), []byte(topic), 0, 2) // as a pull does
	if offset, _ := b.Parts().Offsets.Query([]byte(group), []byte(topic), 0); offset != 1 {
		t.Errorf("the progress moved to %d", offset)
	}
}
