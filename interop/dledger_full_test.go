//go:build full

package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
)

// Three of Apache's brokers run as a DLedger group, and die one by one under traffic. That leaves
// one member behind, and the leader with entries that no other has. peregrine then starts with the
// same keys.
func TestTakeoverOfADLedgerGroup(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	g := &group{t: t, nameServers: []string{startNameServer(t)}}
	var peers []string
	for i := range 3 {
		g.controllers = append(g.controllers, address(freePort(t)))
		peers = append(peers, fmt.Sprintf("n%d-%s", i, g.controllers[i]))
	}
	for i := range 3 {
		g.replicas = append(g.replicas, newReplica(t, true, conf{"enableDLegerCommitLog": "true", "dLegerGroup": "broker-a",
			"dLegerPeers": strings.Join(peers, ";"), "dLegerSelfId": fmt.Sprint("n", i), "namesrvAddr": g.nameServers[0]}).start())
	}
	awaitLeader := func(among []*replica) (leader *replica) {
		await(t, "a leader", func() error {
			addr, err := routedMaster(g.nameServers[0])
			if i := slices.IndexFunc(among, func(r *replica) bool { return r.addr() == addr }); i >= 0 {
				leader = among[i]
			}
			return unless(leader != nil, "the master is %q: %v", addr, err)
		})
		return leader
	}
	first := awaitLeader(g.replicas)
	for _, r := range g.replicas {
		r.createTopic(trafficTopic, trafficQueues)
	}
	traffic := newTraffic(t).followRoute(g.nameServers...)
	traffic.awaitRoll()
	first.kill()
	second := awaitLeader(g.others(first))
	traffic.awaitAck(second)
	traffic.awaitRoll()
	for _, r := range g.others(first) {
		if r != second {
			r.kill()
		}
	}
	time.Sleep(time.Second / 2)
	second.kill()

	// The member that is behind starts first.
	for _, r := range append([]*replica{first}, g.others(first)...) {
		r.apache = false
		r.start()
	}
	master := g.awaitInSync()
	log, _ := os.ReadFile(filepath.Join(master.dir, "peregrine.log"))
	if master == first || !strings.Contains(string(log), "cannot be mixed") {
		t.Errorf("the master is %v, and its log says:\n%s", master, log)
	}
	traffic.awaitAck(master)
	master.kill()
	traffic.awaitAck(g.others(master)...)
	master.start()
	g.awaitInSync()
	traffic.awaitConsumers()
	traffic.stop()

	// Every replica must serve every acknowledged message.
	for _, r := range g.replicas {
		await(t, "the election", func() error { return unless(r == g.awaitInSync(), "%v", g.elect(r)) })
		traffic.checkServedBy(r)
	}
	for _, r := range g.replicas {
		r.stop()
		r.verifyStore()
	}
	t.Logf("%d messages were acknowledged", len(traffic.acked))
}

// checkServedBy is checkAgainst for a log that readLog cannot parse.
func (tr *traffic) checkServedBy(r *replica) {
	var log []placement
	await(tr.t, "the messages", func() error {
		c, err := r.dial()
		if err != nil {
			return err
		}
		defer c.Close()
		log = nil
		for q := int32(0); q < trafficQueues && err == nil; q++ {
			_, err = c.ReadQueue(trafficTopic, q, 0, func(v *message.View) error {
				log = append(log, placementOf(v))
				return nil
			})
		}
		return err
	})
	stored := map[placement]bool{}
	for _, p := range log {
		stored[p] = true
	}
	for _, a := range tr.acked {
		if !stored[a.placement] {
			tr.t.Fatalf("%v lacks %+v", r, a.placement)
		}
	}
}
