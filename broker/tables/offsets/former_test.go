package offsets

import (
	"testing"

	"peregrine/broker/state/statelog/statelogtest"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func TestOffsetsFollowEveryChangeOfEnableLmq(t *testing.T) {
	o := options(faultfs.New())
	want := message.QueueOffset(-1)
	for run := range 4 {
		o.Light = run%2 == 1
		o.Log = statelogtest.New(t)
		table, err := Open(o)
		testutil.Must(t, err)
		if got := query(table, "g", "t", 0); got != want {
			t.Fatalf("run %d begins at offset %d, want %d", run, got, want)
		}
		want += 10
		table.Commit(account.None, []byte("g"), []byte("t"), 0, want)
		testutil.Must(t, table.Persist())
	}
}
