//go:build full

package interop

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/wire"
)

// expectUnreplicated sends a message that must get FLUSH_SLAVE_TIMEOUT.
func (r *replica) expectUnreplicated(topic string) {
	r.t.Helper()
	if cmd, err := r.send(topic, "WAIT\x01true\x02", "unreplicated"); cmd == nil || cmd.Code != int32(wire.ResponseFlushSlaveTimeout) {
		r.t.Fatalf("want FLUSH_SLAVE_TIMEOUT, got %v", err)
	}
}

func (r *replica) awaitLogged(text string) {
	r.t.Helper()
	await(r.t, fmt.Sprintf("%v to log %q", r, text), func() error {
		return unless(strings.Contains(LogTail(r.process.LogFile), text), "not logged")
	})
}

// Apache RocketMQ takes the first eight bytes for a slave's offset, and acknowledges every send.
func TestAStrangerOnTheHAPortAcknowledgesNothing(t *testing.T) {
	t.Parallel()
	master := newReplica(t, false, syncMaster, conf{"slaveTimeout": "500"}).start()
	conn, err := net.Dial("tcp", address(master.ports.broker+1))
	must(t, err)
	defer conn.Close()
	fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: broker\r\n\r\n")
	master.expectUnreplicated("T")
	master.awaitLogged("HA connection closed")
}

func TestASlaveThatRetentionHasPassed(t *testing.T) {
	t.Parallel()
	ns := conf{"namesrvAddr": startNameServer(t)}
	master := newReplica(t, false, syncMaster, ns, conf{"slaveTimeout": "500", "fileReservedTime": "1", "cleanResourceInterval": "200",
		"deleteWhen": "00;01;02;03;04;05;06;07;08;09;10;11;12;13;14;15;16;17;18;19;20;21;22;23"}).start()
	slave := newReplica(t, false, classicSlave, ns).start()
	await(t, "a replicated send", func() error { _, err := master.send("T", "", ""); return err })
	slave.stop()
	for range 12 {
		_, err := master.send("T", "WAIT\x01false\x02", strings.Repeat("x", replicaFileBytes/4))
		must(t, err)
	}
	master.stop()
	must(t, ageLog(master.store(), 2*replicaFileBytes, replicaFileBytes))
	master.start()
	await(t, "retention", func() error {
		return unless(!fileExists(filepath.Join(master.store(), "commitlog", fmt.Sprintf("%020d", replicaFileBytes))), "the file is there")
	})
	web := address(freePort(t))
	slave.start(conf{"peregrine.http": web})
	slave.awaitLogged("replacing the log by the master's")
	await(t, "readiness", func() error {
		ready, code := readiness(t, &Peregrine{ReadyLine: "http on " + web})
		return unless(ready, "not ready: %s", code)
	})
	awaitEqualLogs(t, master, slave)
	await(t, "a replicated send", func() error { _, err := master.send("T", "", ""); return err })
	slave.stop()
	slave.verifyStore()
}

func TestQueueOffsetsContinueBehindUnconfirmedRecords(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	// The master's lease must outlast the sends below.
	settings := conf{"slaveTimeout": "300", "haMaxTimeSlaveNotCatchup": "60000", "controllerHeartBeatTimeoutMills": "20000"}
	g := newGroup(t, loopback, settings).start()
	master := g.awaitInSync()
	master.createTopic("T", 1)
	for _, r := range g.others(master) {
		freeze(t, r.process.Pid())
	}
	for range 3 {
		master.expectUnreplicated("T")
	}
	if visible, err := master.bodies("T"); len(visible) > 0 {
		t.Errorf("consumers see %v, %v", visible, err)
	}
	for _, r := range g.replicas {
		r.kill()
	}
	master.start()
	if visible, err := master.bodies("T"); len(visible) > 0 {
		t.Errorf("after a restart, consumers see %v, %v", visible, err)
	}
	g.others(master)[0].start()
	var sent *wire.Command
	await(t, "a send", func() (err error) { sent, err = master.send("T", "", "new"); return err })
	offset, _ := sent.GetExt("queueOffset")
	visible, err := master.bodies("T") // fails if the queue has a gap
	if must(t, err); visible["unreplicated."] != 3 || len(offset) == 0 || len(offset) == 1 && offset[0] < '3' {
		t.Errorf("the send got offset %s, and the queue has %v", offset, visible)
	}
}

func TestProgressOnASlaveOutlivesTheMastersReturn(t *testing.T) {
	t.Parallel()
	ns := conf{"namesrvAddr": startNameServer(t)}
	master, slave := newReplica(t, false, asyncMaster, ns).start(), newReplica(t, false, classicSlave, ns).start()
	master.createTopic(trafficTopic, 1)
	master.sendNumbers(t, trafficTopic, 50, 0, noProperties)
	master.createMetadata("G")
	slave.awaitMetadata("G")
	master.stop()
	slave.expectNumbers(t, trafficTopic, 50, true)
	slave.commit("G", trafficTopic, 40)
	master.start()
	master.awaitOffset("G", trafficTopic, 40)

	master.commit("G", trafficTopic, 3) // a reset
	slave.awaitOffset("G", trafficTopic, 3)
	time.Sleep(1500 * time.Millisecond)
	master.awaitOffset("G", trafficTopic, 3)
}

// The files have the keys and values of those in Apache RocketMQ's conf directory, apart from ports
// and paths. TestControllersSurviveTheirLeader has the files of its controllers.
func TestApachesExampleConfigurationsStart(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	startWith := func(t *testing.T, text string, args ...string) {
		home := t.TempDir()
		must(t, os.WriteFile(filepath.Join(home, "example.conf"), []byte(strings.ReplaceAll(text, "HOME", home)), 0o644))
		launch(t, home, nil, append(args, "-c", "example.conf", "--http", "off")...)
	}
	startBroker := func(t *testing.T, text string, args ...string) *replica {
		r := newReplica(t, false)
		startWith(t, fmt.Sprintf("brokerClusterName=DefaultCluster\ndeleteWhen=04\nfileReservedTime=48\nlistenPort=%d\n%s", r.ports.broker,
			text), append([]string{"serve", "peregrine.grpcListen=off"}, args...)...)
		return r
	}
	replicate := func(t *testing.T, master, slave *replica) {
		await(t, "a send", func() error { _, err := master.send("T", "", ""); return err })
		await(t, "its copy", func() error { end, err := slave.logEnd(); return unless(end > 0, "%v", err) })
	}
	for name, role := range (conf{"2m-2s-async": "ASYNC_MASTER", "2m-2s-sync": "SYNC_MASTER"}) {
		t.Run(name, func(t *testing.T) {
			const text = "brokerName=%s\nbrokerId=%d\nbrokerRole=%s\nflushDiskType=ASYNC_FLUSH\n"
			ns := startNameServer(t)
			for _, broker := range []string{"broker-a", "broker-b"} {
				replicate(t, startBroker(t, fmt.Sprintf(text, broker, 0, role), "-n", ns),
					startBroker(t, fmt.Sprintf(text, broker, 1, "SLAVE"), "-n", ns))
			}
		})
	}
	t.Run("controller/quick-start", func(t *testing.T) {
		port, controller := freePort(t), address(freePort(t))
		startWith(t, fmt.Sprintf("<!--\n  Some of the files begin with a notice\n  in an XML comment, as in\n\n    http://example.org/a\n"+
			"  -->\nlistenPort = %d\nenableControllerInNamesrv = true\ncontrollerDLegerGroup = group1\ncontrollerDLegerPeers = n0-%s\n"+
			"controllerDLegerSelfId = n0\n", port, controller), "namesrv")
		text := fmt.Sprintf("brokerName = broker-a\nbrokerId = -1\nbrokerRole = SLAVE\nenableControllerMode = true\ncontrollerAddr = %s\n"+
			"namesrvAddr = %s\nallAckInSyncStateSet=true\nstorePathRootDir=HOME/node\nstorePathCommitLog=HOME/node/commitlog\n",
			controller, address(port))
		master := startBroker(t, text)
		await(t, "a master", func() error { _, err := master.send("T", "", ""); return err })
		replicate(t, master, startBroker(t, text))
	})
}
