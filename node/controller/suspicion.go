package controller

import (
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/internal/loop"
)

// SuspectLeader is called when the master in this process needs to change its SyncStateSet and
// finds no leading controller. It starts an election among the controllers unless a leader responds
// within leaderProbeMax, and blocks for that time.
func (c *Controller) SuspectLeader() {
	leader := c.Status().LeaderID
	if leader == "" || leader == c.self || !c.suspecting.CompareAndSwap(false, true) {
		return
	}
	defer c.suspecting.Store(false)
	// suspect delays the campaign by this controller's rank, because all survivors notice a closed
	// connection at once. Here the other controllers have noticed nothing, so there is no rival to
	// wait for.
	if !c.anyPeerLeads(leader, leaderProbeMax) && c.Status().LeaderID == leader {
		c.campaign()
	}
}

// suspect is called when a connection from the peer id has ended. If that peer was the leader and
// is gone, suspect starts an election, where Raft by itself would wait for its timeout. The
// survivors campaign campaignGap apart, in the order of their ids, so as not to split the vote.
func (c *Controller) suspect(id string) {
	// A leader has several connections to us, which all end at once.
	if c.Status().LeaderID != id || !c.suspecting.CompareAndSwap(false, true) {
		return
	}
	defer c.suspecting.Store(false)
	if c.anyPeerLeads(id, campaignGap) {
		return // only the connection has ended, or the peer has passed on the lead
	}
	rank := slices.Index(c.members().voters(), c.self)
	if id < c.self {
		rank-- // the leader that is gone does not campaign
	}
	if loop.Sleep(c.tasks.Context(), time.Duration(rank)*campaignGap) {
		// A survivor with a lower rank may have won by now.
		if leader := c.Status().LeaderID; leader == id || leader == "" {
			c.campaign()
		}
	}
}

// anyPeerLeads reports whether the suspected leader or any other voter says within the timeout that
// it leads. The other voters are asked because the leader may have resigned. Its successor needs
// only a majority, so a controller with a slow disk can learn of the successor late, and would
// depose the successor by campaigning.
func (c *Controller) anyPeerLeads(suspected string, timeout time.Duration) bool {
	ids := slices.DeleteFunc(c.members().voters(), func(id string) bool { return id == c.self })
	if !slices.Contains(ids, suspected) {
		ids = append(ids, suspected) // a leader that is being removed leads until that is committed
	}
	// The probes run together, so that frozen peers cost one timeout in all. They are plain
	// goroutines and not part of c.tasks, because a broker may call SuspectLeader while Stop waits
	// for c.tasks. Stop still ends the probes, by closing their connections.
	leads := make(chan bool, len(ids))
	for _, id := range ids {
		go func() {
			_, w, _ := c.greet(id, true, timeout)
			leads <- w.Leader
		}()
	}
	for range ids {
		if <-leads {
			return true
		}
	}
	return false
}

// campaign makes Raft start an election as if the leader had handed over to this controller. The
// others then vote even if they still believe in that leader.
func (c *Controller) campaign() {
	if c.IsNonvoter() {
		// A nonvoter cannot win, but its new term would depose the leader.
		return
	}
	select {
	case c.transport.requests <- raft.RPC{RespChan: make(chan raft.RPCResponse, 1),
		Command: &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}}:
	case <-c.tasks.Context().Done():
	}
}
