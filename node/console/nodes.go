package console

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"peregrine/admin"
	"peregrine/broker/replica/replicas"
	"peregrine/wire"
)

// replica is a master or a slave, alive or not.
type replica struct {
	admin.Node
	Self bool `json:"self"`
	Down bool `json:"down"`
	// LastSeen is when a node that is down was last known to be alive, in epoch ms, or 0.
	LastSeen int64     `json:"lastSeen,omitempty"`
	Overview *overview `json:"overview,omitempty"`
	Error    string    `json:"error,omitempty"`
}

// server is a controller or a name server.
type server struct {
	Addr  string `json:"addr"`
	State string `json:"state"` // down; up for a name server; leader, follower or nonvoter
	Error string `json:"error,omitempty"`
}

type election struct {
	Broker  string `json:"broker"`
	Time    int64  `json:"time"` // 0 if an older controller has held it
	Epoch   int32  `json:"epoch"`
	Master  string `json:"master"`
	Former  string `json:"former"` // "" for the first
	Cause   string `json:"cause"`
	Unclean bool   `json:"unclean"`
}

// nodeList is who belongs to the cluster, and who of them is alive.
type nodeList struct {
	Time        int64      `json:"time"`
	Replicas    []replica  `json:"replicas"`
	Controllers []server   `json:"controllers"`
	NameServers []server   `json:"nameServers"`
	Elections   []election `json:"elections"` // the newest first
	Notes       []string   `json:"notes,omitempty"`
}

// Cluster lists the replicas, controllers and name servers with their state, and the last
// elections. Every open page asks for it, so it sends nothing to the brokers that are registered.
func Cluster(r *Request) (any, error) {
	all := r.listNodes()
	for _, s := range r.session.NameServerStates(r.Context()) {
		all.NameServers = append(all.NameServers, serverOf(s.Addr, "up", s.Err))
	}
	slices.SortFunc(all.NameServers, func(a, b server) int { return cmp.Compare(a.Addr, b.Addr) })
	all.Notes = r.notes
	return all, nil
}

// Brokers lists all masters and slaves, each with its overview unless it is down.
func Brokers(r *Request) (any, error) {
	all := r.listNodes().Replicas
	eachOf(all, func(i int, node replica) {
		// Do not ask a node that is down. It would not respond, or another node that now has
		// its address would respond in its place.
		if node.Down {
			return
		}
		state, err := r.overviewOf(node.Node)
		all[i].Overview = state
		if err != nil {
			all[i].Error = withoutFlags(err.Error())
		}
	})
	return pageOf(r, all, nil), nil
}

func (r *Request) overviewOf(node admin.Node) (*overview, error) {
	p, err := overviewView.of(r, node)
	if err != nil {
		return nil, err
	}
	if len(p.Items) != 1 {
		return nil, fmt.Errorf("%s has sent no data for the overview page of the console", node.Addr)
	}
	return &p.Items[0], nil
}

func serverOf(addr, state string, err error) server {
	if err != nil {
		return server{Addr: addr, State: "down", Error: withoutFlags(err.Error())}
	}
	return server{Addr: addr, State: state}
}

// listNodes adds to admin.View, which is about broker names, the single replicas that are down. The
// controllers know theirs. For the other broker names, it relies on what this console has seen.
func (r *Request) listNodes() *nodeList {
	all := &nodeList{Time: time.Now().UnixMilli(), Controllers: []server{}, NameServers: []server{}, Elections: []election{}}
	cluster, err := r.console.o.DescribeCluster(r.Context())
	if err != nil {
		r.note("nodes that are down may be missing: %v", err)
	}
	for _, c := range cluster.Controllers {
		all.Controllers = append(all.Controllers, serverOf(c.Addr, stateOf(c), c.Err))
	}

	// No warning is needed, because the brokers that are down get rows of their own.
	r.session.SkipDownWarning()
	registered := r.nodes()
	byAddr := map[string]replica{}
	for _, node := range registered {
		byAddr[node.Addr] = replica{Node: node}
	}
	missing := r.console.seen.update(registered, cluster.Groups, all.Time)
	missing = slices.DeleteFunc(missing, func(node replica) bool { return !r.selects(node.Broker) })
	// Ask each missing node before showing it as down. A living node is also missing from the name
	// server while it changes its role, or after the name server has restarted.
	eachOf(missing, func(i int, node replica) {
		_, err := r.overviewOf(node.Node)
		missing[i].Down = err != nil
	})
	for _, node := range missing {
		byAddr[node.Addr] = node
	}
	for name, g := range cluster.Groups {
		if r.selects(name) {
			addMembers(byAddr, g)
			all.Elections = append(all.Elections, electionsOf(name, g)...)
		}
	}

	all.Replicas = r.withDeparted(slices.Collect(maps.Values(byAddr)))
	slices.SortFunc(all.Replicas, func(a, b replica) int { return cmp.Or(cmp.Compare(a.Broker, b.Broker), cmp.Compare(a.Addr, b.Addr)) })
	all.Replicas = all.Replicas[:min(len(all.Replicas), nodesMax)]
	for i, node := range all.Replicas {
		all.Replicas[i].Self = node.Addr == r.self.Addr
		// Never show this node as down, since it is serving the request. The controller also counts
		// a replica as dead while that lacks the state of a master.
		all.Replicas[i].Down = node.Down && node.Addr != r.self.Addr
	}
	slices.SortFunc(all.Elections, func(a, b election) int { return cmp.Or(cmp.Compare(b.Time, a.Time), cmp.Compare(b.Epoch, a.Epoch)) })
	all.Elections = all.Elections[:min(len(all.Elections), electionsShownMax)]
	return all
}

// withDeparted adds a row without an address for each broker name that only a name server
// remembers, because it went down before this console looked.
func (r *Request) withDeparted(all []replica) []replica {
	listed := map[string]bool{}
	for _, node := range all {
		listed[node.Broker] = true
	}
	// The error is ignored, because request.nodes has already reported it.
	view, _ := r.session.Only("").NameServerView(r.Context())
	for _, name := range view.Down {
		if !listed[name] && r.selects(name) {
			all = append(all, replica{Node: admin.Node{Broker: name}, Down: true})
		}
	}
	return all
}

func stateOf(c replicas.ControllerState) string {
	switch {
	case c.IsLeader:
		return "leader"
	case c.Nonvoter:
		return "nonvoter"
	}
	return "follower"
}

// addMembers adds the replicas that a controller knows. One whose disk was replaced has several ids
// at one address, of which the one that was heard last counts.
func addMembers(byAddr map[string]replica, g wire.ReplicasInfo) {
	members := slices.Concat(g.InSyncReplicas, g.NotInSyncReplicas)
	slices.SortFunc(members, func(a, b wire.ReplicaIdentity) int {
		return cmp.Or(cmp.Compare(a.LastHeard, b.LastHeard), cmp.Compare(a.BrokerID, b.BrokerID))
	})
	for _, m := range members {
		node := replica{Node: admin.Node{Broker: m.BrokerName, ID: m.BrokerID, Addr: m.BrokerAddress}, Down: !m.Alive}
		if node.Down {
			node.LastSeen = m.LastHeard
		}
		byAddr[node.Addr] = node
	}
}

func electionsOf(broker string, g wire.ReplicasInfo) (list []election) {
	addrs := map[int64]string{}
	for _, m := range slices.Concat(g.InSyncReplicas, g.NotInSyncReplicas) {
		addrs[m.BrokerID] = m.BrokerAddress
	}
	nameOf := func(id int64) string {
		if id == 0 {
			return ""
		}
		// A replica without an address has been removed since the election.
		return cmp.Or(addrs[id], fmt.Sprint("replica ", id))
	}
	for _, e := range g.Elections {
		list = append(list, election{Broker: broker, Time: e.Time, Epoch: e.Epoch, Master: nameOf(e.Master), Former: nameOf(e.Former),
			Cause: e.Cause.String(), Unclean: e.Unclean})
	}
	return list
}

// seenNodes remembers the nodes that were registered while a page was open.
type seenNodes struct {
	mu     sync.Mutex
	byAddr map[string]replica
}

// update notes the registered nodes, and returns those that it has seen lately and that are no
// longer among them. Nothing says whether one has left for good, so it is forgotten in the end. It
// leaves out the controlled broker names, of which the controllers know that.
func (s *seenNodes) update(registered []admin.Node, controlled map[string]wire.ReplicasInfo, now int64) (missing []replica) {
	s.mu.Lock()
	defer s.mu.Unlock()
	present := map[string]replica{}
	for _, node := range registered {
		present[node.Addr] = replica{Node: node, LastSeen: now}
	}
	for addr, node := range s.byAddr {
		_, isRegistered := present[addr]
		isRecent := now-node.LastSeen < missingTimeMax.Milliseconds()
		if !isRegistered && isRecent && len(present) < 2*nodesMax {
			present[addr] = node
			missing = append(missing, node)
		}
	}
	isControlled := func(node replica) bool {
		_, known := controlled[node.Broker]
		return known
	}
	maps.DeleteFunc(present, func(_ string, node replica) bool { return isControlled(node) })
	s.byAddr = present
	return slices.DeleteFunc(missing, isControlled)
}
