package admin

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"peregrine/internal/sysio"
	"peregrine/wire"
	"peregrine/wire/client"
)

// sessionBytesMax bounds the total size of the responses to a Session that reads. A Session runs in
// a broker's process and uses its memory. Neither the number of brokers nor the number of copies of
// a message is under its control.
const sessionBytesMax = 64 << 20

var errOverBudget = fmt.Errorf("the responses have more than %d MiB; choose a broker, or use the command line", sessionBytesMax>>20)

// responseBudget counts a Session's responses toward sessionBytesMax. A nil budget has no limit.
type responseBudget struct{ used atomic.Int64 }

func (b *responseBudget) take(bytes int) bool {
	return b == nil || b.used.Add(int64(bytes)) <= sessionBytesMax
}

// SessionOptions say how the web console reaches its cluster for one user.
type SessionOptions struct {
	Cluster     string
	Broker      string // if set, the only broker name to use
	NameServers []string
	Credentials wire.Credentials // the user's; they sign every request to a broker
	Timeout     time.Duration    // of each dial and request
	IsTenant    bool             // the user lacks Get on the cluster
	// DialBroker must return a connection that has no rights but the user's. A connection from
	// DialNamesrv may have the rights of this node. So the Session sends on it only the route
	// queries that are open to everyone, with the one exception of RemoveTopic. Both functions open
	// their sockets through network, which gives up early on a machine that is silent.
	DialBroker, DialNamesrv func(ctx context.Context, network sysio.Network, addr string) (net.Conn, error)
}

// Session is a Client within a server, for one request to the web console. It acts with the rights
// of its user, bounds the memory of the responses, and collects the warnings. Only View is safe for
// concurrent use.
type Session struct {
	*Client
	notes []string
	// signedLookups is Client.lookups with the user's credentials; see RemoveTopic.
	signedLookups *client.Pool
}

// NewSession connects to nothing yet. The caller must call Close.
func NewSession(o SessionOptions) *Session {
	c := &Client{options: Options{Cluster: o.Cluster, Broker: o.Broker, Timeout: o.Timeout}}
	c.budget = new(responseBudget)
	c.isTenant = o.IsTenant
	c.options.Security.Credentials = o.Credentials
	c.dialer = newDialer(nil, o.Timeout)
	c.dialer.hasConnected = true // a node's link to its own cluster is not the slow part
	dialBroker := func(ctx context.Context, addr string) (net.Conn, error) { return o.DialBroker(ctx, c.dialer, addr) }
	dialNamesrv := func(ctx context.Context, addr string) (net.Conn, error) { return o.DialNamesrv(ctx, c.dialer, addr) }
	c.pool = client.NewPool(client.PoolOptions{Security: c.options.Security, Dial: dialBroker,
		Timeout: o.Timeout, NoRedial: true, PhysicalQueues: true})
	c.lookups = client.NewPool(client.PoolOptions{Dial: dialNamesrv, Timeout: o.Timeout, NoRedial: true})
	for _, addr := range o.NameServers {
		c.options.NameServers = append(c.options.NameServers, Server{Addr: addr})
	}
	s := &Session{Client: c}
	s.signedLookups = client.NewPool(client.PoolOptions{Security: c.options.Security, Dial: dialNamesrv, Timeout: o.Timeout,
		NoRedial: true})
	c.options.Notify = s.AddNote
	return s
}

// Close closes the connections.
func (s *Session) Close() {
	s.pool.Close()
	s.lookups.Close()
	s.signedLookups.Close()
}

// RemoveTopic is Client.RemoveTopic. Deleting the route is the only change that a Session sends to
// the name servers, and it is signed so that they can check the user. A name server might trust
// this node's address instead. That does no harm, because the request is sent only after the
// brokers have let the user delete the topic.
func (s *Session) RemoveTopic(ctx context.Context, brokers []Server, topic string) error {
	s.lookups.Close()
	s.lookups = s.signedLookups
	s.removesRoute = len(brokers) > 0
	return s.Client.RemoveTopic(ctx, brokers, topic)
}

// AddNote adds a warning.
func (s *Session) AddNote(text string) { s.notes = append(s.notes, text) }

// Notes returns the warnings so far. They may quote a server, and are not escaped.
func (s *Session) Notes() []string { return slices.Clone(s.notes) }

// LiftResponseLimit removes sessionBytesMax for this Session. Call it before a change, which must
// not stop halfway. Memory stays bounded: a redrive may read any amount, but keeps only
// heldBytesMax at a time.
func (s *Session) LiftResponseLimit() { s.budget = nil }

func (c *Client) inSession() bool { return c.lookups != nil }

// connectInSession is connect without the advice about flags.
func (c *Client) connectInSession(b Server) (*client.Client, error) {
	pool := c.pool
	if b.Name == "" {
		pool = c.lookups
	}
	conn, err := pool.Get(context.Background(), b.Addr)
	if err != nil {
		return nil, fmt.Errorf("cannot connect to %s: %w", b, rootCause(err))
	}
	return conn, nil
}

// wouldActAsNode reports whether a Session must not send a request, because it would go to a name
// server with this node's rights rather than the user's. See SessionOptions.DialNamesrv.
func (c *Client) wouldActAsNode(b Server, code wire.RequestCode) bool {
	isRouteQuery := code == wire.RequestGetRouteInfoByTopic || code == wire.RequestGetBrokerClusterInfo
	isRemoval := code == wire.RequestDeleteTopicInNamesrv && c.removesRoute
	return c.inSession() && b.Name == "" && !isRouteQuery && !isRemoval
}

// Node is a replica of a broker.
type Node struct {
	Broker string `json:"broker"`
	ID     int64  `json:"id"` // 0 for a master
	Addr   string `json:"addr"`
}

// Nodes returns the registered replicas, by broker name and id.
func (s *Session) Nodes(ctx context.Context) ([]Node, error) {
	replicas, err := s.Registered(ctx)
	var nodes []Node
	for _, b := range replicas {
		nodes = append(nodes, Node{b.Name, b.ID, b.Addr})
	}
	return nodes, err
}

// View sends GET_CONSOLE_VIEW, and decodes the response into result with encoding/json. The type
// of result must bound the memory of its arrays.
func (s *Session) View(ctx context.Context, n Node, h wire.ConsoleViewRequestHeader, result any) error {
	return s.getJSON(ctx, Server{Name: n.Broker, Addr: n.Addr}, wire.RequestGetConsoleView, h, result)
}

// NameServerState says whether a name server responds.
type NameServerState struct {
	Addr string
	Err  error
}

// NameServerStates asks each name server, in the order of the options.
func (s *Session) NameServerStates(ctx context.Context) []NameServerState {
	states, _ := Each(s.NameServers(), func(server Server) (NameServerState, error) {
		_, err := s.Call(ctx, server, wire.RequestGetBrokerClusterInfo, nil, nil)
		return NameServerState{server.Addr, err}, nil
	})
	return states
}
