package broker_test

import (
	"slices"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestMessageThatAFilterSkipsIsNotOwed(t *testing.T) {
	t.Parallel()
	for name, subscription := range map[string]string{
		"tag":   `"subString":"rare","tagsSet":["rare"]`,
		"SQL92": `"subString":"TAGS = 'rare'","expressionType":"SQL92"`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			settings := With(append(slices.Clone(pendingSettings), "enablePropertyFilter=true")...)
			master, slave := Start(t, AsGRPCReplica(), settings).Pair()
			master.UpdateGroup(`{"groupName":"g"}`)
			master.Admin.CreateTopic("Filler", 1)
			commitOffset(master.Admin, "g", "Filler", 0)
			master.Admin.MustSend(SendHeader("Filler", 0, ""), make([]byte, 50_000))
			master.Admin.MustSend(SendHeader("Filler", 0, "TAGS\x01rare\x02"), []byte("rare"))
			member := master.Connect()
			member.Request(wire.RequestHeartBeat, []byte(`{"clientID":"c","consumerDataSet":[{"groupName":"g",`+
				`"consumeType":"CONSUME_ACTIVELY","messageModel":"CLUSTERING",`+
				`"subscriptionDataSet":[{"topic":"Filler",`+subscription+`}]}]}`))
			master.Parts().Progress.SaveFilters()
			testutil.Eventually(t, "the slave's copy of the filter", func() bool {
				filter, _ := slave.Parts().Offsets.Interest("g", "Filler")
				return filter != ""
			})
			master.Admin.FillLog(master)
			testutil.Eventually(t, "the slave's log", func() bool { return slave.Store.Flushed() >= master.Store.Wrote() })

			// The slave has never seen the member, and after its restart it has the filter from a
			// file.
			for _, b := range []*Broker{master, slave} {
				if b == slave {
					restartWithoutMaster(slave)
				}
				fillDisk(b.Disk.(*faultfs.FS), 87)
				expectMoved(b)
				testutil.Equal(t, "the first offset", b.Store.Queue("Filler", 0).First(), 1)
				testutil.Equal(t, "the messages that count as lost", b.Stats().Lost, 0)
			}
			testutil.Equal(t, "the first message", string(master.Connect().At("Filler", 0, 1).Body), "rare")
		})
	}
}

// restartWithoutMaster leaves a slave alone with a log that is confirmed to its end. The master
// writes state records at any time, and the slave could not dispatch such a last record.
func restartWithoutMaster(slave *Broker) {
	for slave.Restart(slave.Disk); slave.Store.Confirmed() < slave.Store.Wrote(); slave.Restart(slave.Disk) {
		slave.CatchUp(2, slave.Controller.AssignedMaster, 1, 1)
		awaitSync(slave)
	}
}

// A DefaultLitePullConsumer that assigns its queues has no subscription in its heartbeats.
func TestFilterThatIsOnlyInThePullsIsSaved(t *testing.T) {
	t.Parallel()
	for tags, isOwed := range map[string]bool{"rare": false, "rare other": true} {
		t.Run(tags, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk)
			lagBehindEverything(b)
			member := b.Connect()
			member.Request(wire.RequestHeartBeat, []byte(`{"clientID":"c","consumerDataSet":[{"groupName":"g",`+
				`"consumeType":"CONSUME_ACTIVELY","messageModel":"CLUSTERING","subscriptionDataSet":[]}]}`))
			for tag := range strings.FieldsSeq(tags) {
				h := PullHeader("Filler", 0, 0, tag)
				h.ConsumerGroup = []byte("g")
				member.Pull(h)
			}
			member.Close()
			testutil.Eventually(t, "the end of the member", func() bool { return !b.Parts().Progress.HasMember("g", "Filler") })
			b.Settle()
			b.Parts().Progress.SaveFilters()

			b.Restart(disk)
			fillDisk(disk, 87)
			if isOwed {
				expectLogKept(b)
			} else {
				expectLogFreed(b)
				testutil.Equal(t, "the messages that count as lost", b.Stats().Lost, 0)
			}
		})
	}
}
