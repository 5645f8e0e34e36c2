package fetch

import (
	"testing"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/tables/clients"
	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// A consumer that has skipped the heartbeat with its new version must not be rejected forever.
func TestOutdatedSubscriptionIsRequestedAgain(t *testing.T) {
	p := brokertest.Open(t, faultfs.New())
	s := New(Options{Config: p.Config, Store: p.Store, Topics: p.Topics, Groups: p.Groups, Clients: p.Clients, Offsets: p.Offsets,
		Polls: p.Polls, Stats: p.Stats, MemoryBytes: 1 << 30})
	heartbeat := func(conn clients.ConnID, version int64) (subChange bool) {
		consumer := wire.ConsumerData{GroupName: "G"}
		if version > 0 {
			consumer.SubscriptionDataSet = []wire.SubscriptionData{{Topic: "T", SubString: "*", SubVersion: version}}
		}
		return p.Clients.Heartbeat(&clients.Heartbeat{Client: clients.Client{Conn: conn}, Consumers: []wire.ConsumerData{consumer},
			Fingerprint: 7, WithoutSub: version == 0})
	}
	pull := func() *wire.Error {
		_, err := s.Accept(&wire.PullMessageHeader{ConsumerGroup: []byte("G"), Topic: []byte("T"), SubVersion: 2}, false, new(Request))
		return err
	}
	if heartbeat(1, 1) || heartbeat(2, 1) || heartbeat(1, 0) {
		t.Fatal("subscriptions are requested without cause")
	}
	if err := pull(); err == nil || err.Code != wire.ResponseSubscriptionNotLatest {
		t.Fatalf("pull: %v", err)
	}
	heartbeat(2, 1) // another member's subscriptions do not help
	if !heartbeat(1, 0) {
		t.Fatal("the subscriptions are not requested")
	}
	if heartbeat(1, 2) || heartbeat(1, 0) || pull() != nil {
		t.Error("the new version has no effect")
	}
}
