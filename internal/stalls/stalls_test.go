package stalls

import (
	"bytes"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

const ms = time.Millisecond

func run(t *testing.T, test func(t *testing.T, r *Recorder, log *bytes.Buffer)) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		test(t, NewRecorder(10*ms, slog.New(slog.NewTextHandler(&log, nil))), &log)
	})
}

// settled returns the report once all observations are in it.
func settled(r *Recorder) Report {
	time.Sleep(time.Second)
	synctest.Wait()
	return r.Report()
}

func describe(stalls []Stall) string {
	var parts []string
	for _, s := range stalls {
		parts = append(parts, fmt.Sprint(s.Cause, " ", s.Length))
	}
	return strings.Join(parts, ", ")
}

func TestOneEventIsOneStall(t *testing.T) {
	type wait struct {
		cause         Cause
		after, length time.Duration // it ends so long after the wait before it
	}
	for name, c := range map[string]struct {
		waits []wait
		want  string
	}{
		"four loops":              {[]wait{{CPU, 0, 100 * ms}, {CPU, 0, 98 * ms}, {CPU, ms, 99 * ms}, {CPU, 0, 90 * ms}}, "cpu 101ms"},
		"sends behind a pause":    {[]wait{{Sync, 0, 103 * ms}, {Paused, ms, 100 * ms}}, "paused 100ms"},
		"a loop behind another":   {[]wait{{Disk, 0, 90 * ms}, {Request, 0, 100 * ms}}, "request 100ms"},
		"a late delivery":         {[]wait{{Replica, 0, 100 * ms}, {Unknown, 200 * ms, 150 * ms}}, "replica 100ms, unknown 150ms"},
		"its late report":         {[]wait{{Replica, 0, 100 * ms}, {Unknown, 60 * ms, 150 * ms}}, "replica 100ms"},
		"a short pause in a long": {[]wait{{Paused, 0, 15 * ms}, {Sync, ms, 100 * ms}}, "sync 100ms, paused 15ms"},
		"sends that time out in turn": {[]wait{{Sync, 0, 5000 * ms}, {Sync, 1000 * ms, 5000 * ms}, {Sync, 1000 * ms, 5000 * ms}},
			"sync 7s"},
		"two events": {[]wait{{Sync, 0, 20 * ms}, {Sync, 30 * ms, 20 * ms}}, "sync 20ms, sync 20ms"},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, r *Recorder, _ *bytes.Buffer) {
				for _, w := range c.waits {
					time.Sleep(w.after)
					r.Note(w.cause, w.length, "")
				}
				report := settled(r)
				testutil.Equal(t, "the stalls", describe(report.Recent), c.want)
				sums := map[Cause]Total{}
				for _, s := range report.Recent {
					sums[s.Cause] = Total{sums[s.Cause].Count + 1, sums[s.Cause].Length + s.Length}
				}
				testutil.Equal(t, "the totals", fmt.Sprint(report.Totals), fmt.Sprint(sums))
			})
		})
	}
}

func TestASyncIsNotBlamedForALoopThatWasHeldUp(t *testing.T) {
	run(t, func(t *testing.T, r *Recorder, _ *bytes.Buffer) {
		thread := Thread{Recorder: r} // it has no samples
		r.Note(Sync, 101*ms, "")
		thread.Worked(stagetime.Now()-int64(100*ms), stagetime.Now(), "")
		testutil.Equal(t, "the stalls", describe(settled(r).Recent), "unknown 100ms")
	})
}

func TestNothingIsLoggedAfterTheEnd(t *testing.T) {
	run(t, func(t *testing.T, r *Recorder, log *bytes.Buffer) {
		r.Note(Sync, time.Second, "")
		r.StopLogging()
		testutil.Equal(t, "the stalls", describe(settled(r).Recent), "sync 1s")
		testutil.Equal(t, "the log", log.String(), "")
	})
}

func TestManyShortStallsDoNotPushOutTheLongest(t *testing.T) {
	run(t, func(t *testing.T, r *Recorder, log *bytes.Buffer) {
		ended := time.Now()
		r.Note(CPU, 80*ms, "")
		r.Note(Disk, time.Second, "") // it has the first stall within it
		for i := range 2 * recentMax {
			time.Sleep(time.Second)
			r.Note(Disk, 11*ms+time.Duration(i), "")
		}
		report := settled(r)
		testutil.Equal(t, "the recent stalls", len(report.Recent), recentMax)
		testutil.Equal(t, "the count", report.Totals[Disk].Count, 2*recentMax+1)
		testutil.Equal(t, "the longest stalls", len(report.Longest), longestMax)
		testutil.Equal(t, "the two longest", describe(report.Longest[:2]), "disk 1s, disk 11.001999ms")
		testutil.Equal(t, "the start of the longest", report.Longest[0].At, ended.Add(-time.Second).UnixMilli())
		testutil.Equal(t, "the lines of the log", strings.Count(log.String(), "clients had to wait"), 1)
	})
}

func TestTheLongestStallOfAnHourIsKept(t *testing.T) {
	run(t, func(t *testing.T, r *Recorder, _ *bytes.Buffer) {
		for range longestMax {
			time.Sleep(time.Minute)
			r.Note(Disk, time.Second, "")
		}
		time.Sleep(2 * time.Hour)
		since := time.Now().UnixMilli()
		r.Note(Disk, 300*ms, "")
		for range recentMax {
			time.Sleep(time.Second)
			r.Note(Disk, 11*ms, "")
		}
		hour := settled(r).From(since)
		testutil.Equal(t, "the longest of the hour", describe(hour.Longest[:2]), "disk 300ms, disk 11ms")
		testutil.Equal(t, "the known stalls of the hour", hour.Totals[Disk].Count, recentMax+1)

		time.Sleep(hoursKept * time.Hour)
		r.Note(Disk, 11*ms, "")
		testutil.Equal(t, "the longest stalls a day later", len(settled(r).Longest), longestMax+1)
	})
}

func TestUsual(t *testing.T) {
	var u Usual
	for i := range 100 { // a send waits for one or two syncs of 30 ms
		if waited := 30*ms + time.Duration(i%2)*30*ms; u.IsExceeded(waited, 10*ms) {
			t.Fatalf("wait %d of a disk that is always slow is a stall", i)
		}
	}
	testutil.Equal(t, "300 ms on that disk are a stall", u.IsExceeded(300*ms, 10*ms), true)
	for range 100 {
		u.IsExceeded(ms, 10*ms)
	}
	testutil.Equal(t, "9 ms after waits of 1 ms are a stall", u.IsExceeded(9*ms, 10*ms), false)
	testutil.Equal(t, "20 ms after waits of 1 ms are a stall", u.IsExceeded(20*ms, 10*ms), true)
}

func TestALongStallHidesNoLaterStall(t *testing.T) {
	var u Usual
	u.IsExceeded(ms, 10*ms)
	for _, waited := range []time.Duration{3000 * ms, 300 * ms, 100 * ms} {
		testutil.Equal(t, waited.String()+" are a stall", u.IsExceeded(waited, 10*ms), true)
	}
	for range 30 {
		u.IsExceeded(100*ms, 10*ms)
	}
	testutil.Equal(t, "100 ms on a disk that has become slow are a stall", u.IsExceeded(100*ms, 10*ms), false)
}

func TestADiskThatIsThrottledStallsForHalfAMinute(t *testing.T) {
	var u Usual
	stalledFor := func(waited time.Duration, waits int) (total time.Duration) {
		for range waits {
			if u.IsExceeded(waited, 10*ms) {
				total += waited
			}
		}
		return total
	}
	stalledFor(ms, 100)
	testutil.Equal(t, "the stalls in 10 s of slow syncs", stalledFor(100*ms, 100), 10*time.Second)
	stalledFor(ms, 100)
	testutil.Equal(t, "the stalls in 100 s of slow syncs", stalledFor(100*ms, 1000).Round(5*time.Second), 30*time.Second)
	stalledFor(ms, 1000)
	testutil.Equal(t, "the stalls in 30 s of a flood", stalledFor(30*ms, 1000).Round(time.Second), 0)
}

// The suite interop/filesystems provokes the causes for real.
func TestCauseOfAStallOf100ms(t *testing.T) {
	type usage = sysio.ThreadUsage
	const waiting, working = true, false
	for name, c := range map[string]struct {
		wasWaiting bool
		client     string
		after      sample // Thread is 1 at first
		want       Cause
	}{
		"a late timer":             {waiting, "", sample{ThreadUsage: usage{Thread: 1}}, Paused},
		"a late timer beside work": {waiting, "", sample{ThreadUsage: usage{Thread: 1}, appending: 100 * ms}, Paused},
		"no core":                  {waiting, "", sample{ThreadUsage: usage{Thread: 1, Runnable: 95 * ms}}, CPU},
		"no core in an append":     {working, "c", sample{ThreadUsage: usage{Thread: 1, Runnable: 95 * ms}, appending: 99 * ms}, CPU},
		"no processor":             {waiting, "", sample{ThreadUsage: usage{Thread: 2, ProcessRan: 190 * ms}}, CPU},
		"a blocked append":         {working, "c", sample{ThreadUsage: usage{Thread: 1, Ran: 4 * ms}, appending: 99 * ms}, Disk},
		"a wait for its lock":      {working, "c", sample{ThreadUsage: usage{Thread: 2, ProcessRan: 300 * ms}, appending: 99 * ms}, Disk},
		"a read from the disk":     {working, "c", sample{ThreadUsage: usage{Thread: 1, MajorFaults: 1}}, Disk},
		"a huge append":            {working, "c", sample{ThreadUsage: usage{Thread: 1, Ran: 99 * ms}, appending: 99 * ms}, Request},
		"a request on half a core": {working, "c", sample{ThreadUsage: usage{Thread: 1, Ran: 45 * ms, Runnable: 55 * ms}}, Request},
		"a request that was moved": {working, "c", sample{ThreadUsage: usage{Thread: 2, Ran: 10 * ms, ProcessRan: 99 * ms}}, Request},
		"work for no client":       {working, "", sample{ThreadUsage: usage{Thread: 1, Ran: 99 * ms}}, Unknown},
		"a wait for another lock":  {working, "c", sample{ThreadUsage: usage{Thread: 2, ProcessRan: 99 * ms, MajorFaults: 1}}, Unknown},
		"a system without figures": {waiting, "", sample{}, Unknown},
	} {
		// What the real machine has lost to its limit and its hypervisor must not count.
		before := sample{ThreadUsage: usage{Thread: 1}, machine: &machine{throttled: 1 << 62, stolen: 1 << 62}}
		e := evidence{before: before, after: c.after, wasWaiting: c.wasWaiting}
		got, _ := e.cause(&Stall{began: stagetime.Now() - int64(time.Hour), Length: 100 * ms, Detail: c.client})
		testutil.Equal(t, "the cause of "+name, got, c.want)
	}
}

func TestSampleDoesNotAllocate(t *testing.T) {
	thread := Thread{Recorder: NewRecorder(10*ms, nil)}
	defer thread.Close()
	now := int64(0)
	allocs := testing.AllocsPerRun(1000, func() {
		now += int64(sampleInterval)
		thread.Sample(now, true)
	})
	testutil.Equal(t, "the allocations", allocs, 0)
}
