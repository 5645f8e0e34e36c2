package cli

import (
	"strings"
	"testing"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

func TestChangedSettingsOutliveADemotion(t *testing.T) {
	listener, port := listenAnywhere(t)
	haListener, haPort := listenAnywhere(t)
	listener.Close()
	haListener.Close()
	s := startServer(t, "enableControllerMode=true", "enableControllerInNamesrv=true", "controllerDLegerGroup=g",
		"controllerDLegerSelfId=n0", "controllerDLegerPeers=n0-127.0.0.1:"+port, "haListenPort="+haPort, "syncBrokerMetadataPeriod=100")
	s.printed(&s.log, `(serving as master)`)
	s.createTopics("T")
	s.call(wire.RequestUpdateBrokerConfig, nil, "maxMessageSize=8000000")

	// The controller takes this for a restart of the master, and deposes it.
	controller, err := client.Dial("127.0.0.1:"+port, wire.EncodingJSON, time.Minute)
	s.check(err)
	defer controller.Close()
	s.do(controller, client.Request{Code: wire.RequestControllerRegisterBroker, Header: wire.RegisterBrokerToControllerRequestHeader{
		ClusterName: "DefaultCluster", BrokerName: "broker-a", BrokerID: 1, BrokerAddress: s.addr}})
	s.printed(&s.log, `(?s)(no longer the master).*serving as master`)
	s.conn = s.dial()
	s.send("T", 0, strings.Repeat("m", 6000000))
}
