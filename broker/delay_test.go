package broker_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/tables/clients"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// A message that the client resends is delayed up to its last retry. After that it goes straight to
// the dead letter queue, with its first topic and ids.
func TestResentMessagesBecomeDeadLetters(t *testing.T) {
	b := Start(t, OnDiskAt(faultfs.New(), "store"))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	resend := func(group string, times, most int32) {
		h := SendHeader("%RETRY%"+group, 0, "DELAY\x0118\x02RETRY_TOPIC\x01T\x02ORIGIN_MESSAGE_ID\x01M\x02UNIQ_KEY\x01U\x02")
		h.ReconsumeTimes, h.MaxReconsumeTimes, h.HasMaxReconsumeTimes = times, most, true
		c.MustSend(h, []byte(fmt.Sprint(times)))
	}
	resend("G", 2, 2)
	if v := c.First(message.ScheduleTopic, 17); string(v.Body) != "2" || !strings.Contains(Plain(v.Properties), "REAL_TOPIC=%RETRY%G|") {
		t.Errorf("the last retry: %s", Plain(v.Properties))
	}
	if b.Parts().Topics.Find("%DLQ%G") != nil {
		t.Error("a dead letter queue without a dead letter")
	}
	began := time.Now()
	resend("G", 3, 2)
	v := c.First("%DLQ%G", 0)
	t.Logf("a dead letter after %s", time.Since(began))
	if got := Plain(
		v.Properties); got !=
		"ORIGIN_MESSAGE_ID=M|RETRY_TOPIC=T|MSG_REGION=DefaultRegion|UNIQ_KEY=U|CLUSTER=DefaultCluster|DELAY=-1|TRACE_ON=true|" ||
		v.ReconsumeTimes != 3 {
		t.Errorf("the dead letter has %s, %d times", got, v.ReconsumeTimes)
	}
	if config := b.Parts().Topics.Find("%DLQ%G").Config(); config.Perm != 6 || config.ReadQueueNums != 1 || config.WriteQueueNums != 1 {
		t.Errorf("%+v", config)
	}
	// Orderly consumers retry locally, so whatever they resend is a dead letter.
	b.Parts().Locks.Lock(account.None, "Orderly", "client", []wire.MessageQueue{{Topic: "T", BrokerName: "test"}}, clients.NewConnID(),
		Now())
	resend("Orderly", 0, 16)
	if v := c.First("%DLQ%Orderly", 0); string(v.Body) != "0" {
		t.Errorf("%q", v.Body)
	}
	if n := b.Stats().DeadLetters; n != 2 {
		t.Errorf("%d dead letters counted", n)
	}
}

// Pending delayed messages in an Apache directory are delivered once, and delivered ones are not
// repeated, even after a second start.
func TestDelayedMessagesInApacheDirectories(t *testing.T) {
	for _, name := range []string{"clean-5.5.0", "killed-5.5.0", "clean-4.9.4"} {
		t.Run(name, func(t *testing.T) {
			root := testutil.Unpack(t, "../store/testdata/"+name+".tar.gz", t.TempDir())
			for start := range 2 {
				b := Start(t, InDir(root), With("mappedFileSizeCommitLog=65536", "mappedFileSizeConsumeQueue=4000",
					"maxHashSlotNum=200", "maxIndexNum=1000",
					"fileReservedTime=876000", "cleanFileForciblyEnable=false"))
				testutil.Eventually(t, "delivery", func() bool {
					return b.Parts().Delays.Stats().Levels[17].Pending()+b.Parts().Delays.Stats().Levels[16].Pending() == 0
				})
				if err := b.Parts().Engine.WaitDispatched(b.Store.Wrote(), time.Now().Add(WaitMax)); err != nil {
					t.Fatal(err)
				}
				c := Dial(t, b.Addr, wire.EncodingJSON)
				times := map[string]int{}
				for queue := range int32(2) {
					if q := b.Store.LookupQueue([]byte("FixDelay"), message.QueueID(queue)); q != nil {
						for _, body := range c.Drain("FixDelay", queue, 0, int(q.Max())) {
							times[body]++
						}
					}
				}
				if want := "map[delayed 0:1 delayed 1:1 delayed 2:1 delayed 3:1 delayed 4:1 delayed 5:1]"; fmt.Sprint(times) != want {
					t.Errorf("start %d: %v", start, times)
				}
				if stats := b.Parts().Delays.Stats(); stats.Corrected != 0 {
					t.Errorf("%d offsets were corrected", stats.Corrected)
				}
				if !b.Shutdown() {
					t.Error("the stop was not clean")
				}
			}
		})
	}
}
