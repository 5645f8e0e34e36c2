package harness

import (
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"testing"
	"time"

	"peregrine/broker"
	"peregrine/broker/cluster"
	"peregrine/broker/front/gateway"
	"peregrine/broker/front/remoting"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/testutil"
	"peregrine/node/namesrv"
	"peregrine/wire"
)

// DiscardedFile is a file of the name server that keeps nothing.
type DiscardedFile struct{}

func (DiscardedFile) Load(func([]byte) error) ([]byte, error) { return nil, nil }
func (DiscardedFile) Save([]byte) error                       { return nil }

// Cluster is a name server, with which the test registers brokers.
type Cluster struct {
	t       *testing.T
	Namesrv *Client
	Options broker.Options // for its brokers and proxies
}

// NewNamesrv returns a name server for Options.Nameserver, which saves nothing.
func NewNamesrv(t testing.TB) remoting.Nameserver {
	routes, err := namesrv.New(namesrv.Options{KV: DiscardedFile{}, Settings: DiscardedFile{}, Ledgers: budget.Limited(1 << 20),
		Logger: slog.New(slog.DiscardHandler), Now: Now})
	if err != nil {
		t.Fatal(err)
	}
	return routes
}

// NewCluster returns a cluster without members. They will get o, and the name server has o.TLS.
func NewCluster(t *testing.T, o broker.Options) *Cluster {
	addr := Start(t, WithOptions(broker.Options{Nameserver: NewNamesrv(t), TLS: o.TLS})).NamesrvAddr()
	o.NameServers = func() []string { return []string{addr} }
	o.Security.Network = testutil.NetworkOf(t)
	return &Cluster{t, Dial(t, addr, wire.EncodingJSON), o}
}

// Register lists a master that has the topic T.
func (c *Cluster) Register(name, addr string) {
	h := wire.RegisterBrokerRequestHeader{BrokerName: name, BrokerAddr: addr, ClusterName: "DefaultCluster", HAServerAddr: addr}
	c.Namesrv.MustCall(wire.RequestRegisterBroker, h, `{"topicConfigSerializeWrapper":{"dataVersion":{"counter":1},`+
		`"topicConfigTable":{"T":{"topicName":"T","perm":6,"readQueueNums":1,"writeQueueNums":1},"U":{"topicName":"U"}}}}`)
}

// InCluster registers the broker under a name, with the topic T for messages of any type.
func InCluster(c *Cluster, name string, e gateway.Endpoint) Option {
	settings := With("brokerName="+name, "enableMixedMessageType=true", "recallMessageEnable=true")
	return Combine(WithOptions(c.Options), WithEndpoint(e), settings, AfterStart(func(b *Broker) {
		b.AddTopic("T", "MIXED", 1)
		c.Register(name, b.Addr)
	}))
}

// Proxy has one address for both protocols.
type Proxy struct {
	*gateway.Gateway
	*Broker // only to connect to it
}

// StartProxy starts a gateway without a broker, which stops when the test ends.
func (c *Cluster) StartProxy(settings ...string) Proxy {
	port := testutil.FreePort(c.t)
	args := append([]string{"namesrvAddr=unused:1", "bindAddress=127.0.0.1", "remotingAccessAddr=proxy.example:80",
		"remotingListenPort=" + port}, settings...)
	cfg, _, err := config.Arguments{Settings: args}.LoadProxy(func(string) string { return "" }, os.ReadFile)
	if err != nil {
		c.t.Fatal(err)
	}
	log := &testutil.Log{}
	g := gateway.New(gateway.Options{Config: cfg, Cluster: cluster.New(c.Options.NameServers, c.Options.Security),
		Ledgers:  c.Options.Limits.NewLedgers(cfg),
		Security: c.Options.Security, Logger: slog.New(slog.NewTextHandler(io.MultiWriter(testLog{c.t}, log), nil))})
	if err := errors.Join(g.Prepare(gateway.Ports{}), g.Start(c.t.Context())); err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = g.Stop(time.Second) })
	return Proxy{g, &Broker{T: c.t, Log: log, GRPCTarget: net.JoinHostPort("127.0.0.1", port)}}
}
