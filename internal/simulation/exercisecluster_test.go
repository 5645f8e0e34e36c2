package simulation

import (
	"fmt"
	"strings"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// proxyPort is a Remoting client that knows only the proxy's port of one node.
func (e *exercise) proxyPort() {
	n := variant(e.step, e.nodes()...)
	if e.cluster == nil || n.cfg.RemotingListenPort == 0 {
		return
	}
	e.openTopic(1, "")
	addr := fmt.Sprint(n.ip, ":", n.cfg.RemotingListenPort)
	conn := e.connectTo(addr)
	defer conn.Close()
	call := callOn(conn, responseTime)
	route := func(topic string) response {
		return call(wire.RequestGetRouteInfoByTopic, &wire.GetRouteInfoRequestHeader{Topic: topic}, nil)
	}
	e.await("the route at the proxy's port", []any{brokerName, map[int64]string{0: addr}}, func() any {
		var data wire.TopicRouteData
		if r := route(e.id); !r.ok() || wire.DecodeBody(r.Body, &data) != nil || len(data.BrokerDatas) != 1 {
			return r.code
		}
		return []any{data.BrokerDatas[0].BrokerName, data.BrokerDatas[0].BrokerAddrs}
	})
	e.hasCode("a query for an unknown route", route("unknown"), wire.ResponseTopicNotExist)
	heartbeat := wire.HeartbeatData{ClientID: e.id, ProducerDataSet: []wire.ProducerData{{GroupName: e.id}}}
	e.hasCode("a heartbeat", call(wire.RequestHeartBeat, nil, wire.EncodeBody(&heartbeat)), wire.ResponseSuccess)

	send := func(id, broker string) response {
		h := e.sendHeader(message.PropertyUniqKey, id)
		h.BrokerName = []byte(broker)
		return e.doOn(conn, client.Send(h, []byte(id)))
	}
	e.hasCode("a send to a named broker", send("named", brokerName), wire.ResponseSuccess)
	e.hasCode("a send to an unknown broker", send("astray", "unknown"), wire.ResponseServiceNotAvailable)
	stored := "named"
	// With two names it is refused, and a gateway may remember the second one after its end.
	if e.cluster.second == nil {
		e.hasCode("a send to the only broker", send("unnamed", ""), wire.ResponseSuccess)
		stored += " unnamed"
	}
	e.hasCode("a deletion at the proxy's port", call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: e.id}, nil),
		wire.ResponseRequestCodeNotSupported)
	e.holds(e.id, stored)
	e.lockThrough(call)

	// An undecodable frame ends only its own connection.
	e.equal("the error of a write", conn.WriteRaw([]byte("\x00\x00\x00\x06\x00\x00\x00\x02{]"), 0), nil)
	e.equal("the code after an undecodable frame", route(e.id).code, noResponse)
	e.closeTopic()
}

// lockThrough expects a lock that is taken through call to keep out a client of the broker's port.
func (e *exercise) lockThrough(call caller) {
	granted := func(call caller, clientID string) bool {
		body := fmt.Sprintf(`{"clientId":%q,"consumerGroup":%q,"mqSet":[{"brokerName":%q,"queueId":0,"topic":%q}]}`,
			clientID, e.id, brokerName, e.id)
		r := e.hasCode("a lock", call(wire.RequestLockBatchMQ, nil, []byte(body)), wire.ResponseSuccess)
		return strings.Contains(string(r.Body), e.id)
	}
	e.openGroup(wire.NewSubscriptionGroupConfig(e.id))
	e.await("whether the first client gets a lock", true, func() any { return granted(call, "a") })
	e.equal("whether the second client gets it", granted(e.call, "b"), false)
}

// controllers makes an operator's requests to them, none of which may change the cluster.
func (e *exercise) controllers() {
	if e.cluster == nil {
		return
	}
	conn := e.connectTo(variant(e.step, e.nodes()...).ip + controllerPort)
	defer conn.Close()
	call := callOn(conn, responseTime)
	update := func(text string) response { return call(wire.RequestUpdateControllerConfig, nil, []byte(text)) }
	e.hasCode("a change of a setting", update("notifyBrokerRoleChanged=true"), wire.ResponseSuccess)
	e.hasCode("a change of a fixed setting", update("enableElectUncleanMaster=true\nlistenPort=1"), wire.ResponseNoPermission)
	settings := e.hasCode("a query for the settings", call(wire.RequestGetControllerConfig, nil, nil), wire.ResponseSuccess)
	e.equal("whether a rejected change is in effect", strings.Contains(string(settings.Body), "enableElectUncleanMaster=true"), false)
	if !e.node.isOn("acl") { // or else only nodes may make an unknown request
		e.hasCode("a broker's request", call(wire.RequestGetAllTopicConfig, nil, nil), wire.ResponseRequestCodeNotSupported)
	}
	e.hasCode("an election of replica 0", call(wire.RequestControllerElectMaster,
		&wire.ElectMasterRequestHeader{BrokerName: brokerName, DesignateElect: true}, nil), wire.ResponseControllerInvalidRequest)

	for _, h := range []wire.CleanControllerBrokerDataRequestHeader{
		{BrokerName: brokerName}, {BrokerName: brokerName, BrokerIDs: "first"}, {BrokerName: "unknown", BrokerIDs: "1;2"},
	} {
		e.await(fmt.Sprintf("whether the leader refuses to remove %+v", h), true, func() any {
			refused := false
			for _, n := range e.nodes() {
				r := e.ask(n.ip+controllerPort, wire.RequestCleanBrokerData, &h, nil)
				e.equal("the success of a removal of living replicas", r.ok(), false)
				refused = refused || r.code == wire.ResponseControllerInvalidCleanBrokerMetadata
			}
			return refused
		})
	}
}
