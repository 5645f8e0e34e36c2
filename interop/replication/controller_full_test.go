//go:build full

package replication

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

func TestReplicasUnderApachesController(t *testing.T) {
	t.Parallel()
	classPath := interop.Need(t, "controller", func() (string, error) { return interop.Tools.ServerClassPath("5.5.0") })
	c, err := interop.StartApacheController(classPath, t.TempDir())
	interop.Must(t, err)
	defer c.Kill()
	dir := t.TempDir()
	first, second := startManaged(t, dir, c.Addr()), startManaged(t, t.TempDir(), c.Addr())
	assigned := second.last
	if assigned.ID != 2 {
		t.Errorf("the second replica has the id %d, want 2", assigned.ID)
	}
	if assigned.MasterID != 1 || assigned.MasterAddr != first.Addr {
		t.Errorf("the master is replica %d at %s, want replica 1 at %s", assigned.MasterID, assigned.MasterAddr, first.Addr)
	}
	if assigned.MasterEpoch != 1 {
		t.Errorf("the master's epoch is %d, want 1", assigned.MasterEpoch)
	}
	if assigned.SyncStateSetEpoch != 1 {
		t.Errorf("the SyncStateSet's epoch is %d, want 1", assigned.SyncStateSetEpoch)
	}
	first.alter(1, 2)
	_, err = first.AlterSyncStateSet(t.Context(), 1, 1, []int64{1})
	if rejection, ok := errors.AsType[*wire.Error](err); !ok || rejection.Code != wire.ResponseControllerFencedSyncStateSetEpoch {
		t.Errorf("a stale request gave %v", err)
	}
	first.Stop()
	second.awaitMaster(2)
	if first = startManaged(t, dir, c.Addr()); first.last.ID != 1 || first.last.MasterID != 2 {
		t.Errorf("after a restart: %+v", first.last)
	}
	c.Kill()
	interop.Must(t, c.Start())
	second.alter(1, 2)
	if out := controllerCLI(t, c.Addr(), "status", "-b", "a"); !strings.Contains(out, "a 2 "+second.Addr+" master true true") {
		t.Error(out)
	}
	t.Log(controllerCLI(t, c.Addr(), "elect", "a", "1", "--yes"))
	second.awaitMaster(1)

	// peregrine says why it cannot join that group.
	p, _ := interop.Launch(t, t.TempDir(), nil, "controller", "--http", "off", "controllerDLegerGroup=g", "controllerDLegerSelfId=n1",
		fmt.Sprintf("controllerDLegerPeers=n0-%s;n1-%s", c.Addr(), interop.Address(interop.FreeBrokerPort(t))))
	testutil.Eventually(t, "a warning", func() bool {
		return strings.Contains(interop.LogTail(p.LogFile), "cannot form a group with Apache")
	})
}

func TestApacheBrokersFailOverUnderOurController(t *testing.T) {
	t.Parallel()
	port, controller := interop.FreeBrokerPort(t), interop.Address(interop.FreeBrokerPort(t))
	ns := interop.Address(port)
	interop.Launch(t, t.TempDir(), nil, "namesrv", "--port", fmt.Sprint(port), "--http", "off", "enableControllerInNamesrv=true",
		"controllerDLegerGroup=g", "controllerDLegerPeers=n0-"+controller, "controllerDLegerSelfId=n0")
	tools, err := interop.StartMqadmin(interop.Need(t, "controller", func() (string, error) {
		return interop.Tools.ClientClassPath("5.5.0")
	}), t.TempDir())
	interop.Must(t, err)
	defer tools.Close()
	expect := func(line string, want ...string) {
		t.Helper()
		interop.Must(t, interop.Retry(interop.ApacheStartMax, func() error {
			out, stderr, err := tools.Run(append(strings.Fields(line), "-n", ns)...)
			for _, text := range want {
				if !strings.Contains(strings.Join(strings.Fields(out), " "), text) {
					err = fmt.Errorf("mqadmin %s: no %q in %s%s", line, text, out, stderr)
				}
			}
			return err
		}))
	}
	start := func() (*interop.Process, string) {
		p, addr, err := interop.StartApacheReplica(interop.ApacheOptions{Dir: t.TempDir(), Heap: "512m",
			ClassPath: interop.Need(t, "controller", func() (string, error) { return interop.Tools.ServerClassPath("5.5.0") }),
			Settings: map[string]string{"namesrvAddr": ns, "enableControllerMode": "true", "controllerAddr": controller,
				"allAckInSyncStateSet": "true", "brokerRole": "SLAVE", "brokerId": "-1", "mappedFileSizeCommitLog": "16777216",
				"timerWheelEnable": "false", "syncBrokerMetadataPeriod": "3600000", "waitTimeMillsInSendQueue": "20000"}})
		interop.Must(t, err)
		t.Cleanup(p.Kill)
		return p, addr
	}
	syncState := "getSyncStateSet -b broker-a -a " + controller
	master, masterAddr := start()
	expect(syncState, "#MasterAddr "+masterAddr)
	expect("updateTopic -c DefaultCluster -t T -r 1 -w 1", "success")
	expect("sendMessage -t T -p before", "SEND_OK")
	_, slaveAddr := start()
	expect(syncState, "#SyncStateSetNums 2")
	expect("sendMessage -t T -p replicated", "SEND_OK")
	expect("electMaster -c DefaultCluster --brokerName broker-a -b 2 -a "+controller, "#BrokerMasterAddr "+slaveAddr)
	expect(syncState, "#MasterAddr "+slaveAddr, "#SyncStateSetNums 2")
	expect("electMaster -c DefaultCluster --brokerName broker-a -b 1 -a "+controller, "#BrokerMasterAddr "+masterAddr)
	expect(syncState, "#MasterAddr "+masterAddr, "#SyncStateSetNums 2")
	master.Kill()
	expect(syncState, "#MasterAddr "+slaveAddr, "#MasterEpoch 4")
	expect("updateTopic -c DefaultCluster -t T -r 1 -w 1", "success")
	expect("sendMessage -t T -p after", "SEND_OK")
	expect("printMsg -t T", "BODY: before", "BODY: replicated", "BODY: after")

	expect("getControllerMetaData -a "+controller, "#ControllerLeaderId n0", "#ControllerLeaderAddress "+controller)
	expect("updateControllerConfig -k enableElectUncleanMaster -v true -a "+controller, "success")
	expect("getControllerConfig -a "+controller, "enableElectUncleanMaster = true")
	expect("cleanBrokerMetadata -c DefaultCluster -bn broker-a -b 1 -a "+controller, "success")
	if out := controllerCLI(t, controller, "status"); strings.Contains(out, masterAddr) || !strings.Contains(out, slaveAddr) {
		t.Error(out)
	}
}
