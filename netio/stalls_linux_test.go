//go:build !portable

package netio

import (
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/internal/stagetime"
	"peregrine/internal/stalls"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
)

func withStalls(o *Options) { o.Stalls = stalls.NewRecorder(10*time.Millisecond, quietLog()) }

// A busy machine may change the cause, so the test repeats the request until it is blamed. If the
// request never gets a quarter of a core, the right cause is the lack of a core.
func TestALongRequestIsAStallWithItsClient(t *testing.T) {
	var starved atomic.Int64 // requests in a row
	h := &scripted{frame: func(c *Conn, frame []byte) {
		c.Request = "SLOW"
		began := time.Now()
		var meter sysio.ThreadMeter
		defer meter.Close()
		for before := meter.Read().Ran; meter.Read().Ran-before < 60*time.Millisecond; {
		}
		if starved.Add(1); time.Since(began) < 200*time.Millisecond {
			starved.Store(0)
		}
		c.Out = appendFrame(c.Out, frame)
	}}
	s := startServer(t, h, withStalls)
	c := dial(t, s.addr)
	testutil.Eventually(t, "a stall that names the request", func() bool {
		c.send(appendFrame(nil, frameOf(1, 16)))
		c.recv()
		return slices.ContainsFunc(s.Stalls().Report().Recent, func(s stalls.Stall) bool {
			namesClient := strings.HasPrefix(s.Detail, "SLOW from "+c.LocalAddr().String())
			isBlamed := s.Cause == stalls.Request && namesClient
			return s.Length >= 60*time.Millisecond && (isBlamed || (s.Cause == stalls.CPU && starved.Load() >= 20))
		})
	})
}

// The first request blocks the loop, and the second waits in another socket meanwhile.
func TestArrivalIncludesTheWaitForTheLoop(t *testing.T) {
	const blocked = 300 * time.Millisecond
	isBlocked, release, waited := make(chan bool), make(chan bool), make(chan time.Duration, 1)
	h := &scripted{frame: func(c *Conn, frame []byte) {
		switch frame[3] {
		case 1:
			isBlocked <- true
			<-release
		case 2:
			waited <- time.Duration(stagetime.Now() - c.loop.Arrival(0, 1))
		}
		c.Out = appendFrame(c.Out, frame)
	}}
	s := startServer(t, h, withStalls)
	first, second := dial(t, s.addr), dial(t, s.addr)
	for _, c := range []*client{first, second, first} { // now the loop does its own reading
		c.send(appendFrame(nil, frameOf(0, 16)))
		c.recv()
	}
	first.send(appendFrame(nil, frameOf(1, 16)))
	<-isBlocked
	time.Sleep(blocked) // this is no part of the second request's wait
	began := time.Now()
	second.send(appendFrame(nil, frameOf(2, 16)))
	time.Sleep(blocked)
	close(release)
	const tick = 20 * time.Millisecond // the kernel's figure is coarse
	if got := <-waited; got < blocked-tick || got > time.Since(began)+tick {
		t.Errorf("the second request has waited %v, want %v to %v", got, blocked, time.Since(began))
	}
}

func TestArrivalsOfOneReadAreSpread(t *testing.T) {
	l := Loop{timing: timing{arrivedFrom: 1e9, arrivedTo: 1e9 + 160e6}}
	testutil.Equal(t, "the first of 100", l.Arrival(0, 100), 1e9)
	testutil.Equal(t, "the middle", l.Arrival(50, 100), 1e9+80e6)
	testutil.Equal(t, "the last", l.Arrival(99, 100), 1e9+160e6)
	testutil.Equal(t, "the only one", l.Arrival(0, 1), 1e9+160e6)
}

func TestOnlyALoopWithTrafficHasAShortTimeout(t *testing.T) {
	var l Loop
	l.timing.Recorder = stalls.NewRecorder(time.Hour, quietLog())
	wait := func(d time.Duration, events int) {
		l.timing.slept = d
		l.checkWait(l.timing.timeout(), events)
	}
	for range 100 {
		wait(10*time.Millisecond, 1)
	}
	testutil.Equal(t, "the timeout at 100 messages a second", l.timing.timeout(), 20*time.Millisecond)
	for range 6 {
		wait(l.timing.timeout(), 0)
	}
	testutil.Equal(t, "the timeout after six waits in vain", l.timing.timeout(), 1280*time.Millisecond)
	for range 3 { // such as a heartbeat and a query
		wait(time.Millisecond, 1)
	}
	if got := l.timing.timeout(); got < 500*time.Millisecond {
		t.Errorf("three requests to an idle loop have cut its timeout to %v", got)
	}
}

func TestTheAgeOfInputIsReadWithoutAllocating(t *testing.T) {
	testutil.Equal(t, "the allocations", testing.AllocsPerRun(100, func() { socketInputAge(0) }), 0)
}

// freshSocket is a socket whose newest segment has only just arrived.
type freshSocket struct{ socket }

func (freshSocket) Fd() int { return -1 }

// stallsOfAWait returns the recorded stalls of a loop whose inputs are gap apart, after one wait
// that has ended with input or without.
func stallsOfAWait(t *testing.T, gap, slept time.Duration, hasInput bool) (lengths []time.Duration) {
	var l Loop
	l.timing.Recorder = stalls.NewRecorder(100*time.Millisecond, quietLog())
	l.timing.gap = gap
	l.poller.epoll = -1
	l.timing.polledAt = sinceStart() - int64(slept)
	l.timing.notePoll(sinceStart(), slept)
	if hasInput {
		l.checkWait(l.timing.timeout(), 1)
		l.timing.readySince = sinceStart() + int64(time.Hour) // so the read is prompt on any machine
		l.noteArrival(&Conn{gc: freshSocket{}}, 1, false)
	} else {
		l.checkWait(l.timing.timeout(), 0)
	}
	time.Sleep(time.Millisecond)
	l.timing.Note(stalls.Unknown, time.Microsecond, "the end")
	isEnd := func(s stalls.Stall) bool { return s.Detail == "the end" }
	testutil.Eventually(t, "the record", func() bool { return slices.ContainsFunc(l.timing.Report().Recent, isEnd) })
	for _, s := range slices.DeleteFunc(l.timing.Report().Recent, isEnd) {
		lengths = append(lengths, s.Length)
	}
	return lengths
}

func TestTheLengthOfAPauseDuringAWait(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct {
		gap, slept time.Duration
		hasInput   bool
		want       []time.Duration
	}{
		"a pause at 10 messages a second": {100 * ms, 1100 * ms, true, []time.Duration{1050 * ms}},
		"the same pause without input":    {100 * ms, 1100 * ms, false, nil},
		"a timer that is a little late":   {400 * ms, 820 * ms, true, nil},
		"a pause at 100 a second":         {10 * ms, 305 * ms, true, []time.Duration{300 * ms}},
		"a late timer without input":      {25 * ms, 120 * ms, false, nil},
		"a long pause without input":      {10 * ms, 220 * ms, false, []time.Duration{200 * ms}},
	} {
		t.Run(name, func(t *testing.T) {
			if got := stallsOfAWait(t, c.gap, c.slept, c.hasInput); !slices.Equal(got, c.want) {
				t.Errorf("the stalls are %v, want %v", got, c.want)
			}
		})
	}
}
