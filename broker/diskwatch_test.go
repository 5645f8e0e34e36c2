package broker_test

import (
	"syscall"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func TestReplicaThatStartsOnAFullDiskNeverLooksHealthy(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		disk := faultfs.New()
		r := Start(t, AsGRPCReplica(), OnDisk(disk))
		r.Shutdown()
		r.Controller.Condition.Store(nil)
		fillDisk(disk, 97)
		r.Restart(disk)
		testutil.Eventually(t, "the first report", func() bool { return r.Controller.Condition.Load() != nil })
		testutil.Equal(t, "the reported fault", r.Controller.Condition.Load().DiskFault, true)
	})
}

func TestFormerMasterWaitsOnlyForADiskWithoutRoom(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		percent  float64
		queueErr error
		reopens  bool
	}{
		"over the threshold":                       {97, nil, true},
		"so little room that it rounds to none":    {99.9, nil, true},
		"no room":                                  {100, nil, false},
		"the threshold hides failing queue writes": {97, syscall.ENOSPC, false},
		"only the queue writes fail":               {50, syscall.EIO, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			InVirtualTime(t, func(t *testing.T) {
				former, next := Start(t, AsGRPCReplica()).Pair()
				disk := former.Disk.(*faultfs.FS)
				fillDisk(disk, 97)
				testutil.Eventually(t, "the report", func() bool { return former.Controller.Condition.Load().DiskFault })
				former.Store.SetDispatchError(c.queueErr)
				disk.SetCapacity(10<<30, int64(c.percent/100*(10<<30)))
				time.Sleep(2 * time.Second) // until the store has measured the disk again

				former.Yield()
				next.Promote(2, 2)
				former.Assign(1, next, 2, 2)
				time.Sleep(5 * time.Second)
				testutil.Equal(t, "has asked to reopen", len(former.Controller.Reopen) == 1, c.reopens)
				former.Store.SetDispatchError(nil)
				fillDisk(disk, 50)
				testutil.Eventually(t, "the request to reopen", func() bool { return len(former.Controller.Reopen) == 1 })
			})
		})
	}
}
