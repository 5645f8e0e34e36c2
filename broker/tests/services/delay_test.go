package services

import (
	"fmt"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// The response to a delayed send has the requested queue. The message waits in the schedule topic
// with Apache's properties and is delivered after one second.
func TestDelayedSend(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{AsyncFlush, SyncFlush} {
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			t.Run(fmt.Sprint(mode, enc), func(t *testing.T) {
				b := Start(t, With(mode, "messageDelayLevel=1s 1h"))
				c := Dial(t, b.Addr, enc)
				c.CreateTopic("Later", 4)
				cmd := c.MustSend(SendHeader("Later", 3, "TAGS\x01a\x02DELAY\x011\x02UNIQ_KEY\x01U\x02TIMER_DELAY_SEC\x019\x02"),
					[]byte("m"))
				var response wire.SendMessageResponseHeader
				if err := wire.DecodeHeader(cmd, &response); err != nil || response.QueueID != 3 || response.QueueOffset != 0 {
					t.Errorf("response %+v, %v", response, err)
				}
				c.MustSend(SendHeader("Later", 0, "DELAY\x0199\x02UNIQ_KEY\x01V\x02"), []byte("clamped"))
				want := "MSG_REGION=DefaultRegion|UNIQ_KEY=U|CLUSTER=DefaultCluster|DELAY=1|TAGS=a|" +
					"TRACE_ON=true|REAL_TOPIC=Later|REAL_QID=3|"
				v := c.First(message.ScheduleTopic, 0)
				due := v.StoreTimestamp + 1000
				if got := Plain(v.Properties); got != want {
					t.Errorf("scheduled with\n%s, want\n%s", got, want)
				}
				if v = c.First(message.ScheduleTopic, 1); !strings.Contains(Plain(v.Properties), "|DELAY=2|") {
					t.Errorf("a level beyond the table: %s", Plain(v.Properties))
				}
				v = c.First("Later", 3)
				if got := Plain(v.Properties); got != want || string(v.Body) != "m" || v.StoreTimestamp < due {
					t.Errorf("delivered %q with\n%s, %d ms after it was due", v.Body, got, v.StoreTimestamp-due)
				}
			})
		}
	}
}

// Java packs any messages into a batch if the application has called setAutoBatch.
func TestDelayedMessagesInABatchComeAtTheirTime(t *testing.T) {
	t.Parallel()
	for _, attributes := range []string{"", "+idempotence.window=60"} {
		InVirtualTime(t, func(t *testing.T) {
			b := Start(t, With("messageDelayLevel=20s"))
			c := b.Connect()
			c.MustCall(wire.RequestUpdateAndCreateTopic, wire.CreateTopicRequestHeader{Topic: "T", ReadQueueNums: 1, WriteQueueNums: 1,
				Perm: 6, Attributes: &attributes}, "")
			var batch []byte
			for _, m := range [][2]string{{"timer", "TIMER_DELAY_SEC\x0110\x02"}, {"first"}, {"level", "DELAY\x011\x02"}, {"second"}} {
				batch = message.AppendBatchElement(batch, 0, []byte(m[0]), []byte("UNIQ_KEY\x01"+m[0]+"\x02"+m[1]))
			}
			h := SendHeader("T", 0, "")
			h.Batch = true
			sent := Now()
			c.MustSend(h, batch)
			if attributes != "" {
				c.MustSend(h, batch)
			}
			time.Sleep(time.Minute)
			testutil.Equal(t, "the queue", strings.Join(c.Drain("T", 0, 0, 4), " "), "first second timer level")
			testutil.Equal(t, "the end of the queue", b.Store.Queue("T", 0).Max(), 4)
			testutil.Equal(t, "whether the timer has waited", c.At("T", 0, 2).StoreTimestamp >= sent+10_000, true)
		})
	}
}

// A consumed message still has the properties of its transaction or its delay.
func TestForwardedMessagesInABatchAreDeliveredAtOnce(t *testing.T) {
	b := Start(t)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	batch := message.AppendBatchElement(nil, 0, []byte("committed"), []byte("TRAN_MSG\x01true\x02PGROUP\x01P\x02"))
	batch = message.AppendBatchElement(batch, 0, []byte("delayed"), []byte("DELAY\x0118\x02REAL_TOPIC\x01Other\x02"))
	batch = message.AppendBatchElement(batch, 0, []byte("timer"),
		[]byte("TIMER_DELAY_SEC\x01+3600\x02TIMER_ENQUEUE_MS\x011002\x02TIMER_OUT_MS\x013601001\x02"))
	h := SendHeader("T", 0, "")
	h.Batch = true
	c.MustSend(h, batch)
	testutil.Equal(t, "the queue", strings.Join(c.Drain("T", 0, 0, 3), " "), "committed delayed timer")
}

// An invalid level and a delay of a whole batch are rejected, and nothing is stored.
func TestIllegalDelays(t *testing.T) {
	b := Start(t)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("Later", 1)
	if cmd := c.Send(SendHeader("Later", 0, "DELAY\x01soon\x02"), []byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseSystemError {
		t.Errorf("no number: %d %s", cmd.Code, cmd.Remark)
	}
	batch := message.AppendBatchElement(nil, 0, []byte("x"), []byte("DELAY\x011\x02"))
	around := SendHeader("Later", 0, "DELAY\x011\x02")
	around.Batch = true
	if cmd := c.Send(around, batch); wire.ResponseCode(cmd.Code) != wire.ResponseMessageIllegal {
		t.Errorf("batch: %d %s", cmd.Code, cmd.Remark)
	}
	long := SendHeader("Later", 0, "DELAY\x011\x02UNIQ_KEY\x01U\x02k\x01"+strings.Repeat("v", message.PropertiesBytesMax-100)+"\x02")
	if cmd := c.Send(long, []byte("x")); wire.ResponseCode(cmd.Code) != wire.ResponseMessageIllegal {
		t.Errorf("properties that grow too long: %d %s", cmd.Code, cmd.Remark)
	}
	if n := b.MessageBytes(); n != 0 {
		t.Errorf("%d bytes are stored", n)
	}
}

// A poison message is sent back until it becomes a dead letter, without blocking later messages.
func TestSendBackUntilDeadLetter(t *testing.T) {
	t.Parallel()
	b := Start(t, With("messageDelayLevel=1s"))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 1)
	c.MustSend(SendHeader("T", 0, "UNIQ_KEY\x01U\x02"), []byte("poison"))
	c.MustSend(SendHeader("T", 0, ""), []byte("next"))
	v := c.First("T", 0)
	most := int32(1)
	back := func(v message.View) {
		t.Helper()
		h := wire.ConsumerSendMsgBackRequestHeader{Offset: int64(v.PhyOffset), Group: "G", OriginTopic: "T", MaxReconsumeTimes: &most}
		if cmd := c.Call(wire.RequestConsumerSendMsgBack, &h, nil); cmd.Code != 0 {
			t.Fatalf("code %d %s", cmd.Code, cmd.Remark)
		}
	}
	origin := string(message.AppendOffsetMsgID(nil, v.StoreHost, v.PhyOffset))
	back(v)
	if got := fmt.Sprint(c.Drain("T", 0, 1, 1)); got != "[next]" {
		t.Errorf("after the poison message: %s", got)
	}
	v = c.First("%RETRY%G", 0)
	if v.ReconsumeTimes != 1 || string(v.Body) != "poison" {
		t.Errorf("%q, %d times", v.Body, v.ReconsumeTimes)
	}
	back(v)
	v = c.First("%DLQ%G", 0)
	if got := Plain(v.Properties); v.ReconsumeTimes != 2 || !strings.Contains(got, "ORIGIN_MESSAGE_ID="+origin+"|RETRY_TOPIC=T|") ||
		!strings.Contains(got, "|DELAY=0|") {
		t.Errorf("%d times, %s", v.ReconsumeTimes, got)
	}
}
