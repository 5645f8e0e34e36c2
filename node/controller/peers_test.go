package controller

import (
	"errors"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/internal/testutil"
)

// settledRoles waits until a group of three is idle. It returns the leader, and the followers in
// the order of their turns to campaign.
func (k *cluster) settledRoles() (leader int, first, second *Controller) {
	testutil.Eventually(k.t, "all to join", func() bool {
		return errors.Join(k.nodes[0].Err(), k.nodes[1].Err(), k.nodes[2].Err()) == nil
	})
	leader = k.leader()
	time.Sleep(raftTimeout) // a follower that lacks the last entry could not win an election
	next := (leader + 1) % 3
	last := (leader + 2) % 3
	return leader, k.nodes[min(next, last)], k.nodes[max(next, last)]
}

// stall keeps Raft from handling requests other than heartbeats, as a slow write of its log does.
// Raft waits until its response to an empty request is taken.
func (c *Controller) stall(d time.Duration) {
	response := make(chan raft.RPCResponse)
	c.transport.requests <- raft.RPC{RespChan: response}
	time.AfterFunc(d, func() { <-response })
}

func TestLaggingFollowerDoesNotDeposeTheSuccessor(t *testing.T) {
	t.Parallel()
	suspicions := map[string]func(k *cluster, former int, lagging *Controller){
		"the former leader stops": func(k *cluster, former int, _ *Controller) { k.stop(former) },
		"its broker suspects":     func(_ *cluster, _ int, lagging *Controller) { lagging.SuspectLeader() },
	}
	for name, raiseSuspicion := range suspicions {
		t.Run(name, func(t *testing.T) {
			testutil.InVirtualTime(t, func(t *testing.T) {
				k := startCluster(t, 3)
				former, lagging, successor := k.settledRoles()
				lagging.stall(campaignGap)
				// The lead goes to the follower with the longer log.
				testutil.Must(t, k.nodes[former].raft.Load().Barrier(0).Error())
				// A heartbeat opens a second connection, whose end the stalled follower can notice.
				time.Sleep(campaignGap / 2)
				k.nodes[former].Resign(t.Context())
				elected := successor.Status()
				if !elected.Leader || lagging.Status().LeaderID != k.nodes[former].self {
					t.Fatalf("the successor has %+v, and the lagging follower %+v", elected, lagging.Status())
				}

				raiseSuspicion(k, former, lagging)
				time.Sleep(4 * raftTimeout)
				if now := successor.Status(); now != elected {
					t.Errorf("the successor had %+v, and now has %+v", elected, now)
				}
			})
		})
	}
}

func TestStoppedLeaderIsReplacedWithoutATimeout(t *testing.T) {
	t.Parallel()
	testutil.InVirtualTime(t, func(t *testing.T) {
		k := startCluster(t, 3)
		leader, first, _ := k.settledRoles()
		k.stop(leader)
		time.Sleep(campaignGap / 2)
		if s := first.Status(); !s.Leader {
			t.Errorf("the follower with the first turn has %+v", s)
		}
	})
}
