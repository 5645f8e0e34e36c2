package broker

import (
	"encoding/binary"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// sendTimer sends a message whose body is its id and returns the recall handle.
func (c *testClient) sendTimer(topic, id, property string, value int64) string {
	c.t.Helper()
	cmd := c.mustSend(sendHeader(topic, 0, fmt.Sprintf("UNIQ_KEY\x01%s\x02%s\x01%d\x02", id, property, value)), []byte(id))
	var response wire.SendMessageResponseHeader
	if err := wire.DecodeHeader(cmd, &response); err != nil {
		c.t.Fatal(err)
	}
	if response.RecallHandle == nil {
		return ""
	}
	return *response.RecallHandle
}

func (c *testClient) recall(topic, handle string) *wire.Command {
	c.t.Helper()
	return c.call(wire.RequestRecallMessage, &wire.RecallMessageRequestHeader{Topic: topic, RecallHandle: handle}, nil)
}

func TestTimerSend(t *testing.T) {
	t.Parallel()
	for mode, enc := range map[string]wire.Encoding{"flushDiskType=ASYNC_FLUSH": wire.EncodingJSON, syncFlush: wire.EncodingBinary} {
		t.Run(mode, func(t *testing.T) {
			b := Start(t, With(mode, "recallMessageEnable=true"))
			c := dial(t, b.addr, enc)
			far := c.sendTimer("Later", "far", message.PropertyTimerDelaySec, 3600)
			if handle := c.sendTimer("Later", "past", message.PropertyTimerDeliverMs, 1); handle != "" {
				t.Errorf("a message that is not pending has the handle %q", handle)
			}
			sent := now()
			c.sendTimer("Later", "soon", message.PropertyTimerDelayMs, 50)
			v := c.at("Later", 0, 1)
			got := regexp.MustCompile(`\d{13}`).ReplaceAllString(plain(v.Properties), "t")
			want := "TIMER_OUT_MS=t|MSG_REGION=DefaultRegion|UNIQ_KEY=soon|CLUSTER=DefaultCluster|TIMER_ENQUEUE_MS=t|TRACE_ON=true|" +
				"TIMER_DEQUEUE_MS=t|REAL_TOPIC=Later|REAL_QID=0|"
			if got = strings.Replace(got, "TIMER_DELAY_MS=50|", "", 1); got != want || v.StoreTimestamp < sent+50 {
				t.Errorf("delivered after %d ms with\n%s, want\n%s", v.StoreTimestamp-sent, plain(v.Properties), want)
			}
			var recalled wire.RecallMessageResponseHeader
			if cmd := c.recall("Later", far); cmd.Code != 0 || wire.DecodeHeader(cmd, &recalled) != nil || *recalled.MsgID != "far" {
				t.Errorf("recall: code %d %s, %+v", cmd.Code, cmd.Remark, recalled)
			}
			if cmd := c.recall("Later", "x"+far); wire.ResponseCode(cmd.Code) != wire.ResponseIllegalOperation {
				t.Errorf("recall with a bad handle: code %d", cmd.Code)
			}
			testutil.Eventually(t, "the follower", func() bool { s := b.timers.Stats(); return s.Uncopied == 0 && s.Pending == 1 })
			for code, want := range map[wire.RequestCode]string{
				wire.RequestGetTimerMetrics:      `"timingCount":{"Later":{"count":1,`,
				wire.RequestGetBrokerRuntimeInfo: `"timerCongestNum":"1"`,
			} {
				if body := c.call(code, nil, nil).Body; !strings.Contains(string(body), want) {
					t.Errorf("code %d lacks %s: %s", code, want, body)
				}
			}
			if body := c.call(wire.RequestGetTimerCheckPoint, nil, nil).Body; len(body) != 56 || binary.BigEndian.Uint64(body[16:]) < 2 {
				t.Errorf("checkpoint %x", body)
			}
		})
	}
}

// Apache RocketMQ 5.5.0 wrote this directory. It delivered two timers and stopped before four more
// were due, of which one is recalled. Four are due in 2045, and five are POP checkpoints.
func TestApacheTimersAreTakenOver(t *testing.T) {
	if time.Now().Year() >= 2045 {
		t.Fatal("the fixture has expired")
	}
	root := testutil.Unpack(t, "testdata/timer-pop-5.5.0.tar.gz", t.TempDir())
	start := func(more ...string) (*testBroker, *testClient) {
		b := Start(t, InDir(root), With(append(more, "mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000",
			"maxHashSlotNum=200", "maxIndexNum=1000", "brokerName=broker-a", "recallMessageEnable=true")...))
		return b, dial(t, b.addr, wire.EncodingBinary)
	}
	b, _ := start()
	b.stop() // probably in the middle of the takeover
	for round, handOver := range []bool{false, true, false} {
		b, c := start(fmt.Sprint("peregrine.timerHandOver=", handOver))
		c.sendTimer("KTimer", fmt.Sprint("new-", round), message.PropertyTimerDelayMs, 20)
		got := strings.Join(c.drain("KTimer", 0, 0, 6+round), " ")
		if want := "delivered-1 delivered-0 due-0 due-1 due-2 new-0 new-1 new-2"; !strings.HasPrefix(want, got) {
			t.Errorf("delivered %s", got)
		}
		testutil.Eventually(t, "four pending timers", func() bool { return b.timers.Stats().Pending == 4 })
		if body := string(b.timers.MetricsBody()); !strings.Contains(body, `"KFar":{"count":4`) {
			t.Errorf("pending: %s", body)
		}
		if !b.stop() {
			t.Error("unclean stop")
		}
	}
}
