package controller

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"peregrine/broker/replica/replicas"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestElectionsAreListedWithTheirCauses(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1)
	first, second, third := k.startThree()
	third.Report(replicas.Condition{DiskFault: true})
	testutil.Eventually(t, "the heartbeat", func() bool { return k.view().beats[3].diskFault })
	first.Report(replicas.Condition{DiskFault: true})
	second.awaitMaster(2)
	first.Stop()
	third.Report(replicas.Condition{})
	second.alter(2, 3)
	second.Stop()
	third.awaitMaster(3)

	cluster, err := third.DescribeCluster(t.Context())
	testutil.Must(t, err)
	g := cluster.Groups["a"]
	var got []string
	for _, e := range g.Elections {
		got = append(got, fmt.Sprintf("%d: %d for %d, %v", e.Epoch, e.Master, e.Former, e.Cause))
		if e.Time == 0 || e.Unclean {
			t.Errorf("%+v", e)
		}
	}
	const want = "1: 1 for 0, the broker name had no master yet; 2: 2 for 1, the master's disk was full or hung; " +
		"3: 3 for 2, the master's heartbeats ended"
	if strings.Join(got, "; ") != want {
		t.Errorf("elections: %q", got)
	}
	for _, r := range append(g.InSyncReplicas, g.NotInSyncReplicas...) {
		if r.Alive != (r.BrokerID == 3) || r.LastHeard == 0 {
			t.Errorf("%+v", r)
		}
	}
	if len(cluster.Controllers) != 1 || !cluster.Controllers[0].IsLeader {
		t.Errorf("%+v", cluster.Controllers)
	}
}

// The leader outlives the other controllers, and learns of the master's death before it steps down.
func TestAnElectionThatAwaitsAMajorityHasItsOwnTime(t *testing.T) {
	t.Parallel()
	testutil.InVirtualTime(t, func(t *testing.T) {
		k := startCluster(t, 3)
		first, second := k.startBroker(10), k.startBroker(10)
		first.alter(1, 2)
		k.awaitHeard(2)
		leader, _, _ := k.settledRoles()
		k.stop((leader + 1) % 3)
		k.stop((leader + 2) % 3)
		first.Stop()
		time.Sleep(30 * time.Second)

		returned := time.Now().UnixMilli()
		k.start((leader + 1) % 3)
		second.awaitMaster(2)
		all := k.nodes[k.leader()].state.get("a").Elections
		if early := returned - all[len(all)-1].Time; early > 0 {
			t.Errorf("the election is dated %d ms before the controllers had a majority: %+v", early, all)
		}
	})
}

func TestCausesOfElections(t *testing.T) {
	g := &group{Master: 1, MasterEpoch: 1, Set: []int64{1, 2}}
	with := func(master heartbeat) view {
		return view{alive: []int64{1, 2}, beats: map[int64]heartbeat{1: master, 2: {cutOff: true}, 3: {cutOff: true}}}
	}
	cutOff := with(heartbeat{cutOff: true, setMin: 2})
	cutOff.alive = append(cutOff.alive, 3)
	for want, got := range map[wire.ElectionCause]wire.ElectionCause{
		wire.ElectionAfterRestart: causeOf(&group{MasterEpoch: 2}, view{}, 0),
		wire.ElectionForLeaving:   causeOf(g, with(heartbeat{leaving: wire.LeavingNot + 1}), 2),
		wire.ElectionForCutOff:    causeOf(g, cutOff, 2),
		wire.ElectionOnRequest:    causeOf(g, with(heartbeat{}), 2),
	} {
		if got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

func TestElectionsAreBoundedAndContinueAnOlderSnapshot(t *testing.T) {
	s := newState()
	const older = `{"groups":{"a":{"cluster":"c","replicas":{"1":{"addr":"h:1"},"2":{"addr":"h:2"}},"nextId":3,` +
		`"master":1,"masterEpoch":1,"set":[1],"setEpoch":1}}}`
	testutil.Must(t, s.Restore(io.NopCloser(strings.NewReader(older))))
	for epoch := int32(1); epoch <= 2*electionsMax; epoch++ {
		s.run(command{Op: opElect, Name: "a", MasterEpoch: epoch, Alive: []int64{int64(1 + epoch%2)}, Unclean: true})
	}
	all := s.get("a").Elections
	want := wire.Election{Epoch: 2*electionsMax + 1, Master: 1, Former: 2, Unclean: true}
	if len(all) != electionsMax || all[electionsMax-1] != want {
		t.Errorf("%+v", all)
	}
}
