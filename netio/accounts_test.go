package netio

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"net"
	"testing"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
)

// startWithUsers starts an echo server on which a frame that begins with "user" authenticates.
func startWithUsers(t *testing.T, limits Limits, changes ...func(*Options)) *testServer {
	echo := func(c *Conn, frame []byte) {
		if bytes.HasPrefix(frame, []byte("user")) {
			c.SetAccount(account.User(string(frame)))
		}
		c.Out = appendFrame(c.Out, frame)
	}
	return startServer(t, &scripted{frame: echo}, func(o *Options) {
		o.Accounts = true
		o.EventLoops = 1
		o.Limits = limits
		for _, change := range changes {
			change(o)
		}
	})
}

func (s *testServer) login(t *testing.T, user string) *client {
	c := dial(t, s.addr)
	c.send(appendFrame(nil, []byte(user)))
	c.expect([]byte(user))
	return c
}

// EMQX's client connects once for each queue, and may use a connection only much later.
func TestSilentConnectionLastsForTheIdleTimeout(t *testing.T) {
	s := startWithUsers(t, Limits{IdleTimeout: 1000 * time.Hour, FrameTimeout: time.Minute})
	silent, stalled := dial(t, s.addr), dial(t, s.addr)
	stalled.send(appendFrame(nil, []byte("user"))[:5])
	// The close of the stalled connection shows that a sweep has run at a later time.
	var later time.Duration
	testutil.Eventually(t, "the close of the stalled connection", func() bool {
		later += time.Minute
		s.clock.Store(coarseNow() + coarse(later))
		s.loops[0].signal(controlSweep)
		return s.Stats().Closed[ErrFrameStalled.Label()] == 1
	})
	silent.ping(1)
}

func TestNodesConnectToAFullServerAndStay(t *testing.T) {
	policy, peers := tlstest.Node(t, tlstest.ClusterSecret)
	s := startWithUsers(t, Limits{Connections: 128}, func(o *Options) { o.TLS = policy })
	for i := range 112 { // all that users may have
		s.login(t, fmt.Sprint("user ", i))
	}
	arrive := func(connect func()) {
		before := s.Stats().Accepted
		connect()
		testutil.Eventually(t, "the connection", func() bool { return s.Stats().Accepted > before })
	}
	flood := func(n, first, addresses int) {
		for i := range n {
			arrive(func() {
				from := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(first+i%addresses))}}
				conn, err := from.Dial("tcp", s.addr)
				if err != nil {
					t.Fatal(err)
				}
				t.Cleanup(func() { conn.Close() })
			})
		}
	}
	flood(20, 2, 20)
	socket := new(heldSocket)
	arrive(func() { socket.client = dial(t, s.addr) })
	flood(4, 1, 1) // the node's address now has the most, and the node is its oldest
	config, err := peers.ClientConfig()
	if err != nil {
		t.Fatal(err)
	}
	node := &tlsClient{tls.Client(socket, config), socket}
	node.ping(1)
	flood(20, 1, 1)
	for i := range 40 {
		dial(t, s.addr).ping(i)
	}
	node.ping(2)
}

func TestAFullMailboxTakesTheResponsesOfOtherUsers(t *testing.T) {
	s := startWithUsers(t, Limits{MailboxLen: 64})
	s.login(t, "user a")
	s.login(t, "user b")
	full := &mailbox{limited: 64}
	accepted := 0
	for accepted < 1000 && s.fitsMailbox(full, ConnRef{Slot: 0, Gen: 1}, 10) {
		accepted++
	}
	if other := s.fitsMailbox(full, ConnRef{Slot: 1, Gen: 1}, 10); accepted != 16 || !other {
		t.Errorf("%d responses of the first user fit; one of the second: %t", accepted, other)
	}
}
