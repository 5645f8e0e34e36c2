package namesrv

import (
	"fmt"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"peregrine/wire"
)

func registerState(t *testing.T, s *Server, broker, addr string, stateVersion int) wire.Reply {
	body := fmt.Sprintf(`{"topicConfigSerializeWrapper":{"dataVersion":{"stateVersion":%d},"topicConfigTable":{"T1":{},"X":{}}}}`,
		stateVersion)
	return send(t, s, addr, 103, body, "brokerName", broker, "brokerAddr", addr,
		"clusterName", "DefaultCluster", "haServerAddr", "", "brokerId", "0")
}

func TestEmbeddedBrokerCannotBeClaimed(t *testing.T) {
	s := embeddedServer(t, nil)
	want := string(send(t, s, 1, 105, "", "topic", "T1").Body)
	for _, c := range [][2]string{{"broker-a", "6.6.6.6:1"}, {"other", "10.0.0.1:10911"}, {"broker-a", "10.0.0.1:10911"}} {
		expect(t, "register", registerState(t, s, c[0], c[1], 1), 16, "belongs to", "")
		expect(t, "unregister", send(t, s, 1, 104, "", "brokerName", c[0], "brokerAddr", c[1],
			"clusterName", "DefaultCluster", "brokerId", "0"), 16, "belongs to", "")
		s.ConnClosed(c[1])
	}
	expect(t, "topic", send(t, s, 1, 217, `{"queueDatas":[{"brokerName":"broker-a","perm":0}]}`, "topic", "T1"), 16, "belongs to", "")
	expect(t, "route", send(t, s, 1, 105, "", "topic", "T1"), 0, "", want)
}

func TestHigherStateVersionKeepsTheBrokerID(t *testing.T) {
	s := newServer(t, nil)
	registerState(t, s, "b", "1.1.1.1:1", 2)
	registerState(t, s, "b", "1.1.1.2:1", 1)
	expect(t, "after a stale master", send(t, s, 1, 105, "", "topic", "X"), 0, "", `{"0":"1.1.1.1:1"}`)
	registerState(t, s, "b", "1.1.1.2:1", 3)
	s.ConnClosed("1.1.1.1:1")
	expect(t, "after a new master", send(t, s, 1, 105, "", "topic", "X"), 0, "", `{"0":"1.1.1.2:1"}`)
}

func TestClosedConnectionsLeaveNoState(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		s := newServer(t, nil)
		pick := func() string { return rapid.SampledFrom([]string{"0", "1", "2"}).Draw(rt, "") }
		for range 30 {
			code := rapid.SampledFrom([]wire.RequestCode{103, 103, 103, 104, 205, 216, 217}).Draw(rt, "code")
			body := fmt.Sprintf(`{"queueDatas":[{"brokerName":%q}],"topicConfigSerializeWrapper":`+
				`{"dataVersion":{"stateVersion":%s},"topicConfigTable":{%q:{},%q:{}}}}`, pick(), pick(), pick(), pick())
			send(t, s, pick(), code, body, "brokerName", pick(), "brokerAddr", pick(), "clusterName", pick(),
				"haServerAddr", "", "brokerId", pick(), "topic", pick())
		}
		for _, conn := range []string{"0", "1", "2"} {
			s.ConnClosed(conn)
		}
		if r := s.routes; len(r.topics)+len(r.brokers)+len(r.live)+len(r.byConn) != 0 || r.pairs != 0 || r.bytes != 0 {
			rt.Fatalf("%+v", r)
		}
	})
}

func TestLargestBrokerLosesItsNewestRoutes(t *testing.T) {
	s := embeddedServer(t, nil)
	topics := func(n int) (names []string) {
		for i := range n {
			names = append(names, fmt.Sprint("N", i))
		}
		return names
	}
	expect(t, "large", register(t, s, "a", "large", "1.1.1.1:1", 0, 1, append(topics(10), "%RETRY%g")), 0, "", "")
	expect(t, "oversized", register(t, s, "a", "large", "1.1.1.1:1", 0, 1, topics(5000)), 0, "", "")
	expect(t, "small", register(t, s, "b", "small", "1.1.1.2:1", 0, 1, topics(100)), 0, "", "")
	routes := &s.routes
	if s.remoteBytes() > s.memory.Max() || len(routes.brokers["small"].topics) != 100 || len(routes.topics["N9"]) != 2 ||
		routes.topics["%RETRY%g"] != nil {
		t.Errorf("%d bytes; an old topic has the routes %v", s.remoteBytes(), routes.topics["N9"])
	}
	for i := range brokersPerConnMax + 1 {
		if r := register(t, s, "c", fmt.Sprint(i), fmt.Sprint(i), 0, 1, nil); (r.Code == 0) != (i < brokersPerConnMax) {
			t.Errorf("broker %d of one connection: code %d", i, r.Code)
		}
	}
}

func TestAcceptedKeyValuesSurviveRestart(t *testing.T) {
	f := &fixture{}
	s := newServer(t, f)
	for _, text := range []string{"$ref", "@type", "$", "", `"`, "plain"} {
		send(t, s, 1, 100, "", "namespace", text, "key", text, "value", text)
		send(t, s, 1, 100, "", "namespace", "NS", "key", text, "value", "$")
		if got := newServer(t, f).kv; !maps.EqualFunc(got, s.kv, maps.Equal) {
			t.Fatalf("after %q: loaded %v, want %v", text, got, s.kv)
		}
	}
	expect(t, "plain", send(t, s, 1, 219, "", "namespace", "plain"), 0, "", `{"plain":"plain"}`)
}

func TestScanIntervalChangesAtRunTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{}
		s := newServer(t, f)
		register(t, s, "c", "b", "1.1.1.1:1", 0, 1, []string{"X1", "X2"})
		f.now = brokerExpiry + 1
		go s.Run(t.Context())
		synctest.Wait()
		expect(t, "update", send(t, s, 1, 318, "scanNotActiveBrokerInterval=60000"), 0, "", "")
		time.Sleep(59 * time.Second)
		expect(t, "before the scan", send(t, s, 1, 105, "", "topic", "X1"), 0, "", "1.1.1.1")
		time.Sleep(2 * time.Second)
		expect(t, "after the scan", send(t, s, 1, 105, "", "topic", "X1"), 17, "No topic", "")
		expect(t, "after a restart", send(t, newServer(t, f), 1, 319, ""), 0, "", "scanNotActiveBrokerInterval=60000\n")
	})
}
