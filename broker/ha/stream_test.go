package ha

import (
	"context"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

// A promotion closes the connection at any moment, and then waits for the whole log to be synced.
func TestRecordsAreSyncedAlthoughTheirReportFails(t *testing.T) {
	master, slave := newNode(t, nil), newNode(t, classicSlave, "flushDiskType=SYNC_FLUSH")
	u, end := Upstream{HAAddr: master.lead()}, master.put(1, "body")
	arrived, closed := make(chan struct{}), make(chan struct{})
	slave.slave = StartSlave(SlaveOptions{Options: slave.Options, Find: func(context.Context) (Upstream, error) { return u, nil },
		Visit: func(*message.View) {
			close(arrived)
			<-closed
		}})
	<-arrived
	slave.slave.loops.Cancel()
	testutil.Eventually(t, "the end of the connection", func() bool { return len(master.master.Status().Slaves) == 0 })
	close(closed)
	testutil.Eventually(t, "the sync", func() bool { return slave.Store.Confirmed() == end })
}
