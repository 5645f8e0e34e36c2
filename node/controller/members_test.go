package controller

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

const (
	addMember    = wire.RequestAddController
	removeMember = wire.RequestRemoveController
)

// listing returns the setting that lists the first n controllers, and creates their ports.
func (k *cluster) listing(n int) string {
	for len(k.ports) < n {
		k.ports = append(k.ports, newPort(k.t))
		k.nodes = append(k.nodes, nil)
	}
	setting := "controllerDLegerPeers="
	for i := range n {
		setting += fmt.Sprintf("n%d-%s;", i, k.ports[i].Addr())
	}
	return setting
}

// change repeats a request about controller i until its outcome contains want. That is a
// rejection, what is pending, or "complete".
func (k *cluster) change(code wire.RequestCode, i int, want string) {
	k.t.Helper()
	request := wire.ControllerMemberRequestHeader{ID: fmt.Sprint("n", i), Addr: k.ports[i].Addr().String()}
	testutil.Eventually(k.t, want, func() bool {
		response := k.call(k.leader(), code, request, "")
		var h wire.ControllerMemberResponseHeader
		testutil.Must(k.t, wire.DecodeHeader(response, &h))
		outcome := string(response.Remark) + h.Pending
		if outcome == "" && want != "complete" {
			k.t.Fatalf("the change of %s is complete, want %q", request.ID, want)
		}
		return outcome == "" || strings.Contains(outcome, want)
	})
}

func (k *cluster) add(i int) {
	k.t.Helper()
	k.start(i, k.listing(i+1))
	k.change(addMember, i, "complete")
}

func (k *cluster) awaitErr(i int, problem string) {
	k.t.Helper()
	testutil.Eventually(k.t, problem, func() bool { return strings.Contains(fmt.Sprint(k.nodes[i].Err()), problem) })
}

func (k *cluster) expectVoters(want ...string) {
	k.t.Helper()
	if all := k.nodes[k.leader()].members(); !slices.Equal(all.voters(), want) || len(all) != len(want) {
		k.t.Fatalf("the members are %+v, want %v", all, want)
	}
}

func TestAllControllersAreReplacedUnderTheirBrokers(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	const polls = "syncBrokerMetadataPeriod=200"
	first, second := k.startBroker(10, polls), k.startBroker(10, polls)
	first.alter(1, 2)
	k.add(3)
	k.add(4)
	k.change(addMember, 4, "complete")
	k.expectVoters("n0", "n1", "n2", "n3", "n4")
	for _, g := range []*group{{}, k.nodes[k.leader()].state.get("a")} {
		if n := k.nodes[4].expectedReplicas(g); n != 3 {
			t.Errorf("%+v expects %d replicas", g, n)
		}
	}
	for i := range 3 { // one of them leads
		k.change(removeMember, i, "complete")
		k.change(removeMember, i, "complete")
		k.stop(i)
	}
	k.expectVoters("n3", "n4")
	if g := k.nodes[k.leader()].state.get("a"); g.MasterEpoch != 1 {
		t.Errorf("the master was replaced: %+v", g)
	}
	first.Stop()
	second.awaitMaster(2)
}

func TestNoVoteBeforeTheHeartbeatsArrive(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 3)
	b := k.startBroker(0)
	b.Stop()
	beat := func(i int) { // as a broker that does not follow the members
		h := wire.BrokerHeartbeatRequestHeader{ClusterName: "DefaultCluster", BrokerName: "a", BrokerID: new(int64(1)),
			HeartbeatTimeoutMillis: new(time.Hour.Milliseconds())}
		k.nodes[i].heartbeat(new(conn), h)
	}
	for i := range 3 {
		beat(i)
	}
	k.start(3, k.listing(4))
	k.change(addMember, 3, "heartbeats from 0 of 1")
	testutil.Eventually(t, "the state", func() bool { return k.nodes[3].state.get("a") != nil })

	// The next leader continues, also with a new controller that has lost its directory.
	leader := k.leader()
	k.stop(leader)
	k.wipe(3)
	k.start(leader)
	beat(leader)
	k.start(3, k.listing(4))
	k.change(addMember, 3, "heartbeats from 0 of 1")
	beat(3)
	k.change(addMember, 3, "complete")
}

func TestOutdatedFilesStillFindTheMembers(t *testing.T) {
	t.Parallel()
	testutil.InVirtualTime(t, func(t *testing.T) {
		k := startCluster(t, 3)
		k.commit(applyID("a", 1, "h:1"))
		k.add(3)
		k.add(4)
		k.stop(0)
		k.change(removeMember, 0, "complete")
		for _, c := range k.nodes[1:] {
			r := c.raft.Load()
			conf := r.ReloadableConfig()
			conf.TrailingLogs = 0
			testutil.Must(t, r.ReloadConfig(conf))
			testutil.Eventually(t, "a snapshot", func() bool { return k.leader() >= 0 && r.Snapshot().Error() == nil })
		}

		// Controller 1 needs a member that its file lacks, and not the one that has been removed.
		k.stop(4)
		k.wipe(1)
		k.start(1)
		k.awaitErr(1, "needs all its peers to respond before it joins them; n4")
		k.wipe(4)
		k.start(4, k.listing(5))
		for _, c := range k.nodes[1:] {
			testutil.Eventually(t, "the state", func() bool { return c.state.get("a") != nil })
		}

		// An added member moves, and is needed for the majority.
		for i := range k.nodes {
			k.stop(i)
		}
		k.ports[3] = newPort(t)
		for i := 1; i <= 3; i++ {
			k.start(i, k.listing(4))
		}
		k.expectVoters("n1", "n2", "n3", "n4")
		k.wipe(0)
		k.start(0)
		k.awaitErr(0, "not a member")
	})
}

func TestRemovalLeavesALivingMajority(t *testing.T) {
	t.Parallel()
	testutil.InVirtualTime(t, func(t *testing.T) {
		k := startCluster(t, 3)
		for i := range 3 {
			k.awaitErr(i, "<nil>")
		}
		k.stop(2)
		k.change(removeMember, 0, "no majority")
		k.change(removeMember, 1, "no majority")
		k.start(3, k.listing(4))
		k.change(addMember, 3, "needs all members")
		k.expectVoters("n0", "n1", "n2")
		k.change(removeMember, 2, "complete")
		k.change(removeMember, 1, "complete")
		k.change(removeMember, 0, "last controller")

		// Controller 2 must miss its removal. Raft makes one last attempt to tell it, after a
		// backoff of up to 10 s. If controller 2 answered that attempt with the term of the
		// campaign that is forced below, the leader would step down, as Raft requires.
		time.Sleep(15 * time.Second)
		term := k.nodes[k.leader()].Status().Term
		k.start(2)
		k.nodes[1].campaign()
		k.nodes[2].campaign()
		time.Sleep(raftTimeout)
		if k.leader() != 0 || k.nodes[0].Status().Term != term {
			t.Error("a removed controller has disturbed the group")
		}
		k.change(addMember, 2, "already has a log")
		k.wipe(2)
		k.add(2)
		k.expectVoters("n0", "n2")
	})
}

func TestUnfitControllersAreNotAdded(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 2)
	all := k.listing(3)
	k.change(addMember, 2, "must be running")
	k.start(2, all, "controllerDLegerGroup=other")
	k.change(addMember, 2, "configurations differ")
	k.stop(2)

	// It has begun a group of the same name.
	k.start(2, fmt.Sprint("controllerDLegerPeers=n2-", k.ports[2].Addr()))
	k.awaitErr(2, "<nil>")
	k.stop(2)
	k.start(2, all)
	k.change(addMember, 2, "began with the peers [n2]")
	k.wipe(2)
	k.start(2, all)
	k.awaitErr(2, "not a member")

	k.stop(1)
	_, err := Start(k.options(1, fmt.Sprint("controllerDLegerPeers=n1-", k.ports[1].Addr())))
	if !strings.Contains(fmt.Sprint(err), "lacks n0") {
		t.Fatalf("a member was dropped from the file: %v", err)
	}
	k.start(1, "controllerDLegerPeers="+k.peers+"n2-h:1")
	k.change(addMember, 2, "has n2 at h:1")
	k.expectVoters("n0", "n1")
}

func TestAListOfHostsMustAgreeWithTheStoredMembers(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 2)
	all := k.listing(3)
	k.stop(1)
	for id, want := range map[int]string{1: "belongs to the controllers [n0 n1], but peregrine.hosts=a,b,c", 2: "its stored state is in"} {
		o := k.options(id, all)
		o.Config.Hosts = "a,b,c"
		if _, err := Start(o); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("the start of n%d returned %v, want an error with %q", id, err, want)
		}
	}
	if exists(k.dir + "/raft-n2") {
		t.Error("a start that was refused has created a directory")
	}
}

func TestControllersFromAListOfHostsCannotBeChanged(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1)
	k.stop(0)
	o := k.options(0)
	o.Config.Hosts = "a,b,c"
	var err error
	k.nodes[0], err = Start(o)
	testutil.Must(t, err)
	k.listing(2)
	k.change(addMember, 1, "peregrine.hosts decides")
}

func TestFormerLoneControllerNeverLeadsAlone(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 1)
	all := k.listing(3)
	k.change(addMember, 1, "list n1")
	k.stop(0)
	k.start(0, all)
	k.add(1)
	k.add(2)
	if n := k.nodes[0].expectedReplicas(&group{MasterEpoch: 1}); n != 1 {
		t.Errorf("a lone master expects %d replicas", n)
	}

	// It has lost its directory, and has copied only the first entry again.
	wiped := k.nodes[0]
	floor := positionOf(wiped.raft.Load())
	for i := range 3 {
		k.stop(i)
	}
	testutil.Must(t, wiped.create(floor, newOrigin([]string{"n0"})))
	k.start(0, all)
	testutil.Eventually(t, "the rejection of its own vote", func() bool { return k.log.Count("not copied the whole Raft log") > 0 })
	if k.nodes[0].Status().Leader {
		t.Error("it leads")
	}
}

func TestLogWithoutAnOriginCanChangeItsMembers(t *testing.T) {
	t.Parallel()
	k := startCluster(t, 2)
	for i, c := range slices.Clone(k.nodes) {
		k.stop(i)
		log, err := openLog(c.logPath())
		testutil.Must(t, err)
		testutil.Must(t, errors.Join(log.Set([]byte(originKey), nil), log.Close()))
		k.start(i)
	}
	k.add(2)
	// Two of the three controllers can commit the promotion. Raft refuses its vote to a controller
	// that it takes for a nonvoter, so n0 and n2 can elect a leader only once both know of it.
	testutil.Eventually(t, "three voters at n0 and n2", func() bool {
		return len(k.nodes[0].members().voters()) == 3 && len(k.nodes[2].members().voters()) == 3
	})
	k.stop(0)
	k.stop(1)
	k.start(0)
	k.expectVoters("n0", "n1", "n2")
}

func FuzzMembers(f *testing.F) {
	configuration := newOrigin([]string{"n0", "n1"}).firstEntry()
	for _, id := range []raft.ServerID{"n2", "n0", "n;"} {
		added := raft.Server{Suffrage: raft.Nonvoter, ID: id, Address: "h:1"}
		f.Add(raft.EncodeConfiguration(raft.Configuration{Servers: append(configuration.Servers, added)}))
	}
	f.Fuzz(func(t *testing.T, encoded []byte) {
		if validateMembers(encoded) != nil {
			return
		}
		log := raft.NewInmemStore()
		conf := raft.DefaultConfig()
		conf.LocalID = "n0"
		testutil.Must(t, raft.BootstrapCluster(conf, log, log, raft.NewDiscardSnapshotStore(), nil, raft.DecodeConfiguration(encoded)))
	})
}
