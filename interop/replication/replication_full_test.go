//go:build full

package replication

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
)

// The pairs of master and slave; true is Apache RocketMQ.
var replicaPairs = map[string][2]bool{"peregrine-peregrine": {false, false}, "apache-peregrine": {true, false},
	"peregrine-apache": {false, true}}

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
			classicPair(t, pair[0], pair[1], func(nameServer string, master, slave *interop.Replica) {
				expect := interop.MqadminExpect(t, nameServer)
				end := awaitIdleLog(master)
				expect("haStatus -b "+master.Addr(), "#SlaveNum 1", "#InSyncSlaveNum 1", fmt.Sprint("#MasterCommitLogMaxOffset ", end))
				expect("haStatus -b "+slave.Addr(), "#MasterAddr "+interop.Address(master.Ports.Broker+1),
					fmt.Sprint("#CommitLogMaxOffset ", end))
			})
		})
	}
}

// awaitIdleLog returns the end of the log. A master appends its progress for three seconds after a
// slave has connected.
func awaitIdleLog(r *interop.Replica) (end int64) {
	interop.Await(r.T, "an idle log", func() error {
		before, beforeErr := r.LogEnd()
		time.Sleep(3 * time.Second)
		after, afterErr := r.LogEnd()
		end = int64(after)
		return cmp.Or(beforeErr, afterErr, interop.Unless(before == after, "it has grown to %d", after))
	})
	return end
}

// underApachesController returns a group with a running master and a slave that is yet to start.
func underApachesController(t *testing.T, apacheMaster, apacheSlave bool) (g *interop.Group, master, slave *interop.Replica) {
	interop.PeregrineOnly(t)
	classPath := interop.Need(t, "controller", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	c, err := interop.StartApacheController(classPath, t.TempDir())
	interop.Must(t, err)
	t.Cleanup(c.Kill)
	return startPair(t, c.NameServer(), c.Addr(), apacheMaster, apacheSlave)
}

func startPair(
	t *testing.T, nameServer, controller string, apacheMaster, apacheSlave bool, more ...interop.Conf,
) (g *interop.Group, master, slave *interop.Replica) {
	// An Apache slave that registers before its new master finds it only at the next registration.
	settings := interop.Merged(interop.Conf{"namesrvAddr": nameServer, "controllerAddr": controller, "enableControllerMode": "true",
		"brokerId":   "-1",
		"brokerRole": "SLAVE", "allAckInSyncStateSet": "true", "slaveReadEnable": "true", "registerNameServerPeriod": "10000"},
		interop.Merged(more...))
	master, slave = interop.NewReplica(t, apacheMaster, settings).Start(), interop.NewReplica(t, apacheSlave, settings)
	interop.AwaitMaster(nameServer, master)
	return &interop.Group{T: t, Replicas: []*interop.Replica{master, slave}, Controllers: []string{controller},
		NameServers: []string{nameServer}}, master, slave
}

func testPairsUnderApachesController(t *testing.T) {
	for name, pair := range replicaPairs {
		t.Run(name, func(t *testing.T) {
			g, master, slave := underApachesController(t, pair[0], pair[1])
			master.CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
			tr := interop.NewTraffic(t).FollowRoute(g.NameServers...)
			tr.AwaitRoll()
			createMetadata(master, "Early")
			slave.Start()
			g.AwaitInSync()
			awaitMetadata(slave, "Early")
			expect := interop.MqadminExpect(t, g.NameServers[0])
			expect("haStatus -b "+master.Addr(), "#SlaveNum 1")
			expect("haStatus -b "+slave.Addr(), "#MasterAddr "+interop.Address(master.Ports.Broker+1))
			tr.AwaitRoll()

			g.AwaitInSync()
			master.Kill()
			tr.AwaitAck(slave)
			tr.AwaitRoll()
			master.Start()
			g.AwaitInSync()
			tr.AwaitRoll()
			expect("getBrokerEpoch -b broker-a", "#brokerAddr "+master.Addr(), "#brokerAddr "+slave.Addr(),
				"epoch=1, startOffset=0", "epoch=2")
			finishPair(tr, slave, master)
		})
	}
}

// finishPair checks the history against both replicas.
func finishPair(tr *interop.Traffic, master, slave *interop.Replica) {
	tr.T.Helper()
	tr.AwaitConsumers()
	tr.Stop()
	interop.AwaitEqualLogs(tr.T, master, slave)
	for _, r := range []*interop.Replica{slave, master} {
		if tr.CheckAgainst(r); !r.Apache {
			r.Stop()
			r.VerifyStore()
		}
	}
}

// switchOver runs a step that changes the master, and reports for how long no send succeeded.
func switchOver(tr *interop.Traffic, to *interop.Replica, step func()) {
	tr.T.Helper()
	began := time.Now()
	step()
	tr.AwaitAck(to)
	tr.Mu.Lock()
	var pause time.Duration
	for i := len(tr.Acked) - 1; i > 0 && tr.Acked[i].Ended.After(began); i-- {
		pause = max(pause, tr.Acked[i].Ended.Sub(tr.Acked[i-1].Ended))
	}
	tr.Mu.Unlock()
	tr.T.Logf("sends paused for %v; the master is Apache's: %v", pause.Round(time.Millisecond), to.Apache)
	tr.AwaitRoll()
}

// These are the steps of "Live migration by hand" in docs/reference/takeover.md.
func testMigrationWithoutAController(t *testing.T) {
	ns := interop.StartNameServer(t)
	expect := interop.MqadminExpect(t, ns)
	theirs := interop.NewReplica(t, true, interop.AsyncMaster, interop.Conf{"namesrvAddr": ns}).Start()
	interop.AwaitMaster(ns, theirs)
	theirs.CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
	tr := interop.NewTraffic(t).FollowRoute(ns)
	tr.AwaitRoll()
	createMetadata(theirs, "Early")

	ours := interop.NewReplica(t, false, interop.ClassicSlave, interop.Conf{"namesrvAddr": ns}).Start()
	expect("haStatus -b "+theirs.Addr(), "#InSyncSlaveNum 1")
	awaitMetadata(ours, "Early")
	for _, setting := range []string{"totalReplicas -v 2", "inSyncReplicas -v 2", "brokerRole -v SYNC_MASTER", "brokerPermission -v 4"} {
		expect("updateBrokerConfig -b "+theirs.Addr()+" -k "+setting, "success")
	}
	tr.AwaitAck(theirs) // a client with a stale route; the slave now has all earlier messages too
	switchOver(tr, ours, func() {
		theirs.Signal(syscall.SIGTERM)
		interop.Await(t, "its port to close", func() error {
			_, err := theirs.LogEnd()
			return interop.Unless(errors.Is(err, syscall.ECONNREFUSED), "%v", err)
		})
		ours.Stop()
		ours.Start(interop.AsyncMaster)
	})
	theirs.Process.Kill()
	awaitMetadata(ours, "Early")

	// And back.
	createMetadata(ours, "Late")
	interop.Must(t, os.RemoveAll(theirs.Store()))
	theirs.Start(interop.ClassicSlave)
	expect("haStatus -b "+ours.Addr(), "#InSyncSlaveNum 1")
	awaitMetadata(theirs, "Late")
	expect("updateBrokerConfig -b "+ours.Addr()+" -k brokerPermission -v 4", "success")
	switchOver(tr, theirs, func() {
		ours.Stop()
		theirs.Stop()
		theirs.Start(interop.AsyncMaster)
	})
	awaitMetadata(theirs, "Early")
	awaitMetadata(theirs, "Late")
	ours.Start(interop.ClassicSlave)
	finishPair(tr, theirs, ours)
}

func testMigrationUnderApachesController(t *testing.T) {
	g, theirs, ours := underApachesController(t, true, false)
	expect := interop.MqadminExpect(t, g.NameServers[0])
	theirs.CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
	tr := interop.NewTraffic(t).FollowRoute(g.NameServers...)
	tr.AwaitRoll()
	ours.Start()
	master := theirs
	for i, next := range []*interop.Replica{ours, theirs} {
		name := fmt.Sprint("Round", i)
		createMetadata(master, name)
		expect("getSyncStateSet -b broker-a -a "+g.Controllers[0], "#MasterAddr "+master.Addr(), "#SyncStateSetNums 2")
		awaitMetadata(next, name)
		switchOver(tr, next, func() {
			if master.Apache {
				// While Apache RocketMQ steps down, it can acknowledge sends that no slave has.
				// That also happens between two of Apache's brokers.
				acceptSendsFrom := "updateBrokerConfig -b " + master.Addr() + " -k startAcceptSendRequestTimeStamp -v "
				expect(acceptSendsFrom+"9999999999999", "success")
				defer expect(acceptSendsFrom+"0", "success")
				awaitIdleLog(master)
				interop.AwaitEqualLogs(t, master, next)
			}
			interop.Await(t, "the election", func() error { // a request that times out may still succeed, and its repetition then fails
				expect(fmt.Sprintf("electMaster -c DefaultCluster --brokerName broker-a -b %d -a %s", next.ID(), g.Controllers[0]))
				elected, _, err := g.State()
				return interop.Unless(elected == next, "the master is %v: %v", elected, err)
			})
		})
		master = next
	}
	g.AwaitInSync()
	finishPair(tr, theirs, ours)
}
