package offsets

import (
	"testing"

	"peregrine/internal/account"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func TestCopiesKeepUndecidedQueues(t *testing.T) {
	table := open(t, faultfs.New())
	table.LeaveUndecided(account.None, &named{name: "gone"}, &named{name: "T"}, 1)
	master := Snapshot{}
	_, err := master.Add([]byte(`{"offsetTable":{"T@mirrored":{"0":3,"1":-1}}}`))
	testutil.Must(t, err)
	table.Mirror(master)
	table.Clone(account.None, "mirrored", "cloned", "T")

	for _, group := range []string{"mirrored", "cloned"} {
		if table.StartsAtFirst([]byte(group), []byte("T"), 1) || !table.StartsAtFirst([]byte(group), []byte("T"), 2) {
			t.Errorf("%s has %v", group, table.Of(group, "T"))
		}
	}
	if left := table.Of("gone", "T"); left != nil {
		t.Errorf("the master lacks %v", left)
	}
	testutil.Must(t, table.Persist())
	master[Key{"cloned", "T", 0}] = 3
	master[Key{"cloned", "T", 1}] = undecided
	table.Mirror(master)
	testutil.Must(t, table.file.Save(func() []byte {
		t.Error("mirroring the same offsets counts as a change")
		return table.encode()
	}))
}
