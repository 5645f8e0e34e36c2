package engine

import (
	"errors"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/flush"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// soon is a deadline on the virtual clock of synctest.
func soon() time.Time { return time.Now().Add(time.Minute) }

// start opens a store on disk and starts its engine. Both end with the test.
func start(t *testing.T, disk sysio.FS, o Options, settings ...string) *Engine {
	t.Helper()
	args := []string{"storePathRootDir=/data", "brokerIP1=127.0.0.1", "mappedFileSizeCommitLog=1048576", "mappedFileSizeConsumeQueue=4000",
		"maxHashSlotNum=100", "maxIndexNum=1000"}
	cfg, _, err := config.Load(append(args, settings...), func(string) string { return "" }, os.ReadFile)
	testutil.Must(t, err)
	st, err := store.Open(store.Options{FS: disk, Config: cfg})
	testutil.Must(t, err)
	e, err := New(st, cfg, o)
	testutil.Must(t, err)
	testutil.Must(t, e.Start())
	t.Cleanup(func() { _ = st.Close(e.Stop(soon()) == nil) })
	return e
}

// put appends one record to queue 0 of topic and returns the end of the log.
func put(t *testing.T, e *Engine, topic, properties string) message.PhyOffset {
	t.Helper()
	end := putWithoutWakeup(t, e, topic, properties)
	e.WakeDispatcher()
	return end
}

func putWithoutWakeup(t *testing.T, e *Engine, topic, properties string) message.PhyOffset {
	t.Helper()
	body := []byte("body")
	batch := []store.Message{{Queue: e.store.Queue(topic, 0).Sequence(), Record: message.Record{
		Topic: []byte(topic), Body: body, BodyCRC: message.BodyCRC(body), Properties: []byte(properties),
	}}}
	end := e.store.Append(batch)
	testutil.Must(t, batch[0].Err)
	e.Gate().Appended(end)
	return end
}

type arrivals struct{ units atomic.Int64 }

func (a *arrivals) Arrived(_ *store.Queue, _ message.QueueOffset, units []store.Unit) {
	a.units.Add(int64(len(units)))
}

func TestRestartProcessesEachRecordOnce(t *testing.T) {
	for _, mode := range []string{"ASYNC_FLUSH", "SYNC_FLUSH"} {
		synctest.Test(t, func(t *testing.T) {
			var announced arrivals
			var acked atomic.Int64
			e := start(t, faultfs.New(), Options{Announcer: &announced}, "flushDiskType="+mode)
			gate := e.Gate()
			gate.Subscribe(func(end message.PhyOffset) { acked.Store(int64(end)) })
			const rounds = 3
			for range rounds {
				end := put(t, e, "T", "KEYS\x01running\x02")
				testutil.Must(t, gate.Wait(end, soon(), soon()))
				testutil.Must(t, e.WaitDispatched(end, soon()))
				testutil.Must(t, e.Stop(soon()))
				if gate.Acked() != end || e.Indexed() != end || !gate.Immediate() && acked.Load() != int64(end) {
					t.Fatalf("%s: acked %d, notified %d, indexed %d, want %d", mode, gate.Acked(), acked.Load(), e.Indexed(), end)
				}
				end = put(t, e, "T", "KEYS\x01stopped\x02")
				testutil.Must(t, e.Start())
				testutil.Must(t, e.WaitDispatched(end, soon()))
			}
			testutil.Must(t, e.Stop(soon()))
			queued, indexed := e.store.Queue("T", 0).Max(), e.store.Index().Stats().Items
			if queued != 2*rounds || indexed != 2*rounds || announced.units.Load() != 2*rounds {
				t.Errorf("%s: %d queued, %d indexed, %d announced, want %d", mode, queued, indexed, announced.units.Load(), 2*rounds)
			}
		})
	}
}

// An event loop writes its responses between an append and the wakeup.
func TestRecordIsDispatchedIfASlaveJoinsBeforeItsWakeup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := start(t, faultfs.New(), Options{}, "flushDiskType=ASYNC_FLUSH")
		synctest.Wait()
		end := putWithoutWakeup(t, e, "T", "")
		e.Gate().HoldConfirmed()
		e.WakeDispatcher()
		e.Gate().Confirm(end)

		time.Sleep(time.Minute) // WaitDispatched could wake the dispatcher itself
		if got := e.Dispatched(); got != end {
			t.Errorf("dispatched up to %d of %d", got, end)
		}
	})
}

func TestFailedSyncClosesTheGateAndPreventsRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		var reported, notified atomic.Bool
		e := start(t, disk, Options{OnSyncError: func(error) { reported.Store(true) }}, "flushDiskType=SYNC_FLUSH")
		e.Gate().Subscribe(func(message.PhyOffset) { notified.Store(true) })
		synctest.Wait()
		disk.Inject(faultfs.Fault{Op: faultfs.OpSyncRange | faultfs.OpDatasync | faultfs.OpSync, Path: "00000000000000000000",
			Err: syscall.EIO})
		if err := e.Gate().Wait(put(t, e, "T", ""), soon(), soon()); !errors.Is(err, flush.ErrFlushFailed) {
			t.Fatalf("Wait = %v, want the sync error", err)
		}
		if e.Stop(soon()) == nil || e.Start() == nil {
			t.Error("Stop or Start succeeded after a failed sync")
		}
		if !reported.Load() || !notified.Load() || e.Gate().Err() == nil || e.Gate().Acked() != 0 {
			t.Errorf("reported %v, notified %v, err %v, acked %d", reported.Load(), notified.Load(), e.Gate().Err(), e.Gate().Acked())
		}
	})
}

func TestDeliveryTimesFollowTheConfiguration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := start(t, faultfs.New(), Options{}, "messageDelayLevel=7m")
		want := time.Now().Add(7 * time.Minute).UnixMilli()
		testutil.Must(t, e.WaitDispatched(put(t, e, message.ScheduleTopic, "DELAY\x011\x02"), soon()))
		if u, err := e.store.Queue(message.ScheduleTopic, 0).UnitAt(0); err != nil || int64(u.Tags) != want {
			t.Errorf("unit %+v, %v, want delivery time %d", u, err, want)
		}
	})
}

// A broker.conf that Apache RocketMQ has rewritten has the intervals of the second case.
func TestAsyncFlushSyncsALoneMessageWithin100Milliseconds(t *testing.T) {
	for _, settings := range [][]string{nil, {"flushIntervalCommitLog=500", "flushCommitLogThoroughInterval=10000"}} {
		synctest.Test(t, func(t *testing.T) {
			e := start(t, faultfs.New(), Options{}, append(settings, "flushDiskType=ASYNC_FLUSH")...)
			end := put(t, e, "T", "")
			time.Sleep(100 * time.Millisecond)
			if e.store.Flushed() != end {
				t.Errorf("with the settings %q, the log is durable up to %d of %d", settings, e.store.Flushed(), end)
			}
		})
	}
}

func TestAsyncFlushWritesTheLogBackBetweenSyncs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		e := start(t, disk, Options{}, "flushDiskType=ASYNC_FLUSH")
		var passed atomic.Int64
		disk.Observe(func(event faultfs.Event) {
			if event.Done && event.Op == faultfs.OpWriteBack {
				passed.Add(event.N)
			}
		})
		for e.store.Wrote() < sysio.WriteBackBytes {
			put(t, e, "T", "a\x01"+strings.Repeat("x", 30_000))
		}
		synctest.Wait()
		if passed.Load() < sysio.WriteBackBytes || e.store.Flushed() != 0 {
			t.Errorf("%d bytes were written back, and %d synced", passed.Load(), e.store.Flushed())
		}
	})
}
