package services

import (
	"encoding/binary"
	"regexp"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/migrate/apachetimer"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func recallTimer(c *Client, topic, handle string) *wire.Command {
	c.T.Helper()
	return c.Call(wire.RequestRecallMessage, &wire.RecallMessageRequestHeader{Topic: topic, RecallHandle: handle}, nil)
}

// Apache's slave polls its former master until it hears of its own election.
func TestDemotedMasterGivesNoCheckpoint(t *testing.T) {
	t.Parallel()
	began := Now()
	old, next := Start(t, AsReplica()).Pair()
	old.HandOver(1, next, 2)
	if cmd := old.Connect().Call(wire.RequestGetTimerCheckPoint, nil, nil); cmd.Code == 0 {
		t.Errorf("the slave has the checkpoint %x", cmd.Body)
	}

	// A master has a read time even if it has never had a timer.
	var cmd *wire.Command
	testutil.Eventually(t, "the master's checkpoint", func() bool {
		cmd = next.Admin.Call(wire.RequestGetTimerCheckPoint, nil, nil)
		return cmd.Code == 0
	})
	if c, _ := apachetimer.ParseCheckpoint(cmd.Body); c.ReadTime < began-apachetimer.SlotMax {
		t.Errorf("the master has the checkpoint %+v", c)
	}
}

func TestTimerSend(t *testing.T) {
	t.Parallel()
	for mode, enc := range map[string]wire.Encoding{AsyncFlush: wire.EncodingJSON, SyncFlush: wire.EncodingBinary} {
		t.Run(mode, func(t *testing.T) {
			b := Start(t, With(mode, "recallMessageEnable=true"))
			c := Dial(t, b.Addr, enc)
			far := c.SendTimer("Later", "far", message.PropertyTimerDelaySec, 3600)
			if handle := c.SendTimer("Later", "past", message.PropertyTimerDeliverMs, 1); handle != "" {
				t.Errorf("a message that is not pending has the handle %q", handle)
			}
			sent := Now()
			c.SendTimer("Later", "soon", message.PropertyTimerDelayMs, 50)
			v := c.At("Later", 0, 1)
			got := regexp.MustCompile(`\d{13}`).ReplaceAllString(Plain(v.Properties), "t")
			want := "TIMER_OUT_MS=t|MSG_REGION=DefaultRegion|UNIQ_KEY=soon|CLUSTER=DefaultCluster|TIMER_ENQUEUE_MS=t|TRACE_ON=true|" +
				"TIMER_DEQUEUE_MS=t|REAL_TOPIC=Later|REAL_QID=0|"
			if got = strings.Replace(got, "TIMER_DELAY_MS=+50|", "", 1); got != want || v.StoreTimestamp < sent+50 {
				t.Errorf("delivered after %d ms with\n%s, want\n%s", v.StoreTimestamp-sent, Plain(v.Properties), want)
			}
			var recalled wire.RecallMessageResponseHeader
			if cmd := recallTimer(c, "Later", far); cmd.Code != 0 || wire.DecodeHeader(cmd, &recalled) != nil || *recalled.MsgID != "far" {
				t.Errorf("recall: code %d %s, %+v", cmd.Code, cmd.Remark, recalled)
			}
			if cmd := recallTimer(c, "Later", "x"+far); wire.ResponseCode(cmd.Code) != wire.ResponseIllegalOperation {
				t.Errorf("recall with a bad handle: code %d", cmd.Code)
			}
			testutil.Eventually(t, "the follower", func() bool { s := b.Stats().Timers; return s.Uncopied == 0 && s.Pending == 1 })
			for code, want := range map[wire.RequestCode]string{
				wire.RequestGetTimerMetrics:      `"timingCount":{"Later":{"count":1,`,
				wire.RequestGetBrokerRuntimeInfo: `"timerCongestNum":"1"`,
			} {
				if body := c.Call(code, nil, nil).Body; !strings.Contains(string(body), want) {
					t.Errorf("code %d lacks %s: %s", code, want, body)
				}
			}
			if body := c.Call(wire.RequestGetTimerCheckPoint, nil, nil).Body; len(body) != 56 || binary.BigEndian.Uint64(body[16:]) < 2 {
				t.Errorf("checkpoint %x", body)
			}
		})
	}
}
