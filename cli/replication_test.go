package cli

import (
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

	// A made-up replica is the master for as long as its connection lasts.
	other, err := client.Dial("127.0.0.1:"+port, wire.EncodingJSON, time.Minute)
	s.check(err)
	defer other.Close()
	const cluster, name, id = "DefaultCluster", "broker-a", int64(2)
	s.do(other, client.Request{Code: wire.RequestControllerApplyBrokerID, Header: wire.ApplyBrokerIDRequestHeader{
		ClusterName: cluster, BrokerName: name, AppliedBrokerID: id, RegisterCheckCode: "127.0.0.1:1"}})
	s.do(other, client.Request{Code: wire.RequestBrokerHeartbeat, Header: wire.BrokerHeartbeatRequestHeader{
		ClusterName: cluster, BrokerName: name, BrokerAddr: "127.0.0.1:1", BrokerID: new(id), HeartbeatTimeoutMillis: new(int64(600000))}})
	s.do(other, client.Request{Code: wire.RequestControllerElectMaster, Header: wire.ElectMasterRequestHeader{
		ClusterName: cluster, BrokerName: name, BrokerID: id, DesignateElect: true}})
	s.printed(&s.log, `(becoming a slave)`)
	other.Close()
	s.printed(&s.log, `(?s)(becoming a slave).*serving as master`)
	s.conn = s.dial()
	s.send("T", 0, strings.Repeat("m", 6000000))
}
