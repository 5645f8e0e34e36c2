package store

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"peregrine/store/datadir"
)

const year = 365 * 24 * 3600_000

// A period with a wrong clock affects neither later store times nor lookups, however the store is
// restarted.
func TestWrongClock(t *testing.T) {
	for _, skew := range []int64{year, -year} {
		for _, restart := range []string{"none", "clean", "kill", "power cut", "full scan"} {
			for _, wrongFrom := range []int{0, 3} {
				t.Run(fmt.Sprint(skew, restart, wrongFrom), func(t *testing.T) { testWrongClock(t, skew, restart, wrongFrom) })
			}
		}
	}
}

func testWrongClock(t *testing.T, skew int64, restart string, wrongFrom int) {
	a := newAged(t, withIndex(7, 20))
	began := a.now.Load()
	var sent []Message
	for i := range 16 {
		a.now.Store(began + int64(i)*5000)
		if i >= wrongFrom && i < 12 {
			a.now.Add(skew)
		}
		send(t, a.s, a.s.Queue("Deleted", 0), strings.Repeat("x", 30_000))
		sent = append(sent, sendIndexed(t, a.s, a.s.Queue("T", 0), fmt.Sprint("u", i), "k", ""))
		if got := int64(sent[i].StoreTimestamp); got != a.now.Load() {
			t.Fatalf("message %d stored at %d, the clock says %d", i, got, a.now.Load())
		}
		if i == 12 {
			noError(t, a.s.DeleteTopic("Deleted"))
		}
	}
	catchUp := func() {
		_, err := a.s.log.Sync(a.s.Wrote())
		noError(t, err)
		mustDispatch(t, a.s, a.s.Recovery().RedispatchFrom)
		from, err := a.s.index.Recover(never)
		noError(t, err)
		follow(t, a.s, from)
	}
	catchUp()
	noError(t, a.s.FlushQueues(0))
	noError(t, a.s.SaveCheckpoint(sent[15].StoreTimestamp, sent[15].PhyOffset))
	switch restart {
	case "clean":
		closeIndexed(t, a.s)
	case "kill":
		a.fsys = a.fsys.Kill()
	case "power cut":
		a.fsys = a.fsys.PowerCut(nil)
	case "full scan":
		noError(t, a.fsys.Remove("/s/"+datadir.StateName))
	}
	if restart != "none" {
		a.s.abandon()
		a.open()
		catchUp()
		if r := a.s.Recovery(); (r.From == 0) != (restart == "full scan") {
			t.Errorf("scanned from %d", r.From)
		}
	}
	if q := a.s.Queue("Deleted", 0); q.Max() != 3 || !a.s.TopicDeletedAfter("Deleted", sent[12].PhyOffset) {
		t.Errorf("the recreated topic ends at %d", q.Max())
	}
	for i, m := range sent {
		at := m.StoreTimestamp
		if _, found := query(t, a.s, IndexQuery{Topic: "T", Key: "k", Begin: at, End: at}); len(found) != 1 {
			t.Errorf("message %d is found %d times by key", i, len(found))
		}
		if got := a.s.Queue("T", 0).OffsetAtTime(at+1, false); int(got) != i+1 && i != wrongFrom-1 && i != 11 {
			t.Errorf("the search for the successor of message %d returns %d", i, got)
		}
	}
}

func TestFileFromTheFutureDoesNotBlockRetention(t *testing.T) {
	a := newAged(t, withPwrite)
	a.now.Add(year)
	a.fill(2)
	a.now.Add(-year)
	a.fill(4)
	a.pass(16 * time.Hour)
	a.expect("too young", 0, 3)
	a.pass(72 * time.Hour)
	a.expect("expired", 3, 3)
}

func TestZeroFileReservedTime(t *testing.T) {
	a := newAged(t)
	a.s.Configure(loadConfig(t, "fileReservedTime=0"))
	a.fill(2)
	a.s.DeleteExpiredLog()
	a.pass(0)
	a.expect("all but the newest", 1, 1)
}
