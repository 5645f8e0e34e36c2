package admin

import (
	"testing"
	"time"

	"peregrine/admin/admintest"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// listed has the addresses of the replicas, by broker name and id.
type listed map[string]map[int64]string

// nameServerWith starts a name server on which each broker name has the topic T, and a topic with
// its own name.
func nameServerWith(t *testing.T, brokers listed, h wire.DepartedHeader) *admintest.Server {
	info := wire.ClusterInfo{BrokerAddrTable: map[string]wire.BrokerData{}}
	var route wire.TopicRouteData
	var topics wire.TopicList
	routeReply := wire.Reply{Code: wire.ResponseTopicNotExist}
	for name, addrs := range brokers {
		info.BrokerAddrTable[name] = wire.BrokerData{BrokerName: name, BrokerAddrs: addrs}
		route.BrokerDatas = append(route.BrokerDatas, info.BrokerAddrTable[name])
		route.QueueDatas = append(route.QueueDatas, wire.QueueData{BrokerName: name})
		routeReply = wire.Reply{Body: route.Append(nil, true)}
		topics.TopicList = append(topics.TopicList, "T", name)
	}
	return admintest.NewServer(t, map[wire.RequestCode]wire.Reply{
		wire.RequestGetBrokerClusterInfo:          {Header: h, Body: wire.EncodeBody(info)},
		wire.RequestGetRouteInfoByTopic:           routeReply,
		wire.RequestGetAllTopicListFromNameServer: {Body: wire.EncodeBody(topics)},
	})
}

func clientOf(t *testing.T, nameServers ...*admintest.Server) (c *Client, notes *string) {
	notes = new("")
	o := Options{Timeout: 30 * time.Second, Notify: func(text string) { *notes += text + "\n" }}
	for _, s := range nameServers {
		o.NameServers = append(o.NameServers, Server{Addr: s.Addr})
	}
	c = New(o)
	t.Cleanup(c.Close)
	return c, notes
}

func TestNameServerThatKnowsAPartOfTheCluster(t *testing.T) {
	var plain wire.DepartedHeader
	a, b := map[int64]string{0: "a:1"}, map[int64]string{0: "b:1"}
	whole := nameServerWith(t, listed{"a": a, "b": b}, plain)
	onlyA := nameServerWith(t, listed{"a": a}, wire.DepartedHeader{Departed: `{"c":["b"]}`})
	for name, pair := range map[string][2]*admintest.Server{
		"restarted":           {nameServerWith(t, nil, plain), whole},
		"all have left":       {nameServerWith(t, nil, wire.DepartedHeader{Departed: `{"c":["a","b"]}`}), whole},
		"one has left":        {onlyA, whole},
		"each knows one":      {onlyA, nameServerWith(t, listed{"b": b}, wire.DepartedHeader{Departed: `{"c":["a"]}`})},
		"only a slave of one": {nameServerWith(t, listed{"a": a, "b": {2: "slave:1"}}, plain), whole},
		"a former master":     {nameServerWith(t, listed{"a": a, "b": {0: "former:1"}}, wire.DepartedHeader{CutOff: true}), whole},
	} {
		for i, position := range []string{"first", "last"} {
			t.Run(name+"/"+position, func(t *testing.T) {
				c, notes := clientOf(t, pair[i], pair[1-i])
				addrsOf := func(brokers []Server) (addrs []string) {
					for _, b := range brokers {
						addrs = append(addrs, b.Addr)
					}
					return addrs
				}
				route, err := c.Route(t.Context(), "T")
				testutil.Must(t, err)
				testutil.Equal(t, "the route", addrsOf(BrokersOf(route)), []string{"a:1", "b:1"})
				brokers, err := c.Brokers(t.Context())
				testutil.Must(t, err)
				testutil.Equal(t, "the masters", addrsOf(brokers), []string{"a:1", "b:1"})
				topics, err := c.TopicNames(t.Context())
				testutil.Must(t, err)
				testutil.Equal(t, "the topics", topics, []string{"T", "a", "b"})
				testutil.Equal(t, "the warnings", *notes, "")
			})
		}
	}
}

func TestCompleteAnswerNeedsOneNameServer(t *testing.T) {
	second := admintest.NewServer(t, nil)
	c, _ := clientOf(t, admintest.NewServer(t, nil), second)
	_, err := c.Route(t.Context(), "T")
	testutil.Must(t, err)
	requests := second.Count(wire.RequestGetBrokerClusterInfo) + second.Count(wire.RequestGetRouteInfoByTopic)
	testutil.Equal(t, "the requests to the second name server", requests, 0)
}

func TestNewTopicThatTheFirstNameServerLacks(t *testing.T) {
	first := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestGetRouteInfoByTopic: {Code: wire.ResponseTopicNotExist}})
	c, _ := clientOf(t, first, admintest.NewServer(t, nil))
	_, err := c.Route(t.Context(), "T")
	testutil.Must(t, err)
}

// catalogMember starts a broker whose catalog has the broker names a and b.
func catalogMember(t *testing.T) *admintest.Server {
	return admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestGetCatalogStatus: {Body: []byte(`{"members":["a","b"]}`)}})
}

func TestBrokerThatARestartedNameServerLacksIsNotDown(t *testing.T) {
	addrs := map[int64]string{0: catalogMember(t).Addr}
	c, _ := clientOf(t, nameServerWith(t, listed{"a": addrs}, wire.DepartedHeader{}),
		nameServerWith(t, listed{"a": addrs, "b": addrs}, wire.DepartedHeader{}))
	testutil.Must(t, c.CheckComplete(t.Context()))
}

func TestNameServerThatIsCutOffIsNoReasonToRetire(t *testing.T) {
	c, _ := clientOf(t, nameServerWith(t, nil, wire.DepartedHeader{Departed: `{"c":["a"]}`, CutOff: true}))
	v, err := c.ClusterView(t.Context())
	testutil.Must(t, err)
	testutil.Contains(t, "the advice", v.RetireHint("a"), "list all name servers")
}

func TestSettingReachesASlaveThatIsCutOffThroughTheCatalog(t *testing.T) {
	slave := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestUpdateBrokerConfig: {Code: wire.ResponseSystemError}})
	c, notes := clientOf(t, nameServerWith(t, listed{"a": {0: catalogMember(t).Addr, 2: slave.Addr}}, wire.DepartedHeader{}))
	brokers, err := c.SettingBrokers(t.Context(), []string{"fileReservedTime"})
	testutil.Must(t, err)
	testutil.Must(t, c.CallAll(t.Context(), brokers, wire.RequestUpdateBrokerConfig, nil, nil))
	testutil.Contains(t, "the warnings", *notes, slave.Addr, "catalog")
}
