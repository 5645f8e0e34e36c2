package namesrv

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"peregrine/wire"
	"peregrine/wire/wiretest"
)

// Replays requests captured from a 5.5.0 name server and compares the shape of the responses.
func TestResponseShapesMatchApache(t *testing.T) {
	exchanges, err := wiretest.Load("testdata/frames.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	tables := []string{"table", "brokerAddrTable", "clusterAddrTable", "brokerAddrs", "filterServerTable"}
	// The capture is not chronological, so replay unregistrations last.
	slices.SortStableFunc(exchanges, func(a, b wiretest.Exchange) int { return isUnregister(a) - isUnregister(b) })
	servers := map[string]*Server{}
	compared := 0
	for _, e := range exchanges {
		if e.Response == nil {
			continue
		}
		s := servers[e.Client]
		if s == nil {
			s = newServer(t, nil)
			self := Embedded{Cluster: "DefaultCluster", Broker: "broker-a", Addr: "127.0.0.1:11911", HAAddr: "127.0.0.1:11912"}
			if strings.HasPrefix(e.Client, "broker") { // it registers under these names itself
				self.Broker, self.Addr = "broker-b", "127.0.0.1:12911"
			}
			s.RegisterEmbedded(self, routedTopics(t, exchanges, e.Client), wire.DataVersion{Counter: 1})
			servers[e.Client] = s
		}
		request, err := wiretest.Decode(e.Request)
		if err != nil {
			t.Fatal(err)
		}
		reply := s.Process(request, e.Client, netip.MustParseAddrPort("127.0.0.1:40000"))
		response, err := wiretest.Decode(wire.AppendReply(nil, request.Encoding, request.Opaque, &reply))
		if err != nil {
			t.Fatal(err)
		}
		if response.Encoding != request.Encoding || response.Opaque != request.Opaque || !response.IsResponse() {
			t.Errorf("%s, code %d: wrong encoding, opaque or flag in the response", e.Client, e.Code)
		}
		want, err := wiretest.Decode(e.Response)
		if err != nil {
			t.Fatal(err)
		}
		compared++
		if got, want := wiretest.Shape(response, tables...), wiretest.Shape(want, tables...); got != want {
			t.Errorf("%s, code %d:\n got %s\nwant %s", e.Client, e.Code, got, want)
		}
	}
	if compared < 40 {
		t.Errorf("only %d exchanges", compared)
	}
}

func isUnregister(e wiretest.Exchange) int {
	if wire.RequestCode(e.Code) == wire.RequestUnregisterBroker {
		return 1
	}
	return 0
}

// routedTopics returns the topics for which the captured server had a route.
func routedTopics(t *testing.T, exchanges []wiretest.Exchange, client string) []wire.TopicConfig {
	topics := []wire.TopicConfig{{TopicName: "broker-a", Perm: 7, ReadQueueNums: 1, WriteQueueNums: 1},
		{TopicName: "DefaultCluster", Perm: 7, ReadQueueNums: 16, WriteQueueNums: 16}}
	for _, e := range exchanges {
		if e.Client != client || e.Response == nil || wire.RequestCode(e.Code) != wire.RequestGetRouteInfoByTopic {
			continue
		}
		request, err := wiretest.Decode(e.Request)
		if err != nil {
			t.Fatal(err)
		}
		want, err := wiretest.Decode(e.Response)
		if err != nil {
			t.Fatal(err)
		}
		if topic, ok := request.GetExt("topic"); ok && want.Code == 0 {
			topics = append(topics, wire.TopicConfig{TopicName: strings.Clone(string(topic)), Perm: 6, ReadQueueNums: 4, WriteQueueNums: 4})
		}
	}
	return topics
}

func TestCodesMatchSupportedTable(t *testing.T) {
	var want []wire.RequestCode
	for _, row := range wire.SupportedCodes() {
		if row.ServedBy == wire.ByNamesrv {
			want = append(want, row.Code)
		}
	}
	got := newServer(t, nil).Codes()
	if len(got) != len(want) {
		t.Fatalf("serves %v, the table has %v", got, want)
	}
	for i := range got {
		if got[i] != want[i] {
			t.Errorf("serves %v, the table has %v", got, want)
			break
		}
	}
}
