package syncprobe

import (
	"errors"
	"fmt"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
)

func TestDescribeGivesTheTimeTheRateAndTheKey(t *testing.T) {
	testutil.Contains(t, "the sentence", Describe(1250*time.Microsecond+300), "takes 1.25ms,", "at most about 800 messages a second",
		"flushDiskType=ASYNC_FLUSH")
	testutil.Contains(t, "the sentence for no time", Describe(0), "at most about 1000000 messages")
}

func TestMeasureEndsAtItsCountOrItsLimit(t *testing.T) {
	for syncTime, want := range map[time.Duration]string{
		time.Millisecond:      "[1ms 1ms 1ms 1ms]",
		30 * time.Millisecond: "[30ms 30ms]",
		time.Minute:           "[1m0s]",
	} {
		synctest.Test(t, func(t *testing.T) {
			disk := faultfs.New()
			disk.Inject(faultfs.Fault{Op: faultfs.OpDatasync, Wait: func() { time.Sleep(syncTime) }})
			times, err := Measure(disk, "/probe", 4, 50*time.Millisecond)
			testutil.Must(t, err)
			testutil.Equal(t, "the times", fmt.Sprint(times), want)
		})
	}
}

func TestMeasureLeavesNoFileEvenAfterAFailureAndAPowerCut(t *testing.T) {
	for _, op := range []faultfs.Op{faultfs.OpWrite, faultfs.OpSync, faultfs.OpDatasync} {
		disk := faultfs.New()
		disk.Inject(faultfs.Fault{Op: op, Err: syscall.ENOSPC})
		if _, err := Measure(disk, "/probe", 4, time.Second); !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("a failure of %v gives the error %v", op, err)
		}
		files, err := disk.PowerCut(nil).ReadDir("/")
		testutil.Must(t, err)
		testutil.Equal(t, "the files", len(files), 0)
	}
}
