package memnet

import (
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

// Heal ends all cuts and freezes. The data that has waited arrives, or with reset is lost together
// with its connection.
func (n *Network) Heal(reset bool) {
	n.change(reset, func() {
		clear(n.cuts)
		clear(n.frozen)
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
		n.powerless = map[netip.Addr]bool{}
	}
	f()
	// Both directions are set from each end, since the other end may be closed.
	for _, c := range n.conns {
		lostIn := c.in.setCut(n.holds(c.remote.Addr(), c.local.Addr()), reset)
		lostOut := c.out.setCut(n.holds(c.local.Addr(), c.remote.Addr()), reset)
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
func (n *Network) holds(from, to netip.Addr) bool {
	hasFrozenEnd := n.frozen[from] || n.frozen[to]
	return n.drops(from, to) || (from != to && hasFrozenEnd)
}

// awaitRoute returns when a handshake with a machine can complete.
func (h *Host) awaitRoute(ctx context.Context, to netip.Addr) error {
	n := h.network
	for {
		n.mu.Lock()
		if h.down || (!n.drops(h.ip, to) && !n.drops(to, h.ip)) {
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
