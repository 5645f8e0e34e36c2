package broker_test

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

// Apache RocketMQ 5.5.0 wrote this directory. It delivered two timers and stopped before four more
// were due, of which one is recalled. Four are due in 2045, and five are POP checkpoints.
func TestApacheTimersAreTakenOver(t *testing.T) {
	if time.Now().Year() >= 2045 {
		t.Fatal("the fixture has expired")
	}
	root := testutil.Unpack(t, "testdata/timer-pop-5.5.0.tar.gz", t.TempDir())
	start := func(more ...string) (*Broker, *Client) {
		b := Start(t, InDir(root), With(append(more, "mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000",
			"maxHashSlotNum=200", "maxIndexNum=1000", "brokerName=broker-a", "recallMessageEnable=true")...))
		return b, Dial(t, b.Addr, wire.EncodingBinary)
	}
	b, _ := start()
	b.Shutdown() // probably in the middle of the takeover
	for round, handOver := range []bool{false, true, false} {
		b, c := start(fmt.Sprint("peregrine.timerHandOver=", handOver))
		c.SendTimer("KTimer", fmt.Sprint("new-", round), message.PropertyTimerDelayMs, 20)
		got := strings.Join(c.Drain("KTimer", 0, 0, 6+round), " ")
		if want := "delivered-1 delivered-0 due-0 due-1 due-2 new-0 new-1 new-2"; !strings.HasPrefix(want, got) {
			t.Errorf("delivered %s", got)
		}
		testutil.Eventually(t, "four pending timers", func() bool { return b.Parts().Timers.Stats().Pending == 4 })
		if body := string(b.Parts().Timers.MetricsBody()); !strings.Contains(body, `"KFar":{"count":4`) {
			t.Errorf("pending: %s", body)
		}
		if !b.Shutdown() {
			t.Error("unclean stop")
		}
	}
}
