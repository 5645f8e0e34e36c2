package memnet

import (
	"cmp"
	"context"
	"net/netip"
	"time"
)

// keepAliveTime is how long Go's default probes take to find that a silent peer is gone.
const keepAliveTime = 150 * time.Second

// link is one direction between two machines.
type link struct{ from, to netip.Addr }

// Cut stops the packets from one machine to another, until Heal. What is written in that direction
// waits, as it does for TCP's retransmissions, and neither machine can connect to the other.
func (n *Network) Cut(from, to string) {
	n.change(false, func() { n.cuts[link{netip.MustParseAddr(from), netip.MustParseAddr(to)}] = true })
}

// Freeze makes a machine look as if its process were stopped, until Heal. Its kernel still accepts
// connections, but it reads nothing from other machines and sends them nothing.
func (n *Network) Freeze(ip string) {
	n.change(false, func() { n.frozen[netip.MustParseAddr(ip)] = true })
}

// Block is like a Cut in both directions between one port and all other machines.
func (n *Network) Block(addr string) {
	n.change(false, func() { n.blocked[netip.MustParseAddrPort(addr)] = true })
}

// Slowness describes a machine that works, but late. The zero value delays nothing.
type Slowness struct {
	// Its traffic stops for Pause and flows for Run, again and again.
	Pause, Run time.Duration
	// BytesPerSecond limits each direction of each connection, unless it is 0.
	BytesPerSecond int

	since time.Time
}

// Slow delays the traffic between a machine and the others, until Heal.
func (n *Network) Slow(ip string, s Slowness) {
	s.since = time.Now()
	n.change(false, func() { n.slow[netip.MustParseAddr(ip)] = s })
}

// slownessOf is the same for both ends of a connection. The caller holds mu.
func (n *Network) slownessOf(c *conn) Slowness {
	first, second := c.local.Addr(), c.remote.Addr()
	if first == second {
		return Slowness{}
	}
	if second.Less(first) {
		first, second = second, first
	}
	return cmp.Or(n.slow[first], n.slow[second])
}

// slowDelay returns how long a write of some bytes takes to arrive. The caller holds mu.
func (p *pipe) slowDelay(bytes int) (delay time.Duration) {
	s := p.slow
	if s.BytesPerSecond > 0 {
		if len(p.inFlight) > 0 {
			delay = max(time.Until(p.inFlight[len(p.inFlight)-1].arrival), 0)
		}
		delay += time.Duration(bytes) * time.Second / time.Duration(s.BytesPerSecond)
	}
	if s.Pause > 0 {
		phase := (time.Since(s.since) + delay) % (s.Pause + s.Run)
		delay += max(s.Pause-phase, 0)
	}
	return delay
}

// setSlowness delivers what an earlier one has delayed. The caller holds mu.
func (p *pipe) setSlowness(s Slowness) {
	if s == p.slow {
		return
	}
	p.slow = s
	for i := range p.inFlight {
		p.inFlight[i].arrival = time.Now()
	}
}

// Heal ends all these faults. The data that has waited arrives, or with reset is lost together with
// its connection.
func (n *Network) Heal(reset bool) {
	n.change(reset, func() {
		clear(n.cuts)
		clear(n.frozen)
		clear(n.slow)
		clear(n.blocked)
	})
}

// PowerOff is like Close, but tells no peer. One notices when it writes after the machine has a new
// Host, or else after keepAliveTime.
func (h *Host) PowerOff() {
	n := h.network
	n.change(false, func() {
		n.powerless[h.ip] = true
		for _, c := range n.conns {
			if c.remote.Addr() != h.ip {
				continue
			}
			c.in.change(func() {
				c.in.silent = true
				c.in.held = nil // no one is left to send it again
			})
			time.AfterFunc(keepAliveTime, func() { c.in.change(func() { c.in.silent = false }) })
		}
	})
	h.Close()
}

// Break does to the present connections of h what a failing relay does. From now on they deliver
// nothing, not even what is on its way, although writes succeed. A read of h fails after ours, and
// one of its peer after theirs. New connections work.
func (h *Host) Break(ours, theirs time.Duration) {
	h.network.mu.Lock()
	defer h.network.mu.Unlock()
	for _, open := range h.open {
		if c, ok := open.(*conn); ok {
			c.in.breakAndReset(ours)
			c.out.breakAndReset(theirs)
		}
	}
}

func (p *pipe) breakAndReset(after time.Duration) {
	p.change(func() {
		p.receive()
		p.broken = true
		p.inFlight = nil
		p.held = nil
	})
	time.AfterFunc(after, func() { p.change(func() { p.reset = true }) })
}

// change applies f to the faults, and them to the connections.
func (n *Network) change(reset bool, f func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.cuts == nil {
		n.cuts = map[link]bool{}
		n.frozen = map[netip.Addr]bool{}
		n.slow = map[netip.Addr]Slowness{}
		n.blocked = map[netip.AddrPort]bool{}
		n.powerless = map[netip.Addr]bool{}
	}
	f()
	// Both directions are set from each end, since the other end may be closed.
	for _, c := range n.conns {
		lostIn := c.in.setFaults(n.slownessOf(c), n.holds(c.remote, c.local), reset)
		lostOut := c.out.setFaults(n.slownessOf(c), n.holds(c.local, c.remote), reset)
		if lostIn || lostOut {
			c.in.change(func() { c.in.writerClosed = true })
			c.out.change(func() { c.out.writerClosed = true })
		}
	}
	if n.changed != nil {
		close(n.changed)
		n.changed = nil
	}
}

// drops reports whether packets are lost. The caller holds mu.
func (n *Network) drops(from, to netip.Addr) bool {
	return from != to && (n.cuts[link{from, to}] || n.powerless[to])
}

// holds reports whether data does not reach its reader. The caller holds mu.
func (n *Network) holds(writer, reader netip.AddrPort) bool {
	from, to := writer.Addr(), reader.Addr()
	hasBlockedEnd := n.blocked[writer] || n.blocked[reader]
	hasFrozenEnd := n.frozen[from] || n.frozen[to]
	return n.drops(from, to) || (from != to && (hasFrozenEnd || hasBlockedEnd))
}

// awaitRoute returns when a handshake with a machine can complete.
func (h *Host) awaitRoute(ctx context.Context, addr netip.AddrPort) error {
	to := addr.Addr()
	n := h.network
	for {
		n.mu.Lock()
		isLost := n.drops(h.ip, to) || n.drops(to, h.ip) || (n.blocked[addr] && to != h.ip)
		if h.down || !isLost {
			n.mu.Unlock()
			return nil
		}
		if n.changed == nil {
			n.changed = make(chan struct{})
		}
		changed := n.changed
		n.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
