package transaction

import (
	"log/slog"
	"strings"
	"sync"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

func (b *fixture) rounds(n int) []check {
	for range n {
		b.clock += 30_000
		b.Round()
	}
	return b.takeChecks()
}

func TestConflictingDecisionIsLogged(t *testing.T) {
	b := newFixture(t, defaults())
	var log strings.Builder
	b.o.Logger = slog.New(slog.NewTextHandler(&log, nil))
	at := b.half("p", "x")
	b.mustEnd(b.rounds(1)[0].location(), rollback)
	b.rounds(3)
	r := b.end("p", at, commit, false)
	if r.Code != wire.ResponseIllegalOperation || b.bodies("T", 1) != "[]" || !strings.Contains(log.String(), "first=rollback") {
		t.Errorf("%+v, visible %s, log %s", r, b.bodies("T", 1), &log)
	}
	if n := len(b.ledger.newest); n != 0 {
		t.Errorf("%d copies are still tracked", n)
	}
}

func TestConcurrentCommitsAndRoundsDeliverOnce(t *testing.T) {
	b := newFixture(t, defaults())
	var all []location
	for i := range 200 {
		all = append(all, b.half("p", strings.Repeat("x", i+1)))
	}
	b.clock += 30_000
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for _, at := range all {
				b.end("p", at, commit, false)
			}
		})
	}
	b.Round()
	wg.Wait()
	b.takeChecks()
	if checks, n := b.rounds(2), len(b.read("T", 1)); len(checks) != 0 || n != len(all) {
		t.Errorf("%d messages, %d later checks", n, len(checks))
	}
}

func TestDiscardedTransactionIsDecidedOnce(t *testing.T) {
	s := defaults()
	s.CheckMax = 1
	b := newFixture(t, s)
	at := b.half("p", "x")
	b.rounds(3)
	gone := b.read(string(discardTopic), 0)[0]

	// The fixture has no index, so after a restart nothing shows that the decision was a commit.
	for _, want := range []wire.ResponseCode{wire.ResponseSuccess, wire.ResponseIllegalOperation, wire.ResponseIllegalOperation} {
		b.restart(false)
		if r := b.end("p", at, commit, false); r.Code != want {
			t.Fatalf("got %+v, want code %d", r, want)
		}
		resumed := b.Resume(string(message.AppendOffsetMsgID(nil, gone.StoreHost, gone.PhyOffset))) == nil
		if checks := b.rounds(2); resumed || len(checks) != 0 || b.bodies("T", 1) != "[x]" {
			t.Fatalf("resumed %v, %d checks, visible %s", resumed, len(checks), b.bodies("T", 1))
		}
	}
}

func TestHalfMessagesOfADeletedTopicAreDropped(t *testing.T) {
	b := newFixture(t, defaults())
	old := b.half("p", "old")
	testutil.Must(t, b.store.DeleteTopic("T"))
	b.mustEnd(b.half("p", "new"), commit)
	if r := b.end("p", old, commit, false); r.Code != wire.ResponseTopicNotExist || len(b.rounds(2)) != 0 || b.bodies("T", 1) != "[new]" {
		t.Errorf("%+v, visible %s", r, b.bodies("T", 1))
	}
}

func TestAgeIgnoresTheProducersClock(t *testing.T) {
	for _, skew := range []message.Millis{-1 << 40, -60_000, 60_000} {
		for _, more := range [][]string{nil, {message.PropertyCheckImmunitySeconds, "70"}} {
			s := defaults()
			s.TimeOut = 70_000
			b := newFixture(t, s)
			b.reject = func(m *store.Message) error { m.BornTimestamp += skew; return nil }
			b.half("p", "x", more...)
			b.reject = nil
			if early, due := len(b.rounds(2)), len(b.rounds(1)); early != 0 || due != 1 {
				t.Errorf("skew %d, %v: %d checks within 60 s, %d at 90 s", skew, more, early, due)
			}
		}
	}
}

// beginDeletion returns once the deletion of the topic T waits for the caller, or has ended.
func beginDeletion(t *testing.T, s *store.Store, deleted chan error) {
	go func() { deleted <- s.DeleteTopic("T") }()
	testutil.Eventually(t, "the deletion", func() bool { return len(deleted) > 0 || testutil.WaitsForALock("(*Store).DeleteTopic") })
}

func TestTopicDeletionWaitsForACommit(t *testing.T) {
	b := newFixture(t, defaults())
	at, deleted := b.half("p", "old"), make(chan error, 1)
	b.reject = func(*store.Message) error {
		beginDeletion(t, b.store, deleted)
		return nil
	}
	b.mustEnd(at, commit)
	if testutil.Must(t, <-deleted); b.bodies("T", 1) != "[]" {
		t.Error("the message outlived its topic")
	}
}

// The deletion has its offset as soon as it begins, but is known only after a sync.
func TestTopicDeletionWaitsForTheCopyOfACheck(t *testing.T) {
	b := newFixture(t, defaults())
	b.half("p", "old")
	deleted := make(chan error, 1)
	b.reject = func(*store.Message) error {
		b.reject = nil
		beginDeletion(t, b.store, deleted)
		return nil
	}
	b.rounds(1)
	testutil.Must(t, <-deleted)
	for _, v := range b.read("RMQ_SYS_TRANS_HALF_TOPIC", 0) {
		if !b.store.TopicDeletedAfter("T", v.PhyOffset) {
			t.Errorf("the half message at %d is newer than the deletion", v.PhyOffset)
		}
	}
}

func TestCommitAvoidsAQueueThatIsNoLongerRead(t *testing.T) {
	b := newFixture(t, defaults())
	half := b.half("p", "x")
	b.o.ReadQueues = func([]byte) int32 { return 1 }
	b.mustEnd(half, commit)
	if read, unread := len(b.read("T", 0)), len(b.read("T", 1)); read != 1 || unread != 0 {
		t.Errorf("queue 0 has %d messages and queue 1 has %d, want 1 and 0", read, unread)
	}
}
