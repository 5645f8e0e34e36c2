package node

import (
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// This is how a test container publishes its mapped port.
func TestAdvertisedAddressChangesAtRunTime(t *testing.T) {
	proxyPort := testutil.FreePort(t)
	s := startServer(t, "remotingListenPort="+proxyPort)
	s.createTopics("T")
	expectRoute := func(addr, want string) {
		t.Helper()
		conn, err := client.Dial(addr, wire.EncodingJSON, time.Minute)
		s.check(err)
		defer conn.Close()
		route := s.do(conn, client.Request{Code: wire.RequestGetRouteInfoByTopic, Header: wire.TopicRequestHeader{Topic: "T"}})
		if !strings.Contains(string(route.Body), `"`+want+`"`) {
			t.Errorf("the route from %s lacks %s: %s", addr, want, route.Body)
		}
	}
	namesrv, proxy := s.nameServer, "127.0.0.1:"+proxyPort
	expectRoute(proxy, proxy)
	for _, setting := range []string{"brokerIP1=mapped.example", "listenPort=27911", "brokerPermission=6"} {
		s.call(wire.RequestUpdateBrokerConfig, nil, setting)
	}
	for _, setting := range []string{"brokerIP1=", "brokerIP1=a b", "listenPort=0", "listenPort=" + proxyPort} {
		response, err := s.conn.Do(client.Request{Code: wire.RequestUpdateBrokerConfig, Body: []byte(setting)}, time.Minute)
		if err != nil || wire.ResponseCode(response.Code) != wire.ResponseInvalidParameter {
			t.Errorf("%s: %v, %v", setting, response, err)
		}
	}
	expectRoute(namesrv, "mapped.example:27911")
	expectRoute(proxy, "mapped.example:"+proxyPort)
	s.conn = s.dial()
	s.send("T", 0, "the old port still serves")
	s.grpcRoundTrip("c", "G", "T")
}
