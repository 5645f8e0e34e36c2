package dispatch

import (
	"errors"
	"math"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// fakeFiles records the checkpointer's calls.
type fakeFiles struct {
	mu      sync.Mutex
	did     seen
	fail    error
	lag     bool // if false, the whole log counts as durable
	flushed message.PhyOffset
	during  func() // runs inside FlushQueues; fixed before Start
}

type seen struct {
	flushes []int // leastPages
	saves   []message.PhyOffset
	times   []message.Millis
}

func (f *fakeFiles) seen() seen {
	f.mu.Lock()
	defer f.mu.Unlock()
	return seen{slices.Clone(f.did.flushes), slices.Clone(f.did.saves), slices.Clone(f.did.times)}
}

func (f *fakeFiles) Flushed() message.PhyOffset {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.lag {
		return f.flushed
	}
	return math.MaxInt64
}

func (f *fakeFiles) setFlushed(to message.PhyOffset) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.flushed = to
}

func (f *fakeFiles) setFail(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fail = err
}

func (f *fakeFiles) FlushQueues(leastPages int) error {
	if f.during != nil {
		f.during()
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.did.flushes = append(f.did.flushes, leastPages)
	return f.fail
}

func (f *fakeFiles) SaveCheckpoint(storeTime message.Millis, phy message.PhyOffset) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.did.saves, f.did.times = append(f.did.saves, phy), append(f.did.times, storeTime)
	return nil
}

// startCheckpointer returns a checkpointer and a function that simulates dispatching the record at
// phy.
func startCheckpointer(t *testing.T, files *fakeFiles, opts CheckpointerOptions) (k *Checkpointer, arrive func(phy message.PhyOffset)) {
	d := New(Options{})
	k = NewCheckpointer(d, files, opts)
	d.progress.begin(0)
	k.Start()
	t.Cleanup(func() { k.Stop() })
	return k, func(phy message.PhyOffset) {
		d.progress.submit([]*batch{{before: d.LowMark()}}, Mark{Pos: phy + 10, Newest: phy, StoreTime: message.Millis(1000 + phy)})
		d.progress.done(0)
		k.dirtied()
	}
}

func defaultCheckpointOptions() CheckpointerOptions {
	return CheckpointerOptions{CheckpointPace: CheckpointPace{Interval: time.Second, LeastPages: 2, ThoroughInterval: time.Minute}}
}

func TestCheckpointerFollowsApacheSchedule(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		files := &fakeFiles{}
		_, arrive := startCheckpointer(t, files, defaultCheckpointOptions())
		arrive(0)
		time.Sleep(time.Second)
		synctest.Wait()
		first := files.seen()
		testutil.Equal(t, "flushes of the first pass", first.flushes, []int{0})
		testutil.Equal(t, "saves of the first pass", first.saves, []message.PhyOffset{0})
		testutil.Equal(t, "time of the first save", first.times[0], 1000)
		for i := range 59 { // each arrives just after a pass
			arrive(message.PhyOffset(10 + 10*i))
			time.Sleep(time.Second)
			synctest.Wait()
		}
		synctest.Wait()
		if len(files.seen().flushes) != 60 || files.seen().flushes[59] != 2 || len(files.seen().saves) != 1 {
			t.Fatalf("want one partial pass per second: %d %v", len(files.seen().flushes), files.seen().saves)
		}
		time.Sleep(2 * time.Second)
		synctest.Wait()
		if len(files.seen().flushes) != 61 || files.seen().flushes[60] != 0 || files.seen().saves[1] != 590 {
			t.Fatalf("want a thorough pass after a minute: %v %v", files.seen().flushes[59:], files.seen().saves)
		}
	})
}

func TestCheckpointerIsIdleWhileNothingIsUnsynced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		files := &fakeFiles{}
		k, arrive := startCheckpointer(t, files, defaultCheckpointOptions())
		arrive(0)
		time.Sleep(time.Second)
		synctest.Wait() // a pass that is due at this instant comes first
		arrive(10)
		time.Sleep(time.Second) // one partial pass; the rest waits for the thorough one
		synctest.Wait()
		if len(files.seen().flushes) != 2 {
			t.Fatal(files.seen().flushes)
		}
		time.Sleep(58 * time.Second)
		synctest.Wait()
		if len(files.seen().flushes) != 2 {
			t.Fatal("flushed while idle:", files.seen().flushes)
		}
		time.Sleep(24 * time.Hour)
		synctest.Wait()
		if len(files.seen().flushes) != 3 || files.seen().flushes[2] != 0 || files.seen().saves[1] != 10 || k.Stats().SavedTo != 20 {
			t.Fatalf("%+v", files.seen())
		}
	})
}

// Units dispatched during a sync may not be covered by it.
func TestCheckpointNeverPassesWhatWasDispatchedBeforeTheSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		files := &fakeFiles{}
		var arrive func(message.PhyOffset)
		files.during = func() {
			files.during = nil
			arrive(10)
		}
		_, arrive = startCheckpointer(t, files, defaultCheckpointOptions())
		arrive(0)
		time.Sleep(time.Second)
		synctest.Wait()
		if len(files.seen().saves) != 1 || files.seen().saves[0] != 0 {
			t.Fatalf("saved %v", files.seen().saves)
		}
		time.Sleep(61 * time.Second)
		synctest.Wait()
		if len(files.seen().saves) != 2 || files.seen().saves[1] != 10 {
			t.Fatalf("units dispatched during the sync were never checkpointed: %v", files.seen().saves)
		}
	})
}

// Recovery trusts the log before the checkpoint, so that part must be durable.
func TestCheckpointWaitsForTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		files := &fakeFiles{lag: true}
		k, arrive := startCheckpointer(t, files, defaultCheckpointOptions())
		arrive(0)
		time.Sleep(time.Second)
		synctest.Wait()
		arrive(10)
		files.setFlushed(9) // the first record is only partly durable
		time.Sleep(2 * time.Second)
		synctest.Wait()
		if files.seen().saves != nil {
			t.Fatal("saved", files.seen().saves)
		}
		files.setFlushed(10)
		time.Sleep(time.Second)
		synctest.Wait()
		if s := files.seen().saves; len(s) != 1 || s[0] != 0 {
			t.Fatal("saved", s)
		}
		files.setFlushed(20)
		if err := k.Stop(); err != nil {
			t.Fatal(err)
		}
		if s := files.seen().saves; len(s) != 2 || s[1] != 10 {
			t.Fatal("saved", s)
		}
	})
}

func TestCheckpointerStopIsThorough(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		files := &fakeFiles{}
		k, arrive := startCheckpointer(t, files, defaultCheckpointOptions())
		arrive(0)
		arrive(10)
		if err := k.Stop(); err != nil {
			t.Fatal(err)
		}
		if len(files.seen().flushes) != 1 || files.seen().flushes[0] != 0 || len(files.seen().saves) != 1 || files.seen().saves[0] != 10 {
			t.Fatalf("%+v", files.seen())
		}
		if err := k.Stop(); err != nil {
			t.Fatal(err)
		}
	})
}

func TestCheckpointerLimitsTheDistanceToTheCheckpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		files := &fakeFiles{}
		opts := defaultCheckpointOptions()
		opts.DistanceMax = 1000
		_, arrive := startCheckpointer(t, files, opts)
		arrive(0)
		time.Sleep(time.Second)
		synctest.Wait() // a pass that is due at this instant comes first
		arrive(900)
		time.Sleep(time.Second)
		synctest.Wait() // a pass that is due at this instant comes first
		arrive(1100)
		time.Sleep(time.Second)
		synctest.Wait()
		if len(files.seen().saves) != 2 || files.seen().saves[1] != 1100 || files.seen().flushes[1] != 2 || files.seen().flushes[2] != 0 {
			t.Fatalf("%+v", files.seen())
		}
	})
}

func TestFailedQueueSyncFreezesTheCheckpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		files := &fakeFiles{}
		k, arrive := startCheckpointer(t, files, defaultCheckpointOptions())
		arrive(0)
		time.Sleep(time.Second)
		synctest.Wait()
		files.setFail(syscall.EIO)
		arrive(10)
		time.Sleep(time.Second)
		synctest.Wait()
		files.setFail(nil)
		arrive(20)
		time.Sleep(time.Hour)
		if err := k.Stop(); !errors.Is(err, syscall.EIO) || k.failure.Load() == nil {
			t.Fatal(err)
		}
		if len(files.seen().flushes) != 2 || len(files.seen().saves) != 1 {
			t.Fatalf("%+v", files.seen())
		}
	})
}

// A failed write holds the checkpoint back, and is retried even if no more records arrive.
func TestUnwrittenUnitsDelayTheCheckpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		files := &fakeFiles{fail: &store.UnwrittenError{Cause: syscall.ENOSPC}}
		k, arrive := startCheckpointer(t, files, defaultCheckpointOptions())
		arrive(10)
		time.Sleep(time.Hour)
		if !errors.Is(k.Err(), syscall.ENOSPC) || len(files.seen().saves) != 0 {
			t.Fatalf("%v, saves %v", k.Err(), files.seen().saves)
		}
		files.setFail(nil)
		time.Sleep(2 * time.Second)
		if k.Err() != nil || !slices.Equal(files.seen().saves, []message.PhyOffset{10}) {
			t.Fatalf("%v, saves %v", k.Err(), files.seen().saves)
		}
	})
}

func TestCheckpointerWithoutARecordLeavesTheCheckpointAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		files := &fakeFiles{}
		k, _ := startCheckpointer(t, files, defaultCheckpointOptions())
		time.Sleep(time.Hour)
		if err := k.Stop(); err != nil || len(files.seen().saves) != 0 {
			t.Fatalf("%v %+v", err, files.seen())
		}
	})
}
