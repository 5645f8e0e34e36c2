package groups

import (
	"fmt"
	"log/slog"
	"testing"

	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestBudgetBoundsCreationButNotLoading(t *testing.T) {
	o := Options{FS: faultfs.New(), Path: "groups.json", Logger: slog.New(slog.DiscardHandler), AutoCreate: true,
		Ledgers: budget.Limited(100_000),
		Now:     func() message.Millis { return 1 }}
	o.Log = statelogtest.New(t)
	table, err := Open(o)
	testutil.Must(t, err)
	for i := range 1000 {
		table.LookupOrCreate(account.None, fmt.Sprint("g", i))
	}
	config := wire.NewSubscriptionGroupConfig("new")
	full := table.Update(account.None, config) != nil
	if table.Delete("g10"); !full || table.Update(account.None, config) != nil {
		t.Error("a full table must accept a group only after a deletion")
	}
	testutil.Must(t, table.Save())
	o.Ledgers = budget.Limited(1)
	loaded, err := Open(o)
	testutil.Must(t, err)
	if n := loaded.Count(); n != table.Count() || n > 120 {
		t.Errorf("%d of %d groups loaded", n, table.Count())
	}
}
