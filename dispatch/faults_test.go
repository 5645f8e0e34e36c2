package dispatch

import (
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
)

// queueWrites fails writes to ConsumeQueue files. Log files have similar names but are written
// through mappings.
func queueWrites(err error, times int) faultfs.Fault {
	return faultfs.Fault{Op: faultfs.OpWrite, Path: "0*", Err: err, Times: times}
}

// alarms records the calls to OnError.
type alarms struct {
	mu       sync.Mutex
	reported []error
}

func (a *alarms) notify(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.reported = append(a.reported, err)
}

func (a *alarms) all() []error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.Clone(a.reported)
}

// faulty starts a dispatcher on a fault-injecting file system.
func faulty(t testing.TB, shards int) (*faultfs.FS, *running, *alarms) {
	disk := faultfs.New()
	r := &running{store: openStore(t, storeOptions{fs: disk, keepsOpen: true}), arrivalChecker: newArrivalChecker(t)}
	a := &alarms{}
	r.dispatcher = New(Options{Store: r.store, Shards: shards, Announcer: r.arrivalChecker, OnError: func(err error) {
		a.notify(err)
		r.store.SetDispatchError(err)
	}})
	r.checkpointer = NewCheckpointer(r.dispatcher, r.store, eagerCheckpoints())
	r.dispatcher.Start(0)
	r.checkpointer.Start()
	return disk, r, a
}

func TestTransientWriteErrorIsRetried(t *testing.T) {
	for name, cause := range map[string]error{"full": syscall.ENOSPC, "error": syscall.EIO} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				disk, r, a := faulty(t, 4)
				rnd := rand.New(rand.NewPCG(1, 1))
				disk.Inject(queueWrites(cause, 40))
				for range 50 {
					if _, err := r.send(rnd, false); err != nil {
						t.Fatal(err)
					}
				}
				if err := r.dispatcher.CaughtUp(r.store.Wrote(), soon()); err != nil {
					t.Fatal(err)
				}
				checkQueues(t, r.store, false)
				if len(a.all()) != 0 {
					t.Fatal("OnError was called for a transient error:", a.all())
				}
				r.stop(t, true)
			})
		})
	}
}

// Sends are rejected while they cannot become visible. Once space is free, dispatch resumes without
// a gap.
func TestFullDiskRejectsSendsUntilFreed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk, r, a := faulty(t, 4)
		rnd := rand.New(rand.NewPCG(2, 2))
		heal := disk.Inject(queueWrites(syscall.ENOSPC, 0))
		begin := time.Now()
		for range 50 {
			if _, err := r.send(rnd, false); err != nil {
				t.Fatal(err)
			}
		}
		for r.dispatcher.Err() == nil {
			time.Sleep(10 * time.Millisecond)
		}
		synctest.Wait() // OnError is called after Err changes
		if waited := time.Since(begin); waited < retryTimeMax || waited > retryTimeMax+2*retryPauseMax {
			t.Fatal("the alarm came after", waited)
		}
		var qe *QueueError
		if err := r.dispatcher.Err(); !errors.Is(err, ErrQueueWrite) || !errors.As(err, &qe) || !errors.Is(err, syscall.ENOSPC) {
			t.Fatal(err)
		}
		if sent, err := r.send(rnd, false); err == nil || sent != 0 {
			t.Fatal("sends are accepted although they would not become visible")
		}
		time.Sleep(10 * time.Minute)
		heal()
		if err := r.dispatcher.CaughtUp(r.store.Wrote(), time.Now().Add(2*retryPauseMax)); err != nil {
			t.Fatal(err)
		}
		if reported := a.all(); len(reported) != 2 || reported[0] == nil || reported[1] != nil || r.dispatcher.Err() != nil {
			t.Fatal("told", reported)
		}
		if _, err := r.send(rnd, false); err != nil {
			t.Fatal("still refused:", err)
		}
		if err := r.dispatcher.CaughtUp(r.store.Wrote(), soon()); err != nil {
			t.Fatal(err)
		}
		checkQueues(t, r.store, false)
		r.stop(t, true)
	})
}

func TestWriteErrorIsPermanent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk, r, a := faulty(t, 4)
		rnd := rand.New(rand.NewPCG(3, 3))
		heal := disk.Inject(queueWrites(syscall.EIO, 0))
		for range 50 {
			if _, err := r.send(rnd, false); err != nil {
				t.Fatal(err)
			}
		}
		err := r.dispatcher.CaughtUp(r.store.Wrote(), time.Now().Add(time.Hour))
		if !errors.Is(err, ErrQueueWrite) || !errors.Is(err, syscall.EIO) {
			t.Fatal(err)
		}
		heal()
		r.dispatcher.Wake()
		time.Sleep(time.Hour)
		if reported := a.all(); len(reported) != 1 || r.dispatcher.Err() != err {
			t.Fatal(reported)
		}
		if sent, err := r.send(rnd, false); err == nil || sent != 0 {
			t.Fatal("sends are accepted")
		}
		if r.dispatcher.Stop(soon()) {
			t.Fatal("Stop reported a clean drain")
		}
		r.stop(t, false)
	})
}

func TestStopDoesNotWaitForAFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk, r, _ := faulty(t, 1)
		disk.Inject(queueWrites(syscall.ENOSPC, 0))
		if _, err := r.send(rand.New(rand.NewPCG(4, 4)), false); err != nil {
			t.Fatal(err)
		}
		begin := time.Now()
		if r.dispatcher.Stop(begin.Add(5*time.Second)) || time.Since(begin) != 5*time.Second {
			t.Fatal("stopped after", time.Since(begin))
		}
		r.stop(t, false)
	})
}

// Stop returns even if a shard is blocked in a write.
func TestStopDoesNotWaitForAHangingDisk(t *testing.T) {
	disk, r, _ := faulty(t, 1)
	gate := faultfs.NewGate()
	fault := queueWrites(nil, 0)
	fault.Gate = gate
	disk.Inject(fault)
	if _, err := r.send(rand.New(rand.NewPCG(5, 5)), false); err != nil {
		t.Fatal(err)
	}
	gate.Await(t, 1)
	if r.dispatcher.Stop(time.Now()) {
		t.Fatal("drained?")
	}
	gate.Open()
	<-r.dispatcher.done
	r.stop(t, false)
}

// Dispatch skips the ranges that recovery skipped and delivers the messages around them.
func TestCorruptRangesAreSkipped(t *testing.T) {
	disk := faultfs.New()
	rnd := rand.New(rand.NewPCG(6, 6))
	r := &running{store: openStore(t, storeOptions{fs: disk, keepsOpen: true}), dispatcher: New(Options{})} // never started
	for r.store.Wrote() < 3*256<<10 {
		if _, err := r.send(rnd, false); err != nil {
			t.Fatal(err)
		}
	}
	crashed := disk.Kill()
	locations := corruptionTargets(t, r.store)
	if err := r.store.Close(false); err != nil {
		t.Fatal(err)
	}
	// Corrupt a body in the first file and a header in the second.
	for _, location := range locations {
		f, err := crashed.OpenFile(location.path, syscall.O_RDWR, 0)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := f.WriteAt([]byte{0xEE, 0xEE, 0xEE}, location.at); err != nil {
			t.Fatal(err)
		}
		f.Close()
	}
	again := run(t, storeOptions{fs: crashed, gaps: true}, 4, eagerCheckpoints())
	report := again.store.Recovery()
	if report.CorruptCount != 2 || report.End < 3*256<<10 {
		t.Fatalf("%+v", report)
	}
	if s := again.dispatcher.Stats(); again.dispatcher.Err() != nil || s.CorruptBytes != report.Corrupt[0].Bytes+report.Corrupt[1].Bytes {
		t.Fatalf("%+v, %+v", s, report)
	}
	shown := 0
	again.store.Queues(func(q *store.Queue) bool {
		for at := q.Min(); at < q.Max(); at++ {
			var u [1]store.Unit
			if _, err := q.ReadUnits(u[:], at); err != nil {
				t.Fatal(err)
			}
			if u[0].IsPreBlank() {
				continue // placeholder for a lost record
			}
			for _, d := range report.Corrupt {
				if u[0].Phy >= d.Phy && u[0].Phy < d.Phy+message.PhyOffset(d.Bytes) {
					t.Errorf("%s-%d points to a corrupt record", q.Topic(), q.ID())
				}
			}
			shown++
		}
		return true
	})
	if shown == 0 {
		t.Fatal("no message is visible")
	}
	again.stop(t, true)
}
