//go:build !portable

package netio

import (
	"encoding/binary"
	"maps"
	"net/netip"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/testutil"
)

// flooded is a server whose requests of floodBytes are slow. The tests count those, and not time.
type flooded struct {
	*testServer
	t      *testing.T
	served atomic.Int64
	// When the flood reaches probeAt, the loop itself sends probe. overtook is how many requests it
	// has served between that and the probe's last frame.
	probe    func()
	probeAt  int64
	overtook chan int64

	last     *Conn
	switches atomic.Int64 // from one connection of the flood to another
}

const (
	floodBytes   = 1000
	loginBytes   = 5 // the last is the user
	probeBytes   = 6
	pullBytes    = 7 // gets a large response
	backlogBytes = 8 // gets a small response, with NoteBacklog
)

func startFlooded(t *testing.T, accounts bool) *flooded {
	f := &flooded{t: t, overtook: make(chan int64, 1)}
	f.testServer = startServer(t, &scripted{frame: f.frame, mail: func(_ *Loop, m Mail) { m.Held.(func())() }},
		func(o *Options) { o.Accounts = accounts })
	return f
}

func (f *flooded) frame(c *Conn, frame []byte) {
	switch len(frame) {
	case floodBytes:
		next, _ := c.State.(uint32)
		if got := binary.BigEndian.Uint32(frame); got != next {
			f.t.Errorf("request %d came in place of %d", got, next)
		}
		c.State = next + 1
		if c != f.last {
			f.last = c
			f.switches.Add(1)
		}
		for began := time.Now(); time.Since(began) < 50*time.Microsecond; {
		}
		if f.served.Add(1) == f.probeAt {
			f.probe()
		}
	case pullBytes:
		c.Out = appendFrame(c.Out, make([]byte, sparseBytes))
	case backlogBytes:
		c.NoteBacklog()
		c.Out = appendFrame(c.Out, frame)
	case probeBytes:
		f.overtook <- f.served.Load() - f.probeAt
	case loginBytes:
		c.SetAccount(account.User(string(frame[loginBytes-1:])))
		fallthrough
	default:
		c.Out = appendFrame(c.Out, frame)
	}
}

func (f *flooded) login(user string) *client {
	c := dial(f.t, f.addr)
	c.send(appendFrame(nil, []byte("user"+user)))
	c.recv()
	return c
}

// flood lets the loop find the requests of all connections at once, and waits until it has served
// them.
func (f *flooded) flood(conns []*client, requests int, probe func()) {
	var input []byte
	for i := range requests {
		input = appendFrame(input, frameOf(i, floodBytes))
	}
	awaitWakers(f.t, f.testServer)
	f.Post(0, Mail{Kind: MailRerun, Held: func() {
		f.probe = probe
		f.probeAt = 100
		for _, c := range conns {
			c.send(input)
		}
	}})
	testutil.Eventually(f.t, "the end of the flood", func() bool { return f.served.Load() == int64(len(conns)*requests) })
}

func (f *flooded) connections(user string) (conns []*client) {
	for range 100 {
		conns = append(conns, f.login(user))
	}
	return conns
}

func TestWhoIsServedAheadOfAFlood(t *testing.T) {
	for name, c := range map[string]struct {
		accounts bool
		requests int // on each connection of the flood
		pings    int // that the other client has made before
		bytes    int // that it sends ahead of the probe
	}{
		"a small request":                      {requests: 40, bytes: 100},
		"a burst after many small requests":    {requests: 40, pings: 200, bytes: 40_000},
		"another user, beside sparse requests": {accounts: true, requests: 15, bytes: 100},
		"another user who is busy too":         {accounts: true, requests: 40, bytes: 40_000},
	} {
		t.Run(name, func(t *testing.T) {
			f := startFlooded(t, c.accounts)
			other := f.login("a")
			for i := range c.pings {
				other.ping(i)
			}
			f.flood(f.connections("b"), c.requests, func() {
				other.send(appendFrame(appendFrame(nil, make([]byte, c.bytes)), make([]byte, probeBytes)))
			})
			// One read from each connection is 1,500 requests.
			if n := <-f.overtook; n > 700 {
				t.Errorf("it has waited for %d requests", n)
			}
		})
	}
}

func TestConsumersOfABacklogAreBusyDespiteTheirSmallRequests(t *testing.T) {
	t.Run("large responses", func(t *testing.T) { expectBusyAfter(t, pullBytes) })
	t.Run("the handler tells", func(t *testing.T) { expectBusyAfter(t, backlogBytes) })
}

func expectBusyAfter(t *testing.T, requestBytes int) {
	f := startFlooded(t, false)
	other := f.login("a")
	consumers := f.connections("b")
	awaitWakers(t, f.testServer)
	for _, c := range consumers {
		for range 20 {
			c.send(appendFrame(nil, make([]byte, requestBytes)))
			c.recv()
		}
	}
	// The other connection has been behind too, but has caught up.
	for _, size := range []int{requestBytes, 20} {
		other.send(appendFrame(nil, make([]byte, size)))
		other.recv()
	}
	f.flood(consumers, 15, func() { other.send(appendFrame(nil, make([]byte, probeBytes))) })
	if n := <-f.overtook; n > 700 {
		t.Errorf("it has waited for %d requests", n)
	}
}

// With one turn in each round, an application that needs more than each of the others would never
// catch up after a stall.
func TestABacklogIsReadInOneRound(t *testing.T) {
	f := startFlooded(t, false)
	f.flood(f.connections("b"), 40, func() {})
	if n := f.switches.Load(); n > 350 {
		t.Errorf("100 connections were visited %d times", n)
	}
}

// The Go client resets its connection if it exits before the responses to its one-way sends.
func TestAResetDropsNoInputThatWaitsForItsTurn(t *testing.T) {
	f := startFlooded(t, false)
	conns := f.connections("b")
	f.flood(conns, 40, func() {
		for _, c := range conns {
			c.SetLinger(0)
			c.Close()
		}
	})
	testutil.Eventually(t, "the closes", func() bool { return f.Stats().Closed[ErrPeerReset.Label()] == uint64(len(conns)) })
	if got := f.Stats().Slowed; len(got) != 1 || got[0].Account != "address 127.0.0.1" || got[0].Cause != "loop" {
		t.Errorf("slowed: %v", got)
	}
}

func TestAccountsGetEqualTimeAndNoConnectionStarves(t *testing.T) {
	s := scheduler{shares: map[account.ID]*share{}}
	add := func(name string, id account.ID) {
		c := &Conn{State: name}
		c.turn.element.Value = c
		c.member.account.Store(&id)
		s.push(c, name == "sparse")
	}
	add("alone", account.User("a"))
	add("busy", account.User("b"))
	for i := range 50 {
		add("sparse", account.User("b"))
		add("strangers", account.Address(netip.AddrFrom4([4]byte{10, 0, 0, byte(i)})))
	}
	turns := map[string]int{}
	for range 900 {
		c := s.pop()
		name := c.State.(string)
		turns[name]++
		c.turn.share.charge(turnTime, name == "sparse")
		s.push(c, name == "sparse")
	}
	if want := map[string]int{"alone": 300, "strangers": 300, "sparse": 200, "busy": 100}; !maps.Equal(turns, want) {
		t.Errorf("turns %v, want %v", turns, want)
	}
}
