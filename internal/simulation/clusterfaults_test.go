package simulation

import (
	"slices"
	"time"
)

const (
	// fenceSlack is what a master may need beyond the heartbeat timeout to find itself alone.
	fenceSlack = time.Second
	// successorWaitMax is how long a name server goes on listing a master that has stepped down, if
	// the successor does not register. See "A name server waits" in docs/reference/replication.md.
	successorWaitMax = 10 * time.Second
	// failoverMax is how long two healthy nodes may take to replace the third.
	failoverMax = 15 * time.Second
)

// damage is what has been done to a cluster since it was last whole.
type damage struct {
	cuts   map[[2]*node]time.Time // since when, by sender and receiver
	frozen []*node
	// impaired has the nodes that are slow, or whose HA port is blocked.
	impaired []*node
	// slowed has the nodes of impaired whose traffic is delayed, also that with their clients.
	slowed []*node
	// fenced has the nodes that have passed checkFenced in the present partition.
	fenced []*node

	// sole is the node that has failed entirely, at soleSince, if nothing else has happened.
	sole      *node
	soleSince time.Time
	// wiped has lost its disk, and unpowered what it had not synced. A second such loss could take
	// the last copy of a message.
	wiped, unpowered *node
	// onlyHangs means that nothing but one step hang has happened, so a blackout may follow at
	// once.
	onlyHangs bool
}

// hasFault reports whether one still lasts.
func (c *cluster) hasFault() bool {
	return len(c.cuts)+len(c.frozen)+len(c.impaired) > 0 || slices.ContainsFunc(c.nodes, func(n *node) bool {
		return !n.runs() || n.isLeaving() || n.diskUsed > 0 || n.countdown.Load() > 0 || n.hangs()
	})
}

// beginTrouble precedes each fault. With planned, that may turn out to be only a handover.
func (s *simulation) beginTrouble(planned bool) {
	s.markTroubled(planned)
	s.history.disturb(failover())
}

// failover is the fault of a master that is replaced. Pops and acks do not wait for the slaves.
func failover() fault {
	return fault{crash: true, newMasters: 1, undoesAfter: time.Now().Add(-time.Second)}
}

func (s *simulation) markTroubled(planned bool) {
	c := s.cluster
	if c.unpowered != nil {
		// It may be in the SyncStateSet with a short log, and must not be its only living member.
		s.rejoin(nil)
	}
	// The work of applications is not awaited, so that the fault falls into the middle of it.
	if c.troubled || len(s.history.topics) == 0 {
		s.settle()
	}
	s.noticeRecovery()
	c.onlyHangs = false
	c.planned = planned && !c.troubled
	c.seamless = false
	c.sole = nil
	c.troubled = true
}

// failNode precedes a fault that makes the node of a step useless, and returns that node.
func (s *simulation) failNode(st step, planned bool) *node {
	c := s.cluster
	s.beginTrouble(true)
	n := c.nodeNamed(st.text("node"))
	if c.planned {
		c.sole = n
		c.soleSince = time.Now()
	}
	c.planned = c.planned && planned
	return n
}

// endNode is the steps stop, kill and powercut in a cluster. The node stays down until start.
func (s *simulation) endNode(st step) {
	c := s.cluster
	how := ending(st.name())
	n := s.failNode(st, how == stopped)
	if !n.runs() {
		return
	}
	if how == powerCut && c.sole == nil {
		how = killed // no other replica may have what it would lose
	}
	if how == powerCut {
		c.unpowered = n
	}
	if how == stopped {
		n.process.instance.Terminate()
		for n.runs() {
			s.pause(10 * time.Millisecond)
		}
	} else {
		n.crash(n.process, how)
	}
	s.reapDead()
}

// wipe replaces the machine of a node. It has the same address, and empty disks.
func (s *simulation) wipe(st step) {
	c := s.cluster
	n := s.failNode(st, false)
	if c.wiped != nil && c.wiped != n {
		c.sole = nil
		return
	}
	c.wiped = n
	if n.runs() {
		n.crash(n.process, powerCut)
	}
	s.reapDead()
	n.diskUsed = 0
	n.replaceDisk()
}

// startNodes starts the nodes that are down, apart from one that except names.
func (s *simulation) startNodes(st step) {
	s.reapDead()
	// Nodes that have ended one after the other, until none runs, start as they do after a
	// blackout. The first of them has ended no earlier than the start of the fault.
	if began := s.history.disturbedSince(); !began.IsZero() && !slices.ContainsFunc(s.cluster.nodes, (*node).runs) {
		s.history.disturb(fault{savedBeforeBlackout: s.offsetsSavedBy(began)})
	}
	for _, n := range s.cluster.nodes {
		staysDown := st != nil && st.has("except") && n == s.cluster.nodeNamed(st.text("except"))
		if n.process == nil && !staysDown {
			s.trace.printf("(start %s)", n.name)
			s.cluster.sole = nil
			n.serve()
		}
	}
}

// cut stops the packets from one node to another, and unless oneway those back.
func (s *simulation) cut(st step) {
	c := s.cluster
	s.beginTrouble(false)
	from := c.nodeNamed(st.text("from"))
	to := c.nodeNamed(st.text("to"))
	c.cutLink(from, to)
	if !st.has("oneway") {
		c.cutLink(to, from)
	}
}

// isolate cuts a node off from the two others, but not from the client.
func (s *simulation) isolate(st step) {
	n := s.failNode(st, false)
	for _, other := range s.cluster.nodes {
		s.cluster.cutLink(n, other)
		s.cluster.cutLink(other, n)
	}
}

func (c *cluster) cutLink(from, to *node) {
	if c.cuts == nil {
		c.cuts = map[[2]*node]time.Time{}
	}
	if link := [2]*node{from, to}; from != to && c.cuts[link].IsZero() {
		c.cuts[link] = time.Now()
		from.network.Cut(from.ip, to.ip)
	}
}

// freeze stops all traffic of a node, and its disk. Its timers go on.
func (s *simulation) freeze(st step) {
	n := s.failNode(st, false)
	s.cluster.frozen = append(s.cluster.frozen, n)
	n.network.Freeze(n.ip)
	n.beginHang(step{"hang", "for=1h"})
}

// hangNode is the step hang in a cluster, for a list of nodes. Their network works, so they may
// keep their roles.
func (s *simulation) hangNode(st step) {
	c := s.cluster
	s.beginTrouble(true)
	c.onlyHangs = c.planned
	c.planned = false
	for _, name := range st.list("node") {
		c.nodeNamed(name).beginHang(st)
	}
}

// blackout cuts the power of all nodes in one instant. They stay down until start.
func (s *simulation) blackout(step) {
	c := s.cluster
	if !c.onlyHangs {
		s.rejoin(nil)
	}
	s.beginTrouble(false)
	for _, n := range c.nodes {
		if n.runs() {
			n.crash(n.process, powerCut)
		}
		n.releaseDisk()
	}
	c.unpowered = c.elected
	s.reapDead()
	f := s.faultOf(powerCut)
	f.savedBeforeBlackout = s.offsetsSavedBy(f.undoesAfter)
	s.history.disturb(f)
	for _, t := range s.topics() {
		isUnsynced := func(first firstCommit) bool { return !s.node.cfg.SyncFlushed() && !s.synced.covers(first.at) }
		t.committed = slices.DeleteFunc(t.committed, isUnsynced)
	}
	s.ended(powerCut, s.conditions())
}

// offsetsSavedBy returns the time before which a commit is in each node's file at a moment. A
// commit takes up to 2 s to reach the log, and then waits for the slave's next save.
func (s *simulation) offsetsSavedBy(moment time.Time) time.Time {
	saveInterval := time.Duration(s.node.cfg.FlushConsumerOffsetInterval) * time.Millisecond
	return moment.Add(-2*time.Second - saveInterval)
}

// heal ends all hangs and faults of the network. With reset, stalled connections are lost.
func (s *simulation) heal(st step) {
	c := s.cluster
	s.tick()
	c.cuts = nil
	c.frozen = nil
	c.impaired = nil
	c.slowed = nil
	c.fenced = nil
	c.sole = nil
	for _, n := range c.nodes {
		n.releaseDisk()
	}
	s.node.network.Heal(st.has("reset"))
	// A request or an election that was held up takes effect now, and not amid later steps.
	s.pause(10 * time.Millisecond)
}

// fillNodeDisk is the step disk in a cluster.
func (s *simulation) fillNodeDisk(st step) {
	if st.number("used") == 0 {
		s.freeDisks()
		return
	}
	n := s.failNode(st, false)
	s.tick()
	n.diskUsed = st.number("used")
	n.fillDisk(n.diskUsed)
	s.tick()
	if n.process != nil {
		n.process.metFaultyDisk = true
	}
}

func (s *simulation) freeDisks() {
	s.reapDead()
	s.tick()
	s.cluster.sole = nil
	for _, n := range s.cluster.nodes {
		n.diskUsed = 0
		n.fillDisk(0)
	}
}

// armNode is the step arm in a cluster. A power cut becomes a kill, except on a node that is
// still new: the others have all that it can lose.
func (s *simulation) armNode(st step) {
	s.beginTrouble(false)
	n := s.cluster.nodeNamed(st.text("node"))
	t := newTrap(st, killed)
	if n == s.cluster.wiped && st.text("how") == string(powerCut) {
		t.how = powerCut
		s.cluster.unpowered = n
	}
	n.armed.Store(t)
	n.countdown.Store(int64(st.number("after")))
}

func (s *simulation) endFaults() {
	if !s.cluster.hasFault() && !s.tierFails {
		return
	}
	s.trace.printf("(all faults end)")
	for _, n := range s.cluster.nodes {
		n.countdown.Store(0)
	}
	s.freeDisks()
	s.failTier(step{"tier", "fault=none"})
	s.startNodes(nil)
	s.heal(step{"heal"})
	s.undoDrains()
}

// hasFailedOver reports whether two healthy nodes have had the time to go on without the third.
func (c *cluster) hasFailedOver() bool { return c.sole != nil && time.Since(c.soleSince) > failoverMax }

// checkRoles runs after each step.
func (s *simulation) checkRoles() {
	c := s.cluster
	if c.hasFailedOver() {
		if master := c.master(); master == nil || master == c.sole {
			s.fail("no failover", "no other node is the master, %v after %s has failed; %v", time.Since(c.soleSince), c.sole.name, c)
		}
	}
	for _, n := range c.nodes {
		_, timeout := n.cfg.ControllerHeartbeat()
		if n.runs() && !slices.Contains(c.frozen, n) && !slices.Contains(c.fenced, n) && c.isolation(n) > timeout+fenceSlack {
			if isFinal := s.checkFenced(n); isFinal {
				c.fenced = append(c.fenced, n)
			}
		}
	}
}

// isolation returns for how long a node has heard no other.
func (c *cluster) isolation(n *node) time.Duration {
	var since time.Time
	for _, other := range c.nodes {
		cut := c.cuts[[2]*node{other, n}]
		if other != n && cut.IsZero() {
			return 0
		}
		if cut.After(since) {
			since = cut
		}
	}
	return time.Since(since)
}

// checkFenced fails if a node that may have been replaced still acts as the master. isFinal is
// false while the node's name server may still wait for a successor.
func (s *simulation) checkFenced(n *node) (isFinal bool) {
	alone := s.cluster.isolation(n).Round(time.Millisecond)
	if n.isReadyMaster() {
		s.fail("deposed master", "%s is a ready master, although it has been cut off for %v", n.name, alone)
	}
	b := n.broker()
	hasSteppedDown := b == nil || b.Replication().Master == nil
	mayAwaitSuccessor := hasSteppedDown && alone <= successorWaitMax+fenceSlack
	isListed := s.routeAt(n) == n
	if isListed && !mayAwaitSuccessor {
		s.fail("deposed master", "the name server of %s names it as the master, although it has been cut off for %v", n.name, alone)
	}
	if kind := s.acceptedChange(n); kind != "" {
		s.fail("deposed master", "%s accepts a change of the kind %s, although it has been cut off for %v", n.name, kind, alone)
	}
	return !isListed
}
