//go:build integration

package interop

import (
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// Relay is a TCP forwarder, like a container's port mapping or a load balancer.
type Relay struct {
	listener net.Listener

	mu    sync.Mutex
	conns map[*relayed]bool // those that have not been cut
}

// relayed is one connection through a relay.
type relayed struct {
	client, broker                net.Conn
	dropsRequests, dropsResponses atomic.Bool
	hidesEnd                      atomic.Bool // the broker is not told that the client's side has closed
}

// StartRelay returns the address of a relay to target.
func StartRelay(t *testing.T, target string) string {
	r := NewRelay(t)
	go r.Serve(target)
	return r.Addr()
}

// NewRelay returns a relay that listens on a free port until the test ends. Call Serve to forward
// its connections.
func NewRelay(t *testing.T) *Relay {
	listener, err := net.Listen("tcp", Loopback+":0")
	Must(t, err)
	t.Cleanup(func() { listener.Close() })
	return &Relay{listener: listener, conns: map[*relayed]bool{}}
}

// Addr returns the HOST:PORT on which the relay listens.
func (r *Relay) Addr() string { return r.listener.Addr().String() }

// Serve forwards each connection to target. It returns when the test ends.
func (r *Relay) Serve(target string) {
	for client, err := r.listener.Accept(); err == nil; client, err = r.listener.Accept() {
		go r.connect(client, target)
	}
}

func (r *Relay) connect(client net.Conn, target string) {
	defer client.Close()
	broker, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer broker.Close()
	c := &relayed{client: client, broker: broker}
	r.mu.Lock()
	r.conns[c] = true
	r.mu.Unlock()
	go func() {
		copyUnless(broker, client, &c.dropsRequests)
		if !c.hidesEnd.Load() {
			broker.Close()
		}
	}()
	copyUnless(client, broker, &c.dropsResponses)
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.conns, c)
}

// copyUnless copies until either side fails, and discards what it reads while drops is set.
func copyUnless(to, from net.Conn, drops *atomic.Bool) {
	for buf := make([]byte, 32<<10); ; {
		n, err := from.Read(buf)
		if err == nil && !drops.Load() {
			_, err = to.Write(buf[:n])
		}
		if err != nil {
			return
		}
	}
}

// Cut ends a random connection in a random way, and reports whether there was one. Either direction
// may first lose what is written for a moment, and the broker may never learn of the end.
func (r *Relay) Cut(random *rand.Rand) bool {
	r.mu.Lock()
	conns := slices.Collect(maps.Keys(r.conns))
	if len(conns) == 0 {
		r.mu.Unlock()
		return false
	}
	c := conns[random.IntN(len(conns))]
	delete(r.conns, c)
	r.mu.Unlock()

	isSilent := random.IntN(4) == 0
	c.hidesEnd.Store(isSilent)
	c.dropsResponses.Store(isSilent || random.IntN(2) == 0)
	c.dropsRequests.Store(random.IntN(4) == 0)
	time.Sleep(time.Duration(random.IntN(300)) * time.Millisecond)
	c.client.Close()
	return true
}
