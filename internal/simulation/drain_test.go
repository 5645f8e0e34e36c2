package simulation

import (
	"time"

	"peregrine/wire"
)

// drainMax is how long a drain may take in a whole cluster, with the simulation's grace period.
const drainMax = 2 * time.Second

// drainLimit allows for a successor whose last registration went to a machine without power. It
// registers there again only after a timeout, and the former master waits up to 5 s for that.
func (c *cluster) drainLimit() time.Duration {
	if time.Since(c.repowered) < millis(c.elected.cfg.RegisterBrokerTimeoutMills) {
		return drainMax + 5*time.Second
	}
	return drainMax
}

func (n *node) isLeaving() bool { return n.runs() && n.process.instance.Readiness().Code == "leaving" }

// drainNode does what "peregrine cluster drain" does. With undo, all nodes take clients again.
func (s *simulation) drainNode(st step) {
	if st.has("undo") {
		s.undoDrains()
		return
	}
	c := s.cluster
	s.beginHandover()
	n := c.nodeNamed(st.text("node"))
	var state string
	s.sendDuring(st, func() {
		state = s.requestDrain(n, new(true))
		for end := time.Now().Add(c.drainLimit()); state != wire.DrainDone && time.Now().Before(end); {
			s.pause(50 * time.Millisecond)
			state = s.requestDrain(n, nil)
		}
	})
	if !c.planned || s.conditions().tierMayFail {
		return
	}
	if master := c.master(); state != wire.DrainDone || master == nil || master == n || !n.isLeaving() {
		s.fail("no drain", "%s is in the state %q; %v", n.name, state, c)
	}
}

// undoDrains leaves out the nodes that cannot be reached.
func (s *simulation) undoDrains() {
	for _, n := range s.cluster.nodes {
		if n.isLeaving() {
			s.requestDrain(n, new(false))
			// A handover that the node has already asked a controller for cannot be taken back.
			if n == s.cluster.master() {
				s.pause(s.cluster.drainLimit())
			}
		}
	}
}

// requestDrain returns the state of the node, or "" if it does not tell.
func (s *simulation) requestDrain(n *node, on *bool) string {
	var status wire.DrainBrokerResponseHeader
	if r := s.ask(n.addr(), wire.RequestDrainBroker, &wire.DrainBrokerRequestHeader{Drain: on}, nil); r.ok() {
		_ = wire.DecodeHeader(r.Command, &status)
	}
	return status.State
}
