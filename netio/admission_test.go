package netio

import (
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/testutil"
)

const mib = 1 << 20

// budgetOf64MiB is a server without an engine. Its connections hold output with HoldOutput.
type budgetOf64MiB struct {
	*Server
	woken []*Conn
}

// withBudget runs a test in virtual time, so that a busy machine makes no response late.
func withBudget(t *testing.T, run func(t *testing.T, b *budgetOf64MiB)) {
	synctest.Test(t, func(t *testing.T) {
		b := new(budgetOf64MiB)
		h := &scripted{mail: func(l *Loop, m Mail) { b.woken = append(b.woken, l.Conn(m.Ref)) }}
		var err error
		b.Server, err = New(Options{Addrs: []string{"127.0.0.1:0"}, EventLoops: 2, Handler: h, Limits: Limits{OutboundBytes: 64 * mib}})
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Millisecond)
		run(t, b)
	})
}

func (b *budgetOf64MiB) open(loop int, pace int32) *Conn {
	c := &Conn{loop: b.loops[loop], gc: new(bareConn)}
	c.loop.register(c)
	c.pace.Store(pace)
	return c
}

// fill makes slow clients hold a part of the budget.
func (b *budgetOf64MiB) fill(bytes int64) { b.outbound.SetUsed(bytes) }

// poll returns the connections of the first loop that get MailDrained.
func (b *budgetOf64MiB) poll() []*Conn {
	b.woken = nil
	b.loops[0].flush()
	b.loops[0].checkWatched()
	return b.woken
}

func TestSlowAndNewClientsLeaveRoomForPromptClients(t *testing.T) {
	for _, row := range []struct {
		usedMiB int64
		want    string
	}{
		{32, "slow true, unknown true, prompt true"},
		{33, "slow false, unknown true, prompt true"},
		{41, "slow false, unknown false, prompt true"},
		{56, "slow false, unknown false, prompt false"},
	} {
		for _, size := range []int{progressBytes + 1, LargeResponseBytes, 4 * mib} {
			withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
				b.fill(row.usedMiB * mib)
				fits := func(pace int32) bool {
					defer b.loops[0].flush()
					return b.open(0, pace).Fits(size)
				}
				got := fmt.Sprintf("slow %v, unknown %v, prompt %v", fits(paceSlow), fits(paceUnknown), fits(pacePrompt))
				testutil.Equal(t, fmt.Sprintf("room for %d bytes beside %d MiB", size, row.usedMiB), got, row.want)
			})
		}
	}
}

func TestPaceIsRevisedInBothDirections(t *testing.T) {
	withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
		b.fill(40 * mib)
		c := b.open(0, paceUnknown)
		for i, step := range []struct {
			takes time.Duration
			want  int32
		}{
			{promptTime, pacePrompt},
			{2 * promptTime, paceUnknown},
			{2 * promptTime, paceSlow},
			{2 * promptTime, paceSlow},
			{promptTime, pacePrompt},
		} {
			c.NoteResponse(mib)
			c.HoldOutput(mib)
			time.Sleep(step.takes)
			b.poll()
			c.HoldOutput(0)
			b.poll()
			testutil.Equal(t, fmt.Sprint("the pace after response ", i), c.pace.Load(), step.want)
		}
	})
}

// A node that forwards asks for room right after it has added a response to Out.
func TestResponseThatIsNotWrittenYetHasNotLeft(t *testing.T) {
	withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
		b.fill(41 * mib)
		c := b.open(0, paceSlow)
		c.Out = make([]byte, mib)
		c.NoteResponse(mib)
		testutil.Equal(t, "room for the next response", c.Fits(mib), false)
		testutil.Equal(t, "the pace", c.pace.Load(), paceSlow)
	})
}

func TestResponseThatStaysInTheSocketIsLate(t *testing.T) {
	if !hasEpoll {
		return // the socket cannot be asked
	}
	paces := make(chan int32, 1)
	s := startServer(t, &scripted{frame: func(c *Conn, _ []byte) {
		if c.respondedAt == 0 {
			writeParts(c, [][]byte{make([]byte, 400<<10)})
			return
		}
		c.respondedAt -= int64(2 * promptTime)
		c.Fits(mib)
		paces <- c.pace.Load()
	}}, func(o *Options) { o.Limits.OutboundBytes = 24 * mib })
	s.preparing.SetUsed(13 * mib)
	c := dial(t, s.addr)
	_ = c.SetReadBuffer(16 << 10)
	c.send(requestOfSize(1))
	c.send(requestOfSize(1))
	testutil.Equal(t, "the pace of a client that has not read", <-paces, paceSlow)
}

func TestPromptClientGetsOneResponseAtATime(t *testing.T) {
	withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
		b.fill(33 * mib)
		c := b.open(0, pacePrompt)
		c.HoldOutput(mib)
		testutil.Equal(t, "room while it holds a response", c.Fits(mib), false)
		c.HoldOutput(0)
		testutil.Equal(t, "connections woken after that has left", len(b.poll()), 1)
	})
}

func TestLoopsDoNotAdmitResponsesIntoTheSameRoom(t *testing.T) {
	withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
		b.fill(50 * mib)
		testutil.Equal(t, "room on the first loop", b.open(0, pacePrompt).Fits(4*mib), true)
		testutil.Equal(t, "room on the second loop, before the first has written", b.open(1, pacePrompt).Fits(4*mib), false)
	})
}

func TestPromptClientsDoNotKeepSlowClientsWaiting(t *testing.T) {
	withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
		for range 10 {
			b.open(0, pacePrompt).HoldOutput(4 * mib)
		}
		b.poll()
		testutil.Equal(t, "room for a slow client", b.open(1, paceSlow).Fits(4*mib), true)
	})
}

func TestIdleClientsStopCountingAsPromptWhenTheirRoomIsFull(t *testing.T) {
	withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
		b.fill(56 * mib)
		idle, active := b.open(0, pacePrompt), b.open(0, pacePrompt)
		idle.NoteResponse(mib)
		time.Sleep(2 * promptIdleMax)
		active.NoteResponse(mib)
		idle.Fits(mib)
		active.Fits(mib)
		b.poll()
		testutil.Equal(t, "the pace of the idle client", idle.pace.Load(), paceUnknown)
		testutil.Equal(t, "the pace of the active client", active.pace.Load(), pacePrompt)
	})
}

func TestNewestClientComesFirstAndSlowClientsTakeTurns(t *testing.T) {
	withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
		b.fill(60 * mib)
		names := map[*Conn]string{}
		wait := func(name string, size int, hadResponse bool) {
			c := b.open(0, paceSlow)
			if hadResponse {
				c.respondedAt = sinceStart()
			}
			names[c] = name
			c.Fits(size)
			time.Sleep(time.Second)
		}
		wait("new", 4*mib, false)
		wait("oldest", 4*mib, true)
		wait("old", 4*mib, true)
		wait("small", mib/8, true)
		wait("newest", 4*mib, false)
		b.fill(32 * mib) // room for one response
		for _, want := range []string{"newest", "new", "small", "oldest", "old"} {
			var got []string
			for _, c := range b.poll() {
				got = append(got, names[c])
			}
			testutil.Equal(t, "the connections woken", fmt.Sprint(got), "["+want+"]")
		}
	})
}

func TestClientWhoseWindowOpensEveryTwoSecondsHasNotStalled(t *testing.T) {
	withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
		b.fill(40 * mib)
		c := b.open(0, paceSlow)
		c.HoldOutput(mib)
		time.Sleep(2 * time.Second)
		b.poll()
		testutil.Equal(t, "closed after two seconds", c.Closed(), false)
		time.Sleep(stallTimeout)
		b.poll()
		testutil.Equal(t, "closed after stallTimeout", c.Closed(), true)
	})
}

// A node that forwards leaves a response unread while it has no memory for that response.
func TestThrottledPeerIsNotClosedAsStalled(t *testing.T) {
	withBudget(t, func(t *testing.T, b *budgetOf64MiB) {
		b.fill(40 * mib)
		c := b.open(0, paceSlow)
		c.HoldOutput(mib)
		c.Throttle(true)
		time.Sleep(2 * stallTimeout)
		b.poll()
		testutil.Equal(t, "closed", c.Closed(), false)
	})
}

// The client reads only from the socket's send queue, and only before the budget is congested.
func TestProgressBeforeACongestionCounts(t *testing.T) {
	if !hasEpoll {
		return // the socket cannot be asked
	}
	const responseBytes = 400 << 10
	closed := make(chan bool, 1)
	s := startServer(t, &scripted{frame: func(c *Conn, _ []byte) {
		if c.respondedAt == 0 {
			writeParts(c, [][]byte{make([]byte, responseBytes)})
			c.HoldOutput(mib)
			c.outbound.Progressed.Add(-int64(2 * stallTimeout))
		} else {
			c.loop.srv.preparing.SetUsed(13 * mib)
		}
		c.loop.checkWatched()
		closed <- c.Closed()
	}}, func(o *Options) { o.Limits.OutboundBytes = 24 * mib })
	c := dial(t, s.addr)
	c.send(requestOfSize(1))
	testutil.Equal(t, "closed before the congestion", <-closed, false)
	if _, err := io.CopyN(io.Discard, c, responseBytes); err != nil {
		t.Fatal(err)
	}
	c.send(requestOfSize(1))
	testutil.Equal(t, "closed when the congestion begins", <-closed, false)
}
