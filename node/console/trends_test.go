package console

import (
	"fmt"
	"runtime"
	"testing"
	"time"

	"peregrine/broker/monitor"
	"peregrine/internal/account"
	"peregrine/internal/budget"
)

// recorder gives trends one set of readings in each slot.
type recorder struct {
	*trends
	now time.Time
}

func newRecorder(ledgers *budget.Ledgers) *recorder {
	r := &recorder{trends: &New(Options{Ledgers: ledgers}).trends, now: time.Unix(1_800_000_000, 0)}
	r.next()
	return r
}

func (r *recorder) next(all ...reading) {
	r.now = r.now.Add(slotLength)
	r.add(r.now, all)
}

func everything(monitor.Subscription) bool { return true }

// expect compares the lag, the arrivals and the consumption of each point of a group.
func (r *recorder) expect(t *testing.T, group, want string) {
	t.Helper()
	got := ""
	for _, p := range r.sum(group, everything).Points {
		got += fmt.Sprintf("[%v %v %v]", p.Lag, p.In, p.Consumed)
	}
	if got != want {
		t.Errorf("group %q: %s, want %s", group, got, want)
	}
}

func topicAt(name string, end int64) reading {
	return reading{source: monitor.Subscription{Topic: name}, position: end}
}

func groupAt(name string, position, lag int64, queues int) reading {
	return reading{source: monitor.Subscription{Group: name, Topic: "T"}, position: position, lag: lag, queues: queues}
}

func TestTrendsFollowOffsets(t *testing.T) {
	r := newRecorder(nil)
	retries := reading{source: monitor.Subscription{Group: "g", Topic: "T", Retry: true}, position: 50, lag: 7, queues: 1}
	r.next(topicAt("T", 100), groupAt("g", 60, 40, 1), groupAt("away", 0, 100, 1))
	r.next(topicAt("T", 300), groupAt("g", 160, 140, 1), retries, groupAt("away", 0, 300, 1))
	r.next(topicAt("T", 400), groupAt("g", 9000, 40, 2), groupAt("away", 0, 400, 1)) // it has begun with another queue
	r.next(topicAt("T", 400), groupAt("g", 0, 9040, 2), groupAt("away", 0, 400, 1))  // a seek
	r.expect(t, "g", "[40 10 6][140 20 10][40 10 20][9040 0 0]")
	r.expect(t, "away", "[100 10 0][300 20 0][400 10 0][400 0 0]")
	if recent := r.recent("T", 405); recent != 5 {
		t.Error("recent messages:", recent)
	}

	r.next(topicAt("T", 400), groupAt("g", 0, 9040, 2), retries)
	r.expect(t, "", "[40 10 6][140 20 10][40 10 20][9040 0 0][9047 0 0]")
}

func TestTrendsInventNothingForAGap(t *testing.T) {
	r := newRecorder(nil)
	r.next(topicAt("T", 100))
	r.now = r.now.Add(slotLength) // a slot was skipped to save time
	r.next(topicAt("T", 500))
	r.expect(t, "", "[0 10 0][0 20 0][0 20 0]")

	r.interrupt()
	r.next(topicAt("T", 1_000_000))
	r.next(topicAt("T", 1_000_010))
	r.expect(t, "", "[0 10 0][0 20 0][0 20 0][0 1 0]")

	r.now = r.now.Add(-5 * slotLength)
	r.next(topicAt("T", 1_000_020))
	r.next(topicAt("T", 1_000_040))
	r.expect(t, "", "[0 2 0]")
}

func TestTrendsStayWithinTheirLedger(t *testing.T) {
	const limit = 4 << 20
	r := newRecorder(budget.Limited(limit))
	readings := func(step int64) (all []reading) {
		for i := range 10_000 {
			greedy := topicAt(fmt.Sprint("greedy-", i), step)
			greedy.owner = account.User("greedy")
			all = append(all, greedy)
		}
		modest := topicAt("modest", 10*step)
		modest.owner = account.User("modest")
		return append(all, modest)
	}
	before := heapInUse()
	for step := range int64(3) {
		r.next(readings(step + 1)...)
	}
	if grown, charged := heapInUse()-before, r.memory.Used(); charged > limit || grown > charged {
		t.Errorf("%d bytes are in use, and %d are charged", grown, charged)
	}
	of := func(topic string) series {
		return r.sum("", func(s monitor.Subscription) bool { return s.Topic == topic })
	}
	if modest := of("modest"); modest.LacksRoom || modest.Points[2].In != 1 {
		t.Errorf("one user has taken the room of another: %+v", modest)
	}
	if !of("greedy-9999").LacksRoom {
		t.Error("a chart that was not recorded does not say so")
	}

	idle := readings(3)[10_000]
	for range slotsKept {
		r.next(idle)
	}
	if used := r.memory.Used(); used != trendBytes(idle.source) {
		t.Errorf("deleted topics and an idle one hold %d bytes", used)
	}
}

func heapInUse() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

func TestChartsAddUpOnlyCompleteTimes(t *testing.T) {
	got := addUp([]series{
		{Points: []point{{1, 5, 5, 5}, {2, 10, 1, 2}, {3, 5, 5, 5}}},
		{Points: []point{{2, 20, 3, 4}}},
		{}, // it keeps no history
	})
	if len(got) != 1 || got[0] != (point{2, 30, 4, 6}) {
		t.Error(got)
	}
}

// BenchmarkTrends records one slot of 10,000 busy topics and 1,000 groups.
func BenchmarkTrends(b *testing.B) {
	r := newRecorder(nil)
	var all []reading
	for i := range 10_000 {
		all = append(all, topicAt(fmt.Sprint("topic-", i), 0))
	}
	for i := range 1000 {
		all = append(all, groupAt(fmt.Sprint("group-", i), 0, 5, 8))
	}
	for b.Loop() {
		for i := range all {
			all[i].position++
		}
		r.next(all...)
	}
}
