//go:build full

package interop

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"
)

// The pairs of master and slave; true is Apache RocketMQ.
var replicaPairs = map[string][2]bool{"peregrine-peregrine": {false, false}, "apache-peregrine": {true, false},
	"peregrine-apache": {false, true}}

// mqadminExpect returns a function that repeats an mqadmin command until it prints all the texts.
func mqadminExpect(t *testing.T, nameServer string) func(line string, want ...string) {
	tools, err := StartMqadmin(need(t, "mqadmin", func() (string, error) { return bed.tools.ClientClassPath(apacheVersion) }), t.TempDir())
	must(t, err)
	t.Cleanup(tools.Close)
	return func(line string, want ...string) {
		t.Helper()
		await(t, "mqadmin "+line, func() error {
			out, stderr, err := tools.Run(append(strings.Fields(line), "-n", nameServer)...)
			for _, text := range want {
				if !strings.Contains(strings.Join(strings.Fields(out), " "), text) {
					time.Sleep(time.Second)
					return fmt.Errorf("no %q in %s%s", text, out, stderr)
				}
			}
			return err
		})
	}
}

// These two run their cases in turn, because a JVM takes a core while it starts. The first mostly
// waits: without a controller, Apache's slave copies the metadata once a minute.
func TestApacheReplicasWithoutAController(t *testing.T) {
	t.Parallel()
	t.Run("pairs", testClassicPairs)
	t.Run("migration", testMigrationWithoutAController)
}

func TestApacheReplicasInControllerMode(t *testing.T) {
	t.Parallel()
	t.Run("pairs", testPairsUnderApachesController)
	t.Run("migration", testMigrationUnderApachesController)
	t.Run("state", testStateSurvivesTheLossOfAnApacheMaster)
}

func testClassicPairs(t *testing.T) {
	for name, pair := range replicaPairs {
		t.Run(name, func(t *testing.T) {
			classicPair(t, pair[0], pair[1], func(nameServer string, master, slave *replica) {
				expect := mqadminExpect(t, nameServer)
				end := master.awaitIdleLog()
				expect("haStatus -b "+master.addr(), "#SlaveNum 1", "#InSyncSlaveNum 1", fmt.Sprint("#MasterCommitLogMaxOffset ", end))
				expect("haStatus -b "+slave.addr(), "#MasterAddr "+address(master.ports.broker+1), fmt.Sprint("#CommitLogMaxOffset ", end))
			})
		})
	}
}

// awaitIdleLog returns the end of the log. A master appends its progress for three seconds after a
// slave has connected.
func (r *replica) awaitIdleLog() (end int64) {
	await(r.t, "an idle log", func() error {
		before, beforeErr := r.logEnd()
		time.Sleep(3 * time.Second)
		after, afterErr := r.logEnd()
		end = int64(after)
		return cmp.Or(beforeErr, afterErr, unless(before == after, "it has grown to %d", after))
	})
	return end
}

// underApachesController returns a group with a running master and a slave that is yet to start.
func underApachesController(t *testing.T, apacheMaster, apacheSlave bool) (g *group, master, slave *replica) {
	peregrineOnly(t)
	c, err := StartApacheController(need(t, "controller", func() (string, error) { return bed.tools.ServerClassPath(apacheVersion) }),
		t.TempDir())
	must(t, err)
	t.Cleanup(c.Kill)
	return startPair(t, c.NameServer(), c.Addr(), apacheMaster, apacheSlave)
}

func startPair(
	t *testing.T, nameServer, controller string, apacheMaster, apacheSlave bool, more ...conf,
) (g *group, master, slave *replica) {
	// An Apache slave that registers before its new master finds it only at the next registration.
	settings := merged(conf{"namesrvAddr": nameServer, "controllerAddr": controller, "enableControllerMode": "true", "brokerId": "-1",
		"brokerRole": "SLAVE", "allAckInSyncStateSet": "true", "slaveReadEnable": "true", "registerNameServerPeriod": "10000"},
		merged(more...))
	master, slave = newReplica(t, apacheMaster, settings).start(), newReplica(t, apacheSlave, settings)
	awaitMaster(nameServer, master)
	return &group{t, []*replica{master, slave}, []string{controller}, []string{nameServer}}, master, slave
}

func testPairsUnderApachesController(t *testing.T) {
	for name, pair := range replicaPairs {
		t.Run(name, func(t *testing.T) {
			g, master, slave := underApachesController(t, pair[0], pair[1])
			master.createTopic(trafficTopic, trafficQueues)
			tr := newTraffic(t).followRoute(g.nameServers...)
			tr.awaitRoll()
			master.createMetadata("Early")
			slave.start()
			g.awaitInSync()
			slave.awaitMetadata("Early")
			expect := mqadminExpect(t, g.nameServers[0])
			expect("haStatus -b "+master.addr(), "#SlaveNum 1")
			expect("haStatus -b "+slave.addr(), "#MasterAddr "+address(master.ports.broker+1))
			tr.awaitRoll()

			g.awaitInSync()
			master.kill()
			tr.awaitAck(slave)
			tr.awaitRoll()
			master.start()
			g.awaitInSync()
			tr.awaitRoll()
			expect("getBrokerEpoch -b broker-a", "#brokerAddr "+master.addr(), "#brokerAddr "+slave.addr(),
				"epoch=1, startOffset=0", "epoch=2")
			finishPair(tr, slave, master)
		})
	}
}

// finishPair checks the history against both replicas.
func finishPair(tr *traffic, master, slave *replica) {
	tr.t.Helper()
	tr.awaitConsumers()
	tr.stop()
	awaitEqualLogs(tr.t, master, slave)
	for _, r := range []*replica{slave, master} {
		if tr.checkAgainst(r); !r.apache {
			r.stop()
			r.verifyStore()
		}
	}
}

// switchOver runs a step that changes the master, and reports for how long no send succeeded.
func switchOver(tr *traffic, to *replica, step func()) {
	tr.t.Helper()
	began := time.Now()
	step()
	tr.awaitAck(to)
	tr.mu.Lock()
	var pause time.Duration
	for i := len(tr.acked) - 1; i > 0 && tr.acked[i].ended.After(began); i-- {
		pause = max(pause, tr.acked[i].ended.Sub(tr.acked[i-1].ended))
	}
	tr.mu.Unlock()
	tr.t.Logf("sends paused for %v; the master is Apache's: %v", pause.Round(time.Millisecond), to.apache)
	tr.awaitRoll()
}

// These are the steps of "Live migration by hand" in docs/reference/takeover.md.
func testMigrationWithoutAController(t *testing.T) {
	ns := startNameServer(t)
	expect := mqadminExpect(t, ns)
	theirs := newReplica(t, true, asyncMaster, conf{"namesrvAddr": ns}).start()
	awaitMaster(ns, theirs)
	theirs.createTopic(trafficTopic, trafficQueues)
	tr := newTraffic(t).followRoute(ns)
	tr.awaitRoll()
	theirs.createMetadata("Early")

	ours := newReplica(t, false, classicSlave, conf{"namesrvAddr": ns}).start()
	expect("haStatus -b "+theirs.addr(), "#InSyncSlaveNum 1")
	ours.awaitMetadata("Early")
	for _, setting := range []string{"totalReplicas -v 2", "inSyncReplicas -v 2", "brokerRole -v SYNC_MASTER", "brokerPermission -v 4"} {
		expect("updateBrokerConfig -b "+theirs.addr()+" -k "+setting, "success")
	}
	tr.awaitAck(theirs) // a client with a stale route; the slave now has all earlier messages too
	switchOver(tr, ours, func() {
		theirs.signal(syscall.SIGTERM)
		await(t, "its port to close", func() error {
			_, err := theirs.logEnd()
			return unless(errors.Is(err, syscall.ECONNREFUSED), "%v", err)
		})
		ours.stop()
		ours.start(asyncMaster)
	})
	theirs.process.kill()
	ours.awaitMetadata("Early")

	// And back.
	ours.createMetadata("Late")
	must(t, os.RemoveAll(theirs.store()))
	theirs.start(classicSlave)
	expect("haStatus -b "+ours.addr(), "#InSyncSlaveNum 1")
	theirs.awaitMetadata("Late")
	expect("updateBrokerConfig -b "+ours.addr()+" -k brokerPermission -v 4", "success")
	switchOver(tr, theirs, func() {
		ours.stop()
		theirs.stop()
		theirs.start(asyncMaster)
	})
	theirs.awaitMetadata("Early")
	theirs.awaitMetadata("Late")
	ours.start(classicSlave)
	finishPair(tr, theirs, ours)
}

func testMigrationUnderApachesController(t *testing.T) {
	g, theirs, ours := underApachesController(t, true, false)
	expect := mqadminExpect(t, g.nameServers[0])
	theirs.createTopic(trafficTopic, trafficQueues)
	tr := newTraffic(t).followRoute(g.nameServers...)
	tr.awaitRoll()
	ours.start()
	master := theirs
	for i, next := range []*replica{ours, theirs} {
		name := fmt.Sprint("Round", i)
		master.createMetadata(name)
		expect("getSyncStateSet -b broker-a -a "+g.controllers[0], "#MasterAddr "+master.addr(), "#SyncStateSetNums 2")
		next.awaitMetadata(name)
		switchOver(tr, next, func() {
			await(t, "the election", func() error { // a request that times out may still succeed, and its repetition then fails
				expect(fmt.Sprintf("electMaster -c DefaultCluster --brokerName broker-a -b %d -a %s", next.id(), g.controllers[0]))
				elected, _, err := g.state()
				return unless(elected == next, "the master is %v: %v", elected, err)
			})
		})
		master = next
	}
	g.awaitInSync()
	finishPair(tr, theirs, ours)
}
