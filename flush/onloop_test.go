package flush

import (
	"errors"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

const (
	asyncSyncTime    = time.Millisecond
	thisLoop, others = 7, 8 // eventfds
)

// fakeAsyncLog is an AsyncLog whose syncs take asyncSyncTime. fakeLog.syncs counts only the
// ordinary syncs.
type fakeAsyncLog struct {
	fakeLog
	refuses bool
	failure error // of each started sync

	stateMu sync.Mutex
	to      message.PhyOffset // of the started sync, or 0
	endsAt  time.Time
	err     error
}

func (l *fakeAsyncLog) Flushed() message.PhyOffset { return message.PhyOffset(l.durable.Load()) }

func (l *fakeAsyncLog) StartSync(int) bool {
	l.stateMu.Lock()
	defer l.stateMu.Unlock()
	if l.refuses || l.to != 0 || l.err != nil {
		return false
	}
	l.to = l.Wrote()
	l.endsAt = time.Now().Add(asyncSyncTime)
	return true
}

func (l *fakeAsyncLog) PollSync() bool {
	l.stateMu.Lock()
	defer l.stateMu.Unlock()
	if l.to == 0 || time.Now().Before(l.endsAt) {
		return l.to != 0
	}
	if l.err = l.failure; l.err == nil {
		raise(&l.durable, int64(l.to))
	}
	l.to = 0
	return false
}

func (l *fakeAsyncLog) Sync(to message.PhyOffset) (message.PhyOffset, error) {
	for l.PollSync() {
		time.Sleep(asyncSyncTime / 10)
	}
	if l.err != nil || l.Flushed() >= to {
		return l.Flushed(), l.err
	}
	return l.fakeLog.Sync(to)
}

func TestALoopSyncsWithoutTheFlusher(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &fakeAsyncLog{}
		var notified []message.PhyOffset
		c := started(t, log, Options{Sync: true}, func(upTo message.PhyOffset, _ error) { notified = append(notified, upTo) })

		testutil.Equal(t, "the first call wants another", c.SyncOnLoop(log.append(100), thisLoop), true)
		end := log.append(50)
		testutil.Equal(t, "a call during the sync wants another", c.SyncOnLoop(end, thisLoop), true)
		testutil.Equal(t, "the flushed offset during the sync", c.Flushed(), 0)

		time.Sleep(asyncSyncTime)
		testutil.Equal(t, "the call that starts the second sync wants another", c.SyncOnLoop(end, thisLoop), true)
		testutil.Equal(t, "the flushed offset after the first sync", c.Flushed(), 100)

		time.Sleep(asyncSyncTime)
		testutil.Equal(t, "the last call wants another", c.SyncOnLoop(end, thisLoop), false)
		testutil.Equal(t, "the notifications", notified, []message.PhyOffset{100, 150})
		testutil.Equal(t, "the syncs of the flusher", log.syncs.Load(), 0)
		testutil.Equal(t, "the counted syncs", c.Stats().Syncs, 2)
	})
}

func TestALoopThatStallsDelaysNoOtherRequest(t *testing.T) {
	for name, request := range map[string]func(*Committer, *fakeAsyncLog){
		"another loop":             func(c *Committer, l *fakeAsyncLog) { c.SyncOnLoop(l.append(10), others) },
		"another loop, if covered": func(c *Committer, l *fakeAsyncLog) { c.SyncOnLoop(l.Wrote(), others) },
		"a loop without eventfd":   func(c *Committer, l *fakeAsyncLog) { c.SyncOnLoop(l.append(10), NoEventFD) },
		"Request":                  func(c *Committer, l *fakeAsyncLog) { c.Request(l.append(10)) },
		"Wait":                     func(c *Committer, l *fakeAsyncLog) { _ = c.Wait(l.Wrote(), time.Time{}) },
		"Stop":                     func(c *Committer, _ *fakeAsyncLog) { _ = c.Stop() },
		"a writeback of ASYNC_FLUSH": func(c *Committer, l *fakeAsyncLog) {
			c.SetSync(false)
			c.Request(l.append(2000))
			synctest.Wait()
			_ = c.Wait(l.Wrote(), time.Time{})
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			log := &fakeAsyncLog{}
			c := started(t, log, Options{Sync: true, WriteBackBytes: 1000})
			synctest.Wait()
			c.SyncOnLoop(log.append(100), thisLoop)
			request(c, log)
			time.Sleep(2 * asyncSyncTime)
			testutil.Equal(t, name+": the flushed offset", c.Flushed(), log.Wrote())
			testutil.Equal(t, name+": the stalled loop has to call again", c.SyncOnLoop(100, thisLoop), false)
			testutil.Equal(t, name+": the age of a running sync", c.Stats().RunningNs, 0)
		})
	}
}

func TestTheFlusherSyncsIfALoopCannot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &fakeAsyncLog{refuses: true}
		c := started(t, log, Options{Sync: true})
		testutil.Equal(t, "the loop has to call again", c.SyncOnLoop(log.append(100), thisLoop), false)
		synctest.Wait()
		testutil.Equal(t, "the flushed offset", c.Flushed(), 100)
	})
}

func TestAFailedSyncOfALoopIsNeverAcknowledged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &fakeAsyncLog{failure: syscall.EIO}
		var errs []error
		c := started(t, log, Options{Sync: true}, func(_ message.PhyOffset, err error) { errs = append(errs, err) })
		c.SyncOnLoop(log.append(100), thisLoop)
		time.Sleep(asyncSyncTime)
		for range 2 {
			testutil.Equal(t, "the loop has to call again", c.SyncOnLoop(log.append(100), thisLoop), false)
			synctest.Wait()
		}
		testutil.Equal(t, "the flushed offset", c.Flushed(), 0)
		if len(errs) != 1 || !errors.Is(errs[0], syscall.EIO) {
			t.Errorf("the subscriber got %v, want one EIO", errs)
		}
	})
}

// In ASYNC_FLUSH no loop ends a sync. If the flusher left the loop's last sync until its own next
// sync was due, it would take the one for the other, and later records would miss the loss window.
func TestAChangeToAsyncFlushDuringASyncOfALoop(t *testing.T) {
	const lossWindow = 100 * time.Millisecond
	for name, changesAfterSync := range map[string]bool{"during the sync": false, "by a subscriber": true} {
		synctest.Test(t, func(t *testing.T) {
			log := &fakeAsyncLog{}
			var c *Committer
			c = started(t, log, Options{Sync: true, Pace: Pace{LossWindow: lossWindow}}, func(upTo message.PhyOffset, _ error) {
				if changesAfterSync && upTo == 100 {
					c.SetSync(false)
				}
			})
			synctest.Wait()
			c.SyncOnLoop(log.append(100), thisLoop)
			end := log.append(100)
			if !changesAfterSync {
				c.SetSync(false)
			}
			time.Sleep(asyncSyncTime)
			c.SyncOnLoop(end, thisLoop)
			c.SyncOnLoop(log.append(100), thisLoop)

			time.Sleep(lossWindow / 2)
			testutil.Equal(t, name+": the age of a running sync", c.SyncAge(), 0)
			time.Sleep(lossWindow / 2)
			testutil.Equal(t, name+": the flushed offset after the loss window", c.Flushed(), log.Wrote())
		})
	}
}
