package namesrv

import (
	"errors"
	"testing"
	"time"

	"peregrine/wire"
)

func registerReplica(s *Server, id int64) {
	s.RegisterEmbedded(Embedded{Cluster: "C", Broker: "a", Addr: "self:1", ID: id, Elected: true},
		[]wire.TopicConfig{{TopicName: "T"}}, wire.DataVersion{})
}

func askRoute(t *testing.T, s *Server, ext ...string) wire.Reply {
	return send(t, s, "client", wire.RequestGetRouteInfoByTopic, "", append(ext, "topic", "T")...)
}

func TestAFormerMasterWaitsForItsSuccessor(t *testing.T) {
	f := new(fixture)
	s := newServer(t, f)
	registerReplica(s, 0)
	s.StepDownEmbedded(2, time.Second)
	f.now += 1000
	s.Scan(time.UnixMilli(int64(f.now)))
	expect(t, "without a successor", askRoute(t, s), wire.ResponseSuccess, "", `{"2":"self:1"}`)

	registerReplica(s, 0)
	s.StepDownEmbedded(2, time.Second)
	registerReplica(s, 2)
	expect(t, "before the successor", askRoute(t, s), wire.ResponseSuccess, "", `{"0":"self:1"}`)
	s.addBroker(new(call), &registration{cluster: "C", broker: "a", addr: "next:1", conn: "next"})
	s.Stopping()
	s.ConnClosed("next")
	expect(t, "with the successor", askRoute(t, s), wire.ResponseSuccess, "", `{"0":"next:1","2":"self:1"}`)
}

func TestWarmUpGivesNoRouteWithoutAMaster(t *testing.T) {
	s := newServer(t, nil)
	var route *wire.TopicRouteData
	err := errors.New("no response")
	s.BeginWarmUp("a", func(string) (*wire.TopicRouteData, error) { return route, err })
	expect(t, "a source that fails", askRoute(t, s), wire.ResponseSystemError, "not ready", "")
	err = nil
	registerReplica(s, 2)
	expect(t, "no source", askRoute(t, s), wire.ResponseSystemError, "not ready", "")
	route = &wire.TopicRouteData{BrokerDatas: []wire.BrokerData{{BrokerName: "a", BrokerAddrs: map[int64]string{0: "next:1"}}}}
	expect(t, "a source", askRoute(t, s), wire.ResponseSuccess, "", `{"0":"next:1"}`)
	expect(t, "a relayed request", askRoute(t, s, "relayed", "true"), wire.ResponseSystemError, "not ready", "")
	s.EndWarmUp()
	expect(t, "afterwards", askRoute(t, s), wire.ResponseSuccess, "", `{"2":"self:1"}`)
}
