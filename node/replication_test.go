package node

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

func TestChangedSettingsOutliveADemotion(t *testing.T) {
	port := testutil.FreePort(t)
	haPort := testutil.FreePort(t)
	s := startServer(t, "enableControllerMode=true", "enableControllerInNamesrv=true", "controllerDLegerGroup=g",
		"controllerDLegerSelfId=n0", "controllerDLegerPeers=n0-127.0.0.1:"+port, "haListenPort="+haPort, "enableElectUncleanMaster=true",
		"controllerHeartBeatTimeoutMills=600000")
	s.printed(&s.log, `(serving as master)`)
	s.createTopics("T")
	s.call(wire.RequestUpdateBrokerConfig, nil, "maxMessageSize=8000000")

	other := s.electStandIn("127.0.0.1:"+port, "broker-a")
	s.printed(&s.log, `(becoming a slave)`)
	other.Close()
	s.printed(&s.log, `(?s)(becoming a slave).*serving as master`)
	s.conn = s.dial()
	s.send("T", 0, strings.Repeat("m", 6000000))
}

// startController returns a node with a lone controller, and a function that starts a replica of
// broker-b under that controller.
func startController(t *testing.T, common ...string) (s *testServer, addr string, startReplica func(settings ...string) *testServer) {
	addr = "127.0.0.1:" + testutil.FreePort(t)
	// The default is the port after the broker's, which is not reserved.
	haPort := func() string { return "haListenPort=" + testutil.FreePort(t) }
	patient := slices.Concat([]string{"enableControllerMode=true", "controllerHeartBeatTimeoutMills=600000", "peregrine.graceMs=0"}, common)
	s = startServer(t, append(patient, "enableControllerInNamesrv=true", "controllerDLegerGroup=g", "controllerDLegerSelfId=n0",
		"controllerDLegerPeers=n0-"+addr, haPort())...)
	s.printed(&s.log, `(serving as master)`)
	return s, addr, func(settings ...string) *testServer {
		own := []string{"brokerName=broker-b", "controllerAddr=" + addr, "namesrvAddr=" + s.nameServer, "peregrine.namesrvListen=off"}
		replica := startServer(t, slices.Concat(patient, own, []string{haPort()}, settings)...)
		replica.printed(&replica.log, `(serving as master|becoming a slave)`)
		return replica
	}
}

func TestAGroupWithoutControllersOfItsOwnKeepsTwoCopies(t *testing.T) {
	s, addr, startReplica := startController(t)
	master := startReplica()
	master.createTopics("T")
	master.send("T", 0, "alone")

	// Two more replicas become known to the controller, but never connect to the master.
	conn, err := client.Dial(addr, wire.EncodingJSON, time.Minute)
	s.check(err)
	defer conn.Close()
	for _, id := range []int64{2, 3} {
		s.do(conn, client.Request{Code: wire.RequestControllerApplyBrokerID, Header: wire.ApplyBrokerIDRequestHeader{
			ClusterName: "DefaultCluster", BrokerName: "broker-b", AppliedBrokerID: id, RegisterCheckCode: fmt.Sprint("127.0.0.1:", id)}})
	}
	master.node.manager.Refresh()
	testutil.Eventually(t, "the rejection of a send with one copy", func() bool {
		response, err := master.conn.Do(sendRequest("T", 0, "m"), time.Minute)
		return err == nil && strings.Contains(string(response.Remark), "in-sync replicas not enough")
	})
}

func TestHealthReportsAReplicaThatWouldKeepOneCopy(t *testing.T) {
	s, _, startReplica := startController(t)
	master := startReplica()
	startReplica()
	careless := startReplica("allAckInSyncStateSet=false")
	s.awaitCommand("health --max-disk 100 --min-brokers 2 --min-copies 1", "3 replicas in sync", "at least 1 replica")
	master.createTopics("T")
	master.send("T", 0, "m")
	testutil.Eventually(t, "the finding", func() bool {
		_, err := s.command("health --max-disk 100")
		return strings.Contains(fmt.Sprint(err), "copies broker-b: as the master, "+careless.addr)
	})
}

func TestHealthReportsAMasterWithTooFewReplicasToStore(t *testing.T) {
	s, _, startReplica := startController(t)
	startReplica("allAckInSyncStateSet=true", "minInSyncReplicas=2")
	testutil.Eventually(t, "the finding", func() bool {
		_, err := s.command("health --max-disk 100")
		return strings.Contains(fmt.Sprint(err), "1 replica in sync, so no send gets SEND_OK")
	})
}
