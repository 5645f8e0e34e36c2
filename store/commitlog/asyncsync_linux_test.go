//go:build !portable

package commitlog

import (
	"errors"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/storetest"
)

// openRealLog returns a log in SYNC_FLUSH whose files are too small for the prewriter, and a
// blocking eventfd.
func openRealLog(t *testing.T) (l *CommitLog, eventFD int) {
	eventFD, err := unix.Eventfd(0, unix.EFD_CLOEXEC)
	testutil.Must(t, err)
	t.Cleanup(func() { unix.Close(eventFD) })
	return openLog(t, sysio.OS{}, storetest.Settings(t.TempDir(), withSyncFlush)), eventFD
}

func awaitSignal(t *testing.T, eventFD int) {
	var count [8]byte
	_, err := unix.Read(eventFD, count[:])
	testutil.Must(t, err)
}

func TestAStartedSyncCoversOnlyWhatWasThereBefore(t *testing.T) {
	l, eventFD := openRealLog(t)
	queue := &Sequence{}
	testutil.Equal(t, "a sync of an empty log starts", l.StartSync(eventFD), false)

	appendBody(t, l, queue, "first")
	testutil.Equal(t, "the sync starts", l.StartSync(eventFD), true)
	end := appendBody(t, l, queue, "second")
	testutil.Equal(t, "a second sync starts meanwhile", l.StartSync(eventFD), false)
	awaitSignal(t, eventFD)
	testutil.Equal(t, "the sync is running after its signal", l.PollSync(), false)
	testutil.Equal(t, "the flushed offset", l.Flushed(), end)
}

func TestSyncTakesAStartedSyncOver(t *testing.T) {
	l, eventFD := openRealLog(t)
	queue := &Sequence{}
	for _, wantsMore := range []bool{false, true} {
		appendBody(t, l, queue, "first")
		testutil.Equal(t, "the sync starts", l.StartSync(eventFD), true)
		to := appendBody(t, l, queue, "second")
		if wantsMore {
			to = l.Wrote()
		}
		flushed, err := l.Sync(to)
		testutil.Must(t, err)
		testutil.Equal(t, "the flushed offset", flushed, to)
		testutil.Equal(t, "the sync is running", l.PollSync(), false)
	}
}

// The kernel reports a failed write only once. A writeback that ran beside the started sync could
// take that report, and the sync would then seem to have succeeded.
func TestWriteBackWaitsForAStartedSync(t *testing.T) {
	l, eventFD := openRealLog(t)
	appendBody(t, l, &Sequence{}, "first")
	testutil.Equal(t, "the sync starts", l.StartSync(eventFD), true)
	testutil.Must(t, l.WriteBack())
	testutil.Equal(t, "the flushed offset", l.Flushed(), l.Wrote())
}

func TestAStartedSyncThatFailsMakesNothingDurable(t *testing.T) {
	l, eventFD := openRealLog(t)
	appendBody(t, l, &Sequence{}, "first")
	testutil.Equal(t, "the sync starts", l.StartSync(eventFD), true)
	awaitSignal(t, eventFD)

	// A test cannot make the real disk fail. But a closed syncer reports an error as the result.
	l.asyncSyncer.Close()
	testutil.Equal(t, "the sync is running", l.PollSync(), false)
	testutil.Equal(t, "the flushed offset", l.Flushed(), 0)
	if flushed, err := l.Sync(l.Wrote()); flushed != 0 || !errors.Is(err, unix.EINVAL) {
		t.Errorf("the next Sync returned %d and %v, want 0 and the error of the started sync", flushed, err)
	}
}

// A power cut could take the whole file, with the records that the sync has covered.
func TestNoSyncStartsBeforeTheNameOfTheFileIsDurable(t *testing.T) {
	l, eventFD := openRealLog(t)
	appendBody(t, l, &Sequence{}, "first")
	l.AwaitAllocator() // it syncs the directory too
	l.syncedDir.Store(0)
	testutil.Equal(t, "the sync starts", l.StartSync(eventFD), false)
}

// The kernel would sync only one of the files.
func TestNoSyncStartsAcrossTwoFiles(t *testing.T) {
	l, eventFD := openRealLog(t)
	for queue := new(Sequence); int64(l.Wrote()) <= l.set.SegmentBytes; {
		appendBody(t, l, queue, strings.Repeat("x", int(l.set.SegmentBytes/8)))
	}
	l.AwaitAllocator()
	l.syncedDir.Store(int64(l.Wrote())) // a name that is not durable would prevent the start too
	testutil.Equal(t, "the sync starts", l.StartSync(eventFD), false)
}

func TestNoSyncStartsOnASimulatedDisk(t *testing.T) {
	l := openLog(t, faultfs.New(), storetest.Settings("/s", withSyncFlush))
	appendBody(t, l, &Sequence{}, "first")
	testutil.Equal(t, "the sync starts", l.StartSync(0), false)
}

func TestAStartedSyncAllocatesNothing(t *testing.T) {
	l, eventFD := openRealLog(t)
	batch := []Message{{Queue: &Sequence{}, Record: storetest.NewRecord("T", 0, "x")}}
	l.AwaitAllocator() // its allocations would count
	allocations := testing.AllocsPerRun(50, func() {
		l.Append(batch)
		for started := l.StartSync(eventFD); started && l.PollSync(); {
			awaitSignal(t, eventFD)
		}
	})
	testutil.Equal(t, "the allocations", allocations, 0)
	testutil.Equal(t, "the flushed offset", l.Flushed(), l.Wrote())
}
