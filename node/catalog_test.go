package node

import (
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// electStandIn makes a made-up replica the master of a broker name, for as long as the returned
// connection lasts. Like Apache RocketMQ, that replica knows no catalog.
func (s *testServer) electStandIn(controller, name string) *client.Conn {
	conn, err := client.Dial(controller, wire.EncodingJSON, time.Minute)
	s.check(err)
	s.t.Cleanup(func() { conn.Close() })
	const cluster, id = "DefaultCluster", int64(2)
	s.do(conn, client.Request{Code: wire.RequestControllerApplyBrokerID, Header: wire.ApplyBrokerIDRequestHeader{
		ClusterName: cluster, BrokerName: name, AppliedBrokerID: id, RegisterCheckCode: "127.0.0.1:1"}})
	s.do(conn, client.Request{Code: wire.RequestBrokerHeartbeat, Header: wire.BrokerHeartbeatRequestHeader{
		ClusterName: cluster, BrokerName: name, BrokerAddr: "127.0.0.1:1", BrokerID: new(id), HeartbeatTimeoutMillis: new(int64(600000))}})
	s.do(conn, client.Request{Code: wire.RequestControllerElectMaster, Header: wire.ElectMasterRequestHeader{
		ClusterName: cluster, BrokerName: name, BrokerID: id, DesignateElect: true}})
	return conn
}

// run fails the test unless an admin command succeeds, and returns its output.
func (s *testServer) run(line string) string {
	s.t.Helper()
	out, err := s.command(line)
	if err != nil {
		s.t.Fatalf("%s: %v\n%s", line, err, out)
	}
	return out
}

func expectText(t *testing.T, what, text, want string) {
	t.Helper()
	if !strings.Contains(text, want) {
		t.Errorf("%s: got %q, want a text with %q", what, text, want)
	}
}

func TestANameThatHasServedOutsideTheCatalogKeepsItsMessages(t *testing.T) {
	t.Parallel()
	a, controller, startReplica := startController(t, "enableElectUncleanMaster=true")
	b := startReplica()
	b.createTopics("T")
	b.send("T", 0, "m")

	// The message stands for those of a topic that the other master has deleted and created again.
	standIn := a.electStandIn(controller, "broker-b")
	b.printed(&b.log, `(becoming a slave)`)
	a.call(wire.RequestDeleteTopicInBroker, wire.DeleteTopicRequestHeader{Topic: "T", Cluster: true}, "")
	a.createGroup("later")
	standIn.Close()
	b.printed(&b.log, `(?s)(becoming a slave).*serving as master`)

	b.conn = b.dial()
	var end wire.OffsetResponseHeader
	b.check(wire.DecodeHeader(b.call(wire.RequestGetMaxOffset, wire.GetMaxOffsetRequestHeader{Topic: "T"}, ""), &end))
	testutil.Equal(t, "the messages in T", end.Offset, 1)
	expectText(t, "the groups of broker-b", string(b.call(wire.RequestGetAllSubscriptionGroupConfig, nil, "").Body), `"later"`)
}
