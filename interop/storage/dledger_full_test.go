//go:build full

package storage

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
)

// Three of Apache's brokers run as a DLedger group, and die one by one under traffic. That leaves
// one member behind, and the leader with entries that no other has. peregrine then starts with the
// same keys.
func TestTakeoverOfADLedgerGroup(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	g := &interop.Group{T: t, NameServers: []string{interop.StartNameServer(t)}}
	var peers []string
	for i := range 3 {
		g.Controllers = append(g.Controllers, interop.Address(interop.FreeBrokerPort(t)))
		peers = append(peers, fmt.Sprintf("n%d-%s", i, g.Controllers[i]))
	}
	for i := range 3 {
		g.Replicas = append(g.Replicas, interop.NewReplica(t, true, interop.Conf{"enableDLegerCommitLog": "true", "dLegerGroup": "broker-a",
			"dLegerPeers": strings.Join(peers, ";"), "dLegerSelfId": fmt.Sprint("n", i), "namesrvAddr": g.NameServers[0]}).Start())
	}
	awaitLeader := func(among []*interop.Replica) (leader *interop.Replica) {
		interop.Await(t, "a leader", func() error {
			addr, err := interop.RoutedMaster(g.NameServers[0])
			if i := slices.IndexFunc(among, func(r *interop.Replica) bool { return r.Addr() == addr }); i >= 0 {
				leader = among[i]
			}
			return interop.Unless(leader != nil, "the master is %q: %v", addr, err)
		})
		return leader
	}
	first := awaitLeader(g.Replicas)
	for _, r := range g.Replicas {
		r.CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
	}
	traffic := interop.NewTraffic(t).FollowRoute(g.NameServers...)
	traffic.AwaitRoll()
	first.Kill()
	second := awaitLeader(g.Others(first))
	traffic.AwaitAck(second)
	traffic.AwaitRoll()
	for _, r := range g.Others(first) {
		if r != second {
			r.Kill()
		}
	}
	time.Sleep(time.Second / 2)
	second.Kill()

	// The member that is behind starts first.
	for _, r := range append([]*interop.Replica{first}, g.Others(first)...) {
		r.Apache = false
		r.Start()
	}
	master := g.AwaitInSync()
	log, _ := os.ReadFile(filepath.Join(master.Dir, "peregrine.log"))
	if master == first || !strings.Contains(string(log), "cannot be mixed") {
		t.Errorf("the master is %v, and its log says:\n%s", master, log)
	}
	traffic.AwaitAck(master)
	master.Kill()
	traffic.AwaitAck(g.Others(master)...)
	master.Start()
	g.AwaitInSync()
	traffic.AwaitConsumers()
	traffic.Stop()

	// Every replica must serve every acknowledged message.
	for _, r := range g.Replicas {
		interop.Await(t, "the election", func() error { return interop.Unless(r == g.AwaitInSync(), "%v", g.Elect(r)) })
		checkServedBy(traffic, r)
	}
	for _, r := range g.Replicas {
		r.Stop()
		r.VerifyStore()
	}
	t.Logf("%d messages were acknowledged", len(traffic.Acked))
}

// checkServedBy is CheckAgainst for a log that ReadLog cannot parse.
func checkServedBy(tr *interop.Traffic, r *interop.Replica) {
	var log []interop.Placement
	interop.Await(tr.T, "the messages", func() error {
		c, err := r.Dial()
		if err != nil {
			return err
		}
		defer c.Close()
		log = nil
		for q := int32(0); q < interop.TrafficQueues && err == nil; q++ {
			_, err = c.ReadQueue(interop.TrafficTopic, q, 0, func(v *message.View) error {
				log = append(log, interop.PlacementOf(v))
				return nil
			})
		}
		return err
	})
	stored := map[interop.Placement]bool{}
	for _, p := range log {
		stored[p] = true
	}
	for _, a := range tr.Acked {
		if !stored[a.Placement] {
			tr.T.Fatalf("%v lacks %+v", r, a.Placement)
		}
	}
}
