package flush

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
)

const gatherSyncTime = time.Millisecond

// senders sends like the clients of an event loop, which do not use Committer.Wait.
type senders struct {
	*Committer
	log    *fakeLog
	synced *sync.Cond
}

func newSenders(t *testing.T) *senders {
	s := &senders{synced: sync.NewCond(new(sync.Mutex))}
	s.log = &fakeLog{plan: func(int64) syncResult { return syncResult{takes: gatherSyncTime} }}
	s.Committer = started(t, s.log, Options{Sync: true}, func(message.PhyOffset, error) {
		s.synced.L.Lock()
		defer s.synced.L.Unlock()
		s.synced.Broadcast()
	})
	return s
}

// send returns how long it has waited for its sync.
func (s *senders) send() time.Duration {
	began := time.Now()
	end := s.log.append(100)
	s.NoteSends(1)
	s.SyncOnLoop(end, NoEventFD)
	s.synced.L.Lock()
	defer s.synced.L.Unlock()
	for s.Flushed() < end {
		s.synced.Wait()
	}
	return time.Since(began)
}

// sendBlocking runs senders that return one after another, the last after returnTime. It returns
// the number of their sends.
func (s *senders) sendBlocking(count int, duration, returnTime time.Duration) int64 {
	var all sync.WaitGroup
	var sends atomic.Int64
	until := time.Now().Add(duration)
	for i := range count {
		all.Go(func() {
			for time.Now().Before(until) {
				time.Sleep(returnTime * time.Duration(i+1) / time.Duration(count))
				s.send()
				sends.Add(1)
			}
		})
	}
	all.Wait()
	return sends.Load()
}

// In two groups that take turns, a sync would have half of the senders.
func TestBlockingSendersShareOneSync(t *testing.T) {
	for _, count := range []int{1, 2, 5, 16, 100} {
		synctest.Test(t, func(t *testing.T) {
			s := newSenders(t)
			sends := s.sendBlocking(count, 300*gatherSyncTime, gatherSyncTime/4)
			if perSync := float64(sends) / float64(s.log.syncs.Load()); perSync < 0.9*float64(count) {
				t.Errorf("a sync has served %.1f of %d senders", perSync, count)
			}
		})
	}
}

func TestSendersWithARateOfTheirOwnAreNotHeld(t *testing.T) {
	for _, gap := range []time.Duration{5 * time.Millisecond, time.Millisecond, 100 * time.Microsecond, 10 * time.Microsecond} {
		synctest.Test(t, func(t *testing.T) {
			s := newSenders(t)
			random := rand.New(rand.NewPCG(1, 2))
			waits := make([]time.Duration, 2000)
			var all sync.WaitGroup
			for i := range waits {
				time.Sleep(time.Duration(random.ExpFloat64() * float64(gap)))
				all.Go(func() { waits[i] = s.send() })
			}
			all.Wait()
			held := 0
			for _, waited := range waits {
				if waited > 2*gatherSyncTime {
					held++
				}
			}
			if held > len(waits)/200 {
				t.Errorf("with a mean gap of %v, %d of %d sends have waited for longer than two syncs", gap, held, len(waits))
			}
		})
	}
}

func TestASyncWaitsOnlyBrieflyForSendersThatHaveLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSenders(t)
		s.sendBlocking(4, 50*gatherSyncTime, gatherSyncTime/4)
		testutil.Equal(t, "the wait of the first send without the others", s.send(), gatherSyncTime*7/4)
		testutil.Equal(t, "the wait of the next send", s.send(), gatherSyncTime)
	})
}
