package node

import (
	"net"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"peregrine/broker"
	"peregrine/broker/tables/topics"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/netio"
	"peregrine/node/namesrv"
	"peregrine/node/namesrv/registrar"
	"peregrine/wire"
)

// successorWait is how long a former master stays in the routes as the master, if its successor
// does not register. Until then, producers still have a master to send to.
const successorWait = 5 * time.Second

// chooseNamesrv decides whether to run the embedded name server, unless peregrine.namesrvListen is
// set. If namesrvAddr names name servers, the embedded name server runs only if its own address is
// among them and no other process has that port.
func (n *Node) chooseNamesrv() {
	servers := n.cfg.NameServers()
	if n.explicit("peregrine.namesrvListen") || !n.cfg.NamesNameServers() {
		return
	}
	if n.cfg.Dev && n.origins["namesrvAddr"].Rank <= config.FromFile {
		// In development mode, keep the embedded name server, so that a taken port fails the start.
		// Otherwise this broker could register with whatever has the port, which may be the name
		// server of a production cluster.
		return
	}
	addr, _ := n.cfg.NamesrvAddrToListen()
	if !slices.ContainsFunc(servers, n.cfg.IsEmbeddedNamesrv) || netio.ProbeAddrs([]string{addr}) != nil {
		n.cfg.NamesrvListen = config.Off
		return
	}
	n.logger.Info("serving the local address in namesrvAddr with the embedded name server", "addr", addr,
		"hint", "set peregrine.namesrvListen=off if a separate name server will use this port")
}

// registration keeps the broker registered with the embedded and the external name servers. It
// stays when a change of role replaces the broker, because a name server drops the routes of a
// connection that ends.
type registration struct {
	*registrar.Registrar
	live     *config.Live
	started  *config.Config                // as of the start, which has opened the ports
	embedded *namesrv.Server               // nil without one
	broker   atomic.Pointer[broker.Broker] // the latest; set before the first call of register

	mu        loop.Mutex // guards the fields below; held while name servers respond
	identity  namesrv.Embedded
	listed    int  // calls of list; 0 until the broker has a role and accepts clients
	withdrawn bool // withdraw has been called since the last call of list
}

func (n *Node) newRegistration() *registration {
	r := &registration{live: n.live, started: n.cfg, embedded: n.namesrv, identity: namesrv.Embedded{
		Cluster: n.cfg.BrokerClusterName, Broker: n.cfg.BrokerName, ID: n.cfg.BrokerId, Addr: n.addr, Zone: n.cfg.Zone,
		HAAddr: net.JoinHostPort(n.cfg.BrokerIP2, strconv.Itoa(n.cfg.HAPort())), Elected: n.cfg.EnableControllerMode,
	}}
	ownHosts := []string{"127.0.0.1"}
	if gateways := readContainerNetwork().gateways; config.InImage() && len(gateways) > 0 {
		ownHosts = append(ownHosts, gateways[0].String()) // there a container finds the published ports
	}
	id := &r.identity
	r.Registrar = registrar.New(registrar.Options{
		Cluster: id.Cluster, Broker: id.Broker, Addr: id.Addr, HAAddr: id.HAAddr, Zone: id.Zone, Logger: n.logger,
		Security:  n.security.ForNodes(),
		Topics:    func() ([]wire.TopicConfig, wire.DataVersion) { return r.broker.Load().Topics() },
		IsServing: r.isServing, OwnHosts: ownHosts,
	})
	return r
}

// isServing is false for a master that registers while it waits for its slaves. Such a master has
// yet to apply the end of its log and the catalog to its topics.
func (r *registration) isServing() bool { return r.broker.Load().IsMaster() }

// register lists the broker under an id with all name servers.
func (r *registration) register(id int64) {
	r.registerEmbedded(id)
	r.list()
}

func (r *registration) registerEmbedded(id int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.identity.ID = id
	r.renewEmbedded()
}

// renewEmbedded registers the broker and its topics with the embedded name server, if there is one.
// The caller holds mu.
func (r *registration) renewEmbedded() {
	if r.embedded != nil {
		r.identity.IsServing = r.isServing()
		r.broker.Load().WithTopics(func(configs []wire.TopicConfig, version wire.DataVersion) {
			r.embedded.RegisterEmbedded(r.identity, configs, version)
		})
	}
}

// list registers the whole topic table with the external name servers.
func (r *registration) list() {
	r.mu.Lock()
	r.listed++
	r.withdrawn = false
	r.mu.Unlock()
	r.configure()
}

// stepDown gives a former master its id as a slave. It passes requests on to its successor, so each
// name server keeps it as the master until that one has registered there. A producer that got a
// route without a master would fail all sends until its next refresh, 30 s later.
func (r *registration) stepDown(id int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.listed == 0 || r.identity.ID != 0 {
		return
	}
	r.identity.ID = id
	if r.embedded != nil {
		r.embedded.StepDownEmbedded(id, successorWait)
	}
	r.StepDown(id, successorWait)
}

// unregister ends the registration with the external name servers, if a store was ever opened.
func (n *Node) unregister() {
	if n.registrar != nil {
		n.registrar.Stop()
	}
}

// withdraw removes the broker from all name servers until the next call of register.
func (r *registration) withdraw() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.withdrawn = true
	if r.embedded != nil {
		r.embedded.UnregisterEmbedded()
	}
	r.Withdraw()
}

// move lists the broker at the address that an administrator has set. The caller holds mu.
func (r *registration) move(c *config.Config, addr string) {
	r.identity.Addr = addr
	r.broker.Load().Gateway().Advertise(c)
	r.Move(addr)
	if !r.withdrawn {
		r.renewEmbedded()
	}
}

// configure passes the present configuration, such as the list of name servers and the advertised
// address, on to the registration. It reads the configuration under the lock, so that a concurrent
// call with older values cannot undo a change.
func (r *registration) configure() {
	r.mu.Lock()
	defer r.mu.Unlock()
	c := r.live.Get()
	if addr := c.Advertised.HostPort(c.ListenPort); addr != r.identity.Addr {
		r.move(c, addr)
	}
	if r.listed == 0 || r.withdrawn {
		return
	}
	r.Configure(registrar.Settings{
		Addrs:      slices.DeleteFunc(c.NameServers(), r.started.IsEmbeddedNamesrv),
		ID:         r.identity.ID,
		Generation: r.listed,
		LookupAll:  c.FetchNameSrvAddrByDnsLookup,
		AlwaysFull: c.EnableSingleTopicRegister,
		Period:     time.Duration(c.RegisterNameServerPeriod) * time.Millisecond,
		Timeout:    time.Duration(c.RegisterBrokerTimeoutMills) * time.Millisecond,
	})
}

// findMaster returns the addresses of the master of this broker name as the name servers list it,
// for a slave to connect to. It is broker.Replication.FindMaster.
func (r *registration) findMaster() (addr, haAddr string) {
	if addr, haAddr = r.Master(); addr == "" && r.embedded != nil {
		return r.embedded.MasterOf(r.identity.Broker)
	}
	return addr, haAddr
}

// registrars passes topic changes to each of its elements.
type registrars []topics.Registrar

func (all registrars) TopicsChanged(changed []wire.TopicConfig, version wire.DataVersion) {
	for _, r := range all {
		r.TopicsChanged(changed, version)
	}
}

func (all registrars) TopicDeleted(name string, version wire.DataVersion) {
	for _, r := range all {
		r.TopicDeleted(name, version)
	}
}

func (all registrars) AwaitRoutes() {
	for _, r := range all {
		r.AwaitRoutes()
	}
}
