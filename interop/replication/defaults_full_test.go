//go:build integration && full

package replication

import (
	"fmt"
	"syscall"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// routed is what a client program needs of a broker.
type routed struct {
	interop.Broker
	nameServer string
	master     *interop.Replica
}

func (r routed) NameServer() string { return r.nameServer }
func (r routed) Addr() string       { return r.master.Addr() }

// expectSendsToAwait checks that no client is told of a success while slave is frozen.
func expectSendsToAwait(t *testing.T, b routed, slave *interop.Replica) {
	b.master.CreateTopic("replicated", 1)
	interop.AwaitRoute(t, b.nameServer, "replicated", map[string]int32{"broker-a": 6})
	clients := []interop.Client{
		interop.GoClient(interop.Need(t, "replication", func() (string, error) { return interop.Tools.GoClient(interop.SuiteDir) })),
	}
	for _, version := range []string{"4.9.4", "5.5.0"} {
		classPath := interop.Need(t, "replication", func() (string, error) { return interop.Tools.ClientClassPath(version) })
		clients = append(clients, interop.JavaClient(version, classPath))
	}
	for _, c := range clients {
		r := c.Start(t, b, interop.NewRun(), "replicated")
		r.AwaitReady("replicated")
		interop.FreezeProcess(t, slave.Process.Pid())
		interop.Must(t, r.Process.WriteLine("continue"))
		r.Finish()
		slave.Signal(syscall.SIGCONT)
		var statuses []string
		for _, e := range interop.OfKind(r.Of("replicated"), "sent") {
			statuses = append(statuses, e.Status)
		}
		timeout := "FLUSH_SLAVE_TIMEOUT"
		if c.Name == "go" {
			timeout = "status 2" // primitive.SendFlushSlaveTimeout
		}
		testutil.Equal(t, c.Name, statuses, []string{"SEND_OK", timeout})
	}
}

func TestSyncMasterWaitsForItsSlaveByDefault(t *testing.T) {
	t.Parallel()
	ns := interop.StartNameServer(t)
	master := interop.NewReplica(t, false, interop.Conf{"brokerRole": "SYNC_MASTER", "namesrvAddr": ns, "slaveTimeout": "1500"})
	master.Conf["peregrine.grpcListen"] = interop.Address(master.Ports.GRPC)
	interop.AwaitMaster(ns, master.Start())
	master.CreateTopic("steady", 1)
	expectCode := func(when string, want wire.ResponseCode) {
		t.Helper()
		cmd, err := master.Send("steady", "", "m")
		if cmd == nil || wire.ResponseCode(cmd.Code) != want {
			t.Errorf("%s, a send gets %v, want code %d", when, err, want)
		}
	}
	expectCode("before the first slave", wire.ResponseSuccess)

	slave := interop.NewReplica(t, false, interop.ClassicSlave, interop.Conf{"namesrvAddr": ns}).Start()
	slave.AwaitLogged("snapshot installed") // for which the slave has left its master
	interop.Await(t, "the slave's return", func() error {
		_, err := master.Send("steady", "", "m")
		return err
	})
	b := routed{nameServer: ns, master: master}
	expectSendsToAwait(t, b, slave)

	sdk := interop.JavaSDK(t).Start(t, b, "", "endpoint="+interop.Address(master.Ports.GRPC), "steady")
	awaitEvent := func(kind string) {
		seen := len(interop.OfKind(sdk.Of("steady"), kind))
		testutil.EventuallyWithin(t, interop.ClientMax, fmt.Sprint("the SDK's event ", kind),
			func() bool { return len(interop.OfKind(sdk.Of("steady"), kind)) > seen })
	}
	awaitEvent("sent")
	slave.Kill()
	awaitEvent("retry")
	sdk.Process.Kill()

	master.Kill()
	master.Start()
	expectCode("after a restart without the slave", wire.ResponseSlaveNotAvailable)
	master.Stop()
	master.VerifyStore()
	master.Start(interop.Conf{"inSyncReplicas": "1"})
	expectCode("with inSyncReplicas=1", wire.ResponseSuccess)
}

func TestTwoReplicasUnderAControllerWaitForEachOtherByDefault(t *testing.T) {
	t.Parallel()
	classPath := interop.Need(t, "replication", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	c, err := interop.StartApacheController(classPath, t.TempDir())
	interop.Must(t, err)
	t.Cleanup(c.Kill)
	settings := interop.Conf{"namesrvAddr": c.NameServer(), "controllerAddr": c.Addr(), "enableControllerMode": "true",
		"slaveTimeout": "1500", "haMaxTimeSlaveNotCatchup": "60000"}
	g := &interop.Group{T: t, Controllers: []string{c.Addr()},
		Replicas: []*interop.Replica{interop.NewReplica(t, false, settings), interop.NewReplica(t, false, settings)}}
	master := g.Start().AwaitInSync()
	expectSendsToAwait(t, routed{nameServer: c.NameServer(), master: master}, g.Others(master)[0])
}
