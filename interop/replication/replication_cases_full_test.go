//go:build full

package replication

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

// expectSendCode sends a message to the topic T, and requires the code of the response.
func expectSendCode(r *interop.Replica, want wire.ResponseCode) {
	r.T.Helper()
	if cmd, err := r.Send("T", "WAIT\x01true\x02", "unreplicated"); cmd == nil || cmd.Code != int32(want) {
		r.T.Fatalf("want the code %d, got the error %v", want, err)
	}
}

// slaveTimeout is longer than the client waits, so a request that waited for the slave would fail.
func TestASyncMasterDoesNotWaitForAnAbsentSlave(t *testing.T) {
	t.Parallel()
	for _, flush := range []string{"ASYNC_FLUSH", "SYNC_FLUSH"} {
		t.Run(flush, func(t *testing.T) {
			ns := interop.Conf{"namesrvAddr": interop.StartNameServer(t)}
			master := interop.NewReplica(t, false, syncMaster, ns, interop.Conf{"slaveTimeout": "600000", "flushDiskType": flush}).Start()
			expectSendCode(master, wire.ResponseSlaveNotAvailable) // on a worker, because the topic is new
			expectSendCode(master, wire.ResponseSlaveNotAvailable) // on the event loop

			slave := interop.NewReplica(t, false, interop.ClassicSlave, ns).Start()
			interop.Await(t, "a replicated send", func() error { _, err := master.Send("T", "", ""); return err })
			slave.Kill()
			expectSendCode(master, wire.ResponseSlaveNotAvailable)
			interop.Await(t, "the three unreplicated messages", func() error {
				bodies, err := master.Bodies("T")
				return interop.Unless(bodies["unreplicated."] == 3, "the topic has %v, error %v", bodies, err)
			})

			_, records := master.ReadLog()
			i := slices.IndexFunc(records, func(v message.View) bool { return string(v.Topic) == "T" })
			sendBack := wire.ConsumerSendMsgBackRequestHeader{Group: "G", Offset: int64(records[i].PhyOffset)}
			_, err := master.Call(wire.RequestConsumerSendMsgBack, sendBack, "")
			interop.Must(t, err)
			commit := &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T", CommitOffset: 1}
			_, err = master.Call(wire.RequestUpdateConsumerOffset, commit, "")
			interop.Must(t, err)
		})
	}
}

// Apache RocketMQ takes the first eight bytes for a slave's offset, and acknowledges every send.
func TestAStrangerOnTheHAPortAcknowledgesNothing(t *testing.T) {
	t.Parallel()
	master := interop.NewReplica(t, false, syncMaster, interop.Conf{"slaveTimeout": "500"}).Start()
	conn, err := net.Dial("tcp", interop.Address(master.Ports.Broker+1))
	interop.Must(t, err)
	defer conn.Close()
	fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: broker\r\n\r\n")
	expectSendCode(master, wire.ResponseSlaveNotAvailable)
	master.AwaitLogged("HA connection closed")
}

func TestASlaveThatRetentionHasPassed(t *testing.T) {
	t.Parallel()
	ns := interop.Conf{"namesrvAddr": interop.StartNameServer(t)}
	master := interop.NewReplica(t, false, syncMaster, ns, interop.Conf{"slaveTimeout": "500", "fileReservedTime": "1",
		"cleanResourceInterval": "200",
		"deleteWhen":            "00;01;02;03;04;05;06;07;08;09;10;11;12;13;14;15;16;17;18;19;20;21;22;23"}).Start()
	slave := interop.NewReplica(t, false, interop.ClassicSlave, ns).Start()
	interop.Await(t, "a replicated send", func() error { _, err := master.Send("T", "", ""); return err })
	slave.Stop()
	for range 12 {
		_, err := master.Send("T", "WAIT\x01false\x02", strings.Repeat("x", interop.ReplicaFileBytes/4))
		interop.Must(t, err)
	}
	master.Stop()
	interop.Must(t, interop.AgeLog(master.Store(), 2*interop.ReplicaFileBytes, interop.ReplicaFileBytes))
	master.Start()
	interop.Await(t, "retention", func() error {
		return interop.Unless(!interop.FileExists(filepath.Join(master.Store(), "commitlog",
			fmt.Sprintf("%020d", interop.ReplicaFileBytes))), "the file is there")
	})
	web := interop.Address(interop.FreeBrokerPort(t))
	slave.Start(interop.Conf{"peregrine.http": web})
	slave.AwaitLogged("replacing the log by the master's")
	interop.Await(t, "readiness", func() error {
		ready, code := interop.Readiness(t, &interop.Peregrine{ReadyLine: "http on " + web})
		return interop.Unless(ready, "not ready: %s", code)
	})
	interop.AwaitEqualLogs(t, master, slave)
	interop.Await(t, "a replicated send", func() error { _, err := master.Send("T", "", ""); return err })
	slave.Stop()
	slave.VerifyStore()
}

func TestQueueOffsetsContinueBehindUnconfirmedRecords(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	// The master's lease must outlast the sends below.
	settings := interop.Conf{"slaveTimeout": "300", "haMaxTimeSlaveNotCatchup": "60000", "controllerHeartBeatTimeoutMills": "20000"}
	g := interop.NewGroup(t, interop.Loopback, settings).Start()
	master := g.AwaitInSync()
	master.CreateTopic("T", 1)
	for _, r := range g.Others(master) {
		interop.FreezeProcess(t, r.Process.Pid())
	}
	for range 3 {
		expectSendCode(master, wire.ResponseFlushSlaveTimeout)
	}
	if visible, err := master.Bodies("T"); len(visible) > 0 {
		t.Errorf("consumers see %v, %v", visible, err)
	}
	for _, r := range g.Replicas {
		r.Kill()
	}
	master.Start()
	if visible, err := master.Bodies("T"); len(visible) > 0 {
		t.Errorf("after a restart, consumers see %v, %v", visible, err)
	}
	g.Others(master)[0].Start()
	var sent *wire.Command
	interop.Await(t, "a send", func() (err error) { sent, err = master.Send("T", "", "new"); return err })
	offset, _ := sent.GetExt("queueOffset")
	visible, err := master.Bodies("T") // fails if the queue has a gap
	if interop.Must(t, err); visible["unreplicated."] != 3 || len(offset) == 0 || len(offset) == 1 && offset[0] < '3' {
		t.Errorf("the send got offset %s, and the queue has %v", offset, visible)
	}
}

func TestProgressOnASlaveOutlivesTheMastersReturn(t *testing.T) {
	t.Parallel()
	ns := interop.Conf{"namesrvAddr": interop.StartNameServer(t)}
	master, slave := interop.NewReplica(t, false, interop.AsyncMaster, ns).Start(),
		interop.NewReplica(t, false, interop.ClassicSlave, ns).Start()
	master.CreateTopic(interop.TrafficTopic, 1)
	sendNumbers(master, t, interop.TrafficTopic, 50, 0, noProperties)
	createMetadata(master, "G")
	awaitMetadata(slave, "G")
	master.Stop()
	expectNumbers(slave, t, interop.TrafficTopic, 50, true)
	slave.Commit("G", interop.TrafficTopic, 40)
	master.Start()
	master.AwaitOffset("G", interop.TrafficTopic, 40)

	master.Commit("G", interop.TrafficTopic, 3) // a reset
	slave.AwaitOffset("G", interop.TrafficTopic, 3)
	time.Sleep(1500 * time.Millisecond)
	master.AwaitOffset("G", interop.TrafficTopic, 3)
}

// The files have the keys and values of those in Apache RocketMQ's conf directory, apart from ports
// and paths. TestControllersSurviveTheirLeader has the files of its controllers.
func TestApachesExampleConfigurationsStart(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	startWith := func(t *testing.T, text string, args ...string) {
		home := t.TempDir()
		interop.Must(t, os.WriteFile(filepath.Join(home, "example.conf"), []byte(strings.ReplaceAll(text, "HOME", home)), 0o644))
		interop.Launch(t, home, nil, append(args, "-c", "example.conf", "--http", "off")...)
	}
	startBroker := func(t *testing.T, text string, args ...string) *interop.Replica {
		r := interop.NewReplica(t, false)
		startWith(t, fmt.Sprintf("brokerClusterName=DefaultCluster\ndeleteWhen=04\nfileReservedTime=48\nlistenPort=%d\n%s", r.Ports.Broker,
			text), append([]string{"serve", "peregrine.grpcListen=off"}, args...)...)
		return r
	}
	replicate := func(t *testing.T, master, slave *interop.Replica) {
		interop.Await(t, "a send", func() error { _, err := master.Send("T", "", ""); return err })
		interop.Await(t, "its copy", func() error { end, err := slave.LogEnd(); return interop.Unless(end > 0, "%v", err) })
	}
	for name, role := range (interop.Conf{"2m-2s-async": "ASYNC_MASTER", "2m-2s-sync": "SYNC_MASTER"}) {
		t.Run(name, func(t *testing.T) {
			const text = "brokerName=%s\nbrokerId=%d\nbrokerRole=%s\nflushDiskType=ASYNC_FLUSH\n"
			ns := interop.StartNameServer(t)
			for _, broker := range []string{"broker-a", "broker-b"} {
				replicate(t, startBroker(t, fmt.Sprintf(text, broker, 0, role), "-n", ns),
					startBroker(t, fmt.Sprintf(text, broker, 1, "SLAVE"), "-n", ns))
			}
		})
	}
	t.Run("controller/quick-start", func(t *testing.T) {
		port, controller := interop.FreeBrokerPort(t), interop.Address(interop.FreeBrokerPort(t))
		startWith(t, fmt.Sprintf("<!--\n  Some of the files begin with a notice\n  in an XML comment, as in\n\n    http://example.org/a\n"+
			"  -->\nlistenPort = %d\nenableControllerInNamesrv = true\ncontrollerDLegerGroup = group1\ncontrollerDLegerPeers = n0-%s\n"+
			"controllerDLegerSelfId = n0\n", port, controller), "namesrv")
		text := fmt.Sprintf("brokerName = broker-a\nbrokerId = -1\nbrokerRole = SLAVE\nenableControllerMode = true\ncontrollerAddr = %s\n"+
			"namesrvAddr = %s\nallAckInSyncStateSet=true\nstorePathRootDir=HOME/node\nstorePathCommitLog=HOME/node/commitlog\n",
			controller, interop.Address(port))
		master := startBroker(t, text)
		interop.Await(t, "a master", func() error { _, err := master.Send("T", "", ""); return err })
		replicate(t, master, startBroker(t, text))
	})
}
