package fetch

import (
	"fmt"
	"testing"

	"peregrine/broker/internal/brokertest"
	"peregrine/broker/tables/clients"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// A consumer that has skipped the heartbeat with its new version must not stay outdated forever.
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
	if err := pull(); err != nil {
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

// A consumer checks tags itself, but does not evaluate SQL92.
func TestPullAheadOfItsHeartbeatIsServedOnlyIfItsConsumerFilters(t *testing.T) {
	p := brokertest.Open(t, faultfs.New(), "enablePropertyFilter=true")
	s := New(Options{Config: p.Config, Store: p.Store, Topics: p.Topics, Groups: p.Groups, Clients: p.Clients, Offsets: p.Offsets,
		Polls: p.Polls, Stats: p.Stats, MemoryBytes: 1 << 30})
	subscribe := func(expressionType, expression string, version int64) {
		subscription := wire.SubscriptionData{Topic: "T", ExpressionType: expressionType, SubString: expression, SubVersion: version}
		consumer := wire.ConsumerData{GroupName: "G", SubscriptionDataSet: []wire.SubscriptionData{subscription}}
		p.Clients.Heartbeat(&clients.Heartbeat{Client: clients.Client{Conn: 1}, Consumers: []wire.ConsumerData{consumer}})
	}
	var r Request
	outcome := func(_ int32, err *wire.Error) string {
		switch {
		case err != nil:
			return fmt.Sprint("code ", int(err.Code))
		case r.filter.All():
			return "all messages"
		}
		return "filtered"
	}
	pull := func(expressionType string) string {
		h := wire.PullMessageHeader{ConsumerGroup: []byte("G"), Topic: []byte("T"), SubVersion: 2, ExpressionType: []byte(expressionType)}
		return outcome(s.Accept(&h, false, &r))
	}
	for _, c := range []struct{ knownType, known, pullType, want string }{
		{"TAG", "*", "TAG", "all messages"},
		{"TAG", "A", "TAG", "all messages"},
		{"TAG", "A", "", "all messages"},
		{"TAG", "*", "SQL92", "code 25"},
		{"SQL92", "n > 1", "SQL92", "code 25"},
		{"SQL92", "n > 1", "", "code 25"},
	} {
		subscribe(c.knownType, c.known, 1)
		testutil.Equal(t, fmt.Sprintf("a pull of type %q after a heartbeat with %q", c.pullType, c.known), pull(c.pullType), c.want)
	}

	subscribe("TAG", "A", 1)
	pull("TAG")
	testutil.Equal(t, "a held pull before its heartbeat", outcome(s.Revalidate(&r)), "all messages")
	subscribe("TAG", "B", 2)
	testutil.Equal(t, "a held pull after its heartbeat", outcome(s.Revalidate(&r)), "filtered")
}

func TestMemberWithOnlyAFingerprintFiltersItsTagsItself(t *testing.T) {
	f := open(t, faultfs.New(), "enablePropertyFilter=true")
	f.put("ab")
	heartbeat := func(conn clients.ConnID, subscriptions ...wire.SubscriptionData) {
		f.clients.Heartbeat(&clients.Heartbeat{Client: clients.Client{Conn: conn, ID: fmt.Sprint(conn)}, Fingerprint: 7,
			Consumers: []wire.ConsumerData{{GroupName: "G", SubscriptionDataSet: subscriptions}}, WithoutSub: subscriptions == nil})
	}
	tags := func(expression string) wire.SubscriptionData {
		subscription, _ := wire.BuildSubscription("T", expression, "TAG")
		subscription.SubVersion = 5
		return subscription
	}
	pull := func(conn clients.ConnID, expressionType string) (*Request, *wire.Error) {
		r := &Request{Conn: conn}
		_, err := f.Accept(&wire.PullMessageHeader{ConsumerGroup: []byte("G"), Topic: []byte("T"), MaxMsgNums: 32, SubVersion: 1,
			ExpressionType: []byte(expressionType)}, false, r)
		return r, err
	}

	heartbeat(1)
	for conn, expressionTypes := range map[clients.ConnID][]string{1: {"SQL92", ""}, 2: {"TAG"}} {
		for _, expressionType := range expressionTypes {
			if _, err := pull(conn, expressionType); err == nil || err.Code != wire.ResponseSubscriptionNotExist {
				t.Errorf("a pull of type %q on connection %d: %v", expressionType, conn, err)
			}
		}
	}
	held, err := pull(1, "TAG")
	if err != nil {
		t.Fatal(err)
	}
	expect := func(want string) {
		t.Helper()
		if _, err := f.Revalidate(held); err != nil {
			t.Fatal(err)
		}
		f.expect(held, store.NonBlocking, want)
	}
	expect("0 FOUND [ab] 2")
	heartbeat(2, tags("b"))
	expect("0 FOUND [ab] 2")
	heartbeat(2, tags("a"))
	heartbeat(1, tags("a"))
	expect("0 FOUND [a] 2")
}

func TestBroadcastingPushConsumerMovesInPlace(t *testing.T) {
	for _, c := range []struct {
		model, consumeType string
		isOldJava, isSlave bool
		offset             int64
		want               string
	}{
		{wire.ModelBroadcasting, wire.ConsumePassively, false, false, -1, "20 OFFSET_TOO_SMALL [] 0"},
		{wire.ModelBroadcasting, wire.ConsumePassively, true, false, 9, "20 OFFSET_OVERFLOW_BADLY [] 2"},
		{wire.ModelBroadcasting, wire.ConsumePassively, false, false, 9, "21 OFFSET_OVERFLOW_BADLY [] 2"},
		{wire.ModelBroadcasting, wire.ConsumePassively, true, true, 9, "20 OFFSET_OVERFLOW_BADLY [] 9"},
		{wire.ModelBroadcasting, wire.ConsumeActively, true, false, -1, "21 OFFSET_TOO_SMALL [] 0"},
		{wire.ModelClustering, wire.ConsumePassively, true, false, -1, "21 OFFSET_TOO_SMALL [] 0"},
	} {
		f := open(t, faultfs.New(), "slaveReadEnable=true")
		f.put("ab")
		f.clients.Heartbeat(&clients.Heartbeat{Client: clients.Client{Conn: 1},
			Consumers: []wire.ConsumerData{{GroupName: "G", MessageModel: c.model, ConsumeType: c.consumeType}}})
		h := brokertest.PullHeader("T", 0, c.offset, "*")
		h.ConsumerGroup = []byte("G")
		h.IsFromOldJava = c.isOldJava
		r := f.accept(h)
		f.slave.Store(c.isSlave)
		f.expect(r, store.NonBlocking, c.want)
	}
}
