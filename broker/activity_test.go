package broker_test

import (
	"sync/atomic"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
)

// runFor lets time pass while the broker runs, and then restarts the broker.
func runFor(b *Broker, d time.Duration) {
	b.T.Helper()
	machine, isSkewed := b.Disk.(SkewedMachine)
	if !isSkewed {
		machine.FS = b.Disk
	}
	machine.Further = new(atomic.Int64)
	b.Restart(machine)
	b.Settle()
	machine.Further.Store(int64(d))
	b.Connect().Put("Clock", "k=tick")
	b.Restart(SkewedMachine{FS: machine.FS, Ahead: machine.Ahead + d})
}

func TestDowntimeDoesNotCountForTheSevenDaysOfAGroup(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	lagBehind(b)
	runFor(b, 5*day)
	b.Restart(SkewedMachine{FS: disk, Ahead: 13 * day})
	b.Connect().Put("Clock", "k=tick") // without a record, the next start would count the downtime again
	expectMoved(b)
	runFor(b, 2*day-time.Hour)
	expectMoved(b)
	runFor(b, 2*time.Hour)
	expectLogFreed(b)
}

func TestRestartsDoNotChangeTheSevenDaysOfAGroup(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"pull", "pop", "lite topic with an offset", "lite topic of a wildcard group"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := faultfs.New()
			b := startSmall(t, disk)
			owedCases[name](b)
			b.Admin.FillLog(b)
			runFor(b, 4*day)
			expectMoved(b)
			b.Restart(SkewedMachine{FS: disk.Kill(), Ahead: 4 * day})
			runFor(b, 3*day-time.Hour)
			expectMoved(b)
			runFor(b, 2*time.Hour)
			expectLogFreed(b)
		})
	}
}

// A member renews the time of its group even if it commits nothing, as a stuck consumer does.
func TestMemberRenewsTheSevenDaysOfItsGroup(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	lagBehind(b)
	runFor(b, 6*day)
	b.Parts().Offsets.ReviewActivity(func(group, _ string) bool { return group == "g" })
	runFor(b, 6*day)
	expectMoved(b)
}

func TestGroupIsActiveForFileReservedTimeIfThatIsLonger(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk, With("fileReservedTime=720"))
	lagBehind(b)
	runFor(b, 29*day)
	fillDisk(disk, 87)
	expectMoved(b)
}

func TestGroupOfATakeoverIsActiveFromThatStart(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := startSmall(t, disk)
	lagBehind(b)
	b.Shutdown()
	const apacheOffsets = `{"offsetTable":{"T@g":{0:0}}}`
	if err := sysio.ReplaceWith(disk, "/data/config/consumerOffset.json", sysio.FileMode, []byte(apacheOffsets)); err != nil {
		t.Fatal(err)
	}
	b.Restart(SkewedMachine{FS: disk, Ahead: 30 * day})
	expectMoved(b)
	runFor(b, 6*day)
	expectMoved(b)
	runFor(b, 2*day)
	expectLogFreed(b)
}
