package topics

import (
	"fmt"
	"testing"

	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestAutoCreationFollowsTheCurrentSettings(t *testing.T) {
	o := options(faultfs.New(), nil)
	for run, on := range []bool{true, false, true} {
		o.Settings.AutoCreate, o.Settings.DefaultQueueNums = on, int32(4+run)
		table := open(t, o)
		for i, template := range []string{wire.AutoCreateTopic, o.Settings.Cluster, o.Settings.Broker} {
			topic, _ := table.CreateOnSend(SendCreation{fmt.Sprintf("T%d-%d", run, i), template, 16, false, account.None})
			if (topic != nil) != on || on && i == 0 && topic.Config().WriteQueueNums != o.Settings.DefaultQueueNums {
				t.Errorf("run %d, template %s: %v", run, template, topic)
			}
		}
		testutil.Must(t, table.Save())
	}
}

func TestBudgetBoundsCreationButNotLoading(t *testing.T) {
	o := options(faultfs.New(), nil)
	o.Ledgers = budget.Limited(100_000)
	table := open(t, o)
	var list []Required
	for i := range 1000 {
		list = append(list, Required{Name: fmt.Sprint("T", i), QueueNums: 1})
	}
	table.Ensure(account.None, list)
	if table.UpdateOrCreate(account.None, defaultConfig("New")) == nil || table.Delete("T10") != nil ||
		table.UpdateOrCreate(account.None, defaultConfig("New")) != nil {
		t.Error("a full table must accept a topic only after a deletion")
	}
	testutil.Must(t, table.Save())
	o.Ledgers = budget.Limited(1)
	if n := open(t, o).Count(); n != table.Count() || n > 120 {
		t.Errorf("%d of %d topics loaded", n, table.Count())
	}
}

func TestFullTableStillTakesSomeDeadLetterTopics(t *testing.T) {
	o := options(faultfs.New(), nil)
	o.Ledgers = budget.Limited(100_000)
	for _, by := range []account.ID{account.None, account.User("u")} {
		o.FS = faultfs.New()
		table := open(t, o)
		for i := 0; table.UpdateOrCreate(by, defaultConfig(fmt.Sprint("T", i))) == nil; i++ {
		}
		created := 0
		for ; created < 100; created++ {
			if topic, _ := table.CreateDeadLetterTopic(by, fmt.Sprint("G", created)); topic == nil {
				break
			}
		}
		if created < 4 || created > 12 {
			t.Errorf("%v has got %d dead letter topics", by, created)
		}
	}
}

// Expired deliveries end only when they are copied to that topic.
func TestDeliveriesLeaveRoomForTheirRetryTopic(t *testing.T) {
	o := options(faultfs.New(), nil)
	o.Ledgers = budget.NewLedgers(budget.Memory{State: 800_000})
	table := open(t, o)
	for i := 0; table.UpdateOrCreate(account.None, defaultConfig(fmt.Sprint("T", i))) == nil; i++ {
	}
	deliveries := o.Ledgers.Open(budget.Deliveries)
	deliveries.Add(account.None, deliveries.Limit())
	if _, err := table.CreatePopRetryTopic(account.None, "%RETRY%G_T0", 1); err != nil {
		t.Error(err)
	}
}
