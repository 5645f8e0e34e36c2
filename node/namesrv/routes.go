package namesrv

import (
	"hash/maphash"
	"maps"
	"slices"

	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/nested"
	"peregrine/wire"
)

// routeTable holds the tables of RouteInfoManager. Server.mu guards it.
type routeTable struct {
	topics  map[string]map[string]wire.QueueData // topic → broker name → its queues
	brokers map[string]*brokerGroup              // by broker name
	live    map[liveKey]*liveBroker
	byConn  map[any]map[liveKey]bool
	pairs   int    // entries in topics
	bytes   int64  // sum over brokers
	serial  uint64 // of the newest route
	// departed has the cluster of each broker name that has left, so that our commands can say
	// which they have missed.
	departed map[string]string
}

// brokerGroup is a master and its slaves. It exists as long as it has an address, and each of its
// addresses has one entry in routeTable.live.
type brokerGroup struct {
	wire.BrokerData
	members  map[int64]liveKey // by broker id
	topics   map[string]origin
	mappings map[string]wire.QueueMapping // of its static topics
	bytes    int64                        // estimated memory of its routes and registrations
}

// origin decides which routes go first when the table is full.
type origin struct {
	owner  uint64 // a hash of account.RouteAttribute, or 0 for a topic of no tenant
	serial uint64
}

var ownerSeed = maphash.MakeSeed()

// liveKey identifies a broker process.
type liveKey struct{ cluster, addr string }

type liveBroker struct {
	group      *brokerGroup
	id         int64
	bytes      int64
	lastUpdate message.Millis
	timeout    message.Millis
	version    wire.DataVersion
	conn       any // nil for the embedded broker, which never expires
	haAddr     string
}

func newRouteTable() routeTable {
	return routeTable{topics: make(map[string]map[string]wire.QueueData), brokers: make(map[string]*brokerGroup),
		byConn: make(map[any]map[liveKey]bool), live: make(map[liveKey]*liveBroker), departed: map[string]string{}}
}

// registration is a decoded REGISTER_BROKER request.
type registration struct {
	cluster, broker, addr, haAddr, zone string
	id                                  int64
	actingMaster                        *bool // nil from brokers before 5.0
	timeout                             message.Millis
	conn                                any
	topics                              []wire.TopicConfig
	version                             wire.DataVersion
	deleteMissing                       bool // deleteTopicWithBrokerRegistration
	elected                             bool // the controller has confirmed that this is the master
	// isCompleteFor, unless it is nil, reports whether a topic that topics lacks is known to be
	// gone.
	isCompleteFor func(topic string) bool
}

// outcome is the result of a registration. The master's addresses are set only for a slave.
type outcome struct {
	masterAddr, haAddr string
	accepted           bool
}

// register mirrors RouteInfoManager.registerBroker (5.5.0).
func (t *routeTable) register(r *registration, now message.Millis) outcome {
	key, group := liveKey{r.cluster, r.addr}, t.brokers[r.broker]
	holder, held := group.member(r.id)
	isHeldByOther := held && holder != key
	switch {
	case isHeldByOther && !r.elected && t.live[holder].version.StateVersion > r.version.StateVersion:
		// Another address has this id, and the higher controller state version wins.
		return outcome{accepted: true}
	case !held && len(r.topics) == 1 && r.conn != nil:
		// A registration with one topic is taken for an incremental one. From a broker that is not
		// registered, it would publish an incomplete list of topics, so it is refused.
		return outcome{}
	case t.live[key] == nil && len(t.live) >= BrokersMax, !t.byConn[r.conn][key] && len(t.byConn[r.conn]) >= brokersPerConnMax:
		return outcome{}
	}
	changed := !held || t.changed(r.cluster, r.addr, r.version)
	if old := t.live[key]; old != nil && old.group != group {
		// The address was registered under another broker name, and can serve only one.
		t.unregister(key)
	}
	t.detach(key)
	if held {
		t.detach(holder)
	}
	if group == nil {
		group = &brokerGroup{members: map[int64]liveKey{}, topics: map[string]origin{}, mappings: map[string]wire.QueueMapping{}}
		group.BrokerName = r.broker
		group.BrokerAddrs = map[int64]string{}
		t.brokers[r.broker] = group
		delete(t.departed, r.broker)
	}
	group.Cluster = r.cluster
	group.ZoneName = r.zone
	group.EnableActingMaster = r.actingMaster != nil && *r.actingMaster
	t.attach(key, &liveBroker{
		group: group, id: r.id, lastUpdate: now, timeout: r.timeout, version: r.version, conn: r.conn, haAddr: r.haAddr,
		bytes: int64(2*entryBytes + len(r.cluster) + len(r.broker) + len(r.addr) + len(r.haAddr) + len(r.zone)),
	})
	isMaster := r.id == 0
	primeSlave := r.actingMaster != nil && !isMaster && r.id == slices.Min(slices.Collect(maps.Keys(group.members)))
	if isMaster || primeSlave {
		t.mergeTopics(r, changed, primeSlave && *r.actingMaster)
	}
	if master, ok := group.member(0); ok && !isMaster {
		return outcome{accepted: true, masterAddr: master.addr, haAddr: t.live[master].haAddr}
	}
	return outcome{accepted: true}
}

// member returns the process that holds a broker id in g, which may be nil.
func (g *brokerGroup) member(id int64) (key liveKey, ok bool) {
	if g != nil {
		key, ok = g.members[id]
	}
	return key, ok
}

func (t *routeTable) attach(key liveKey, live *liveBroker) {
	t.live[key] = live
	live.group.members[live.id] = key
	live.group.BrokerAddrs[live.id] = key.addr
	t.charge(live.group, live.bytes)
	if live.conn != nil {
		nested.Set(t.byConn, live.conn, key, true)
	}
}

// detach undoes attach and returns the group, which may now be empty, or nil if key is unknown.
func (t *routeTable) detach(key liveKey) *brokerGroup {
	live := t.live[key]
	if live == nil {
		return nil
	}
	delete(t.live, key)
	delete(live.group.members, live.id)
	delete(live.group.BrokerAddrs, live.id)
	t.charge(live.group, -live.bytes)
	nested.Delete(t.byConn, live.conn, key)
	return live.group
}

func (t *routeTable) charge(group *brokerGroup, bytes int64) {
	group.bytes += bytes
	t.bytes += bytes
}

func allTopics(string) bool { return true }

// mergeTopics adds routes for new topics and, if the data version changed, updates existing ones.
func (t *routeTable) mergeTopics(r *registration, changed, readOnly bool) {
	isCompleteFor := r.isCompleteFor
	if r.deleteMissing && changed && len(r.topics) > 0 {
		isCompleteFor = allTopics
	}
	if isCompleteFor != nil {
		keep := make(map[string]bool, len(r.topics))
		for i := range r.topics {
			keep[r.topics[i].TopicName] = true
		}
		for topic := range t.brokers[r.broker].topics {
			if !keep[topic] && isCompleteFor(topic) {
				t.dropRoute(topic, r.broker)
			}
		}
	}
	for i := range r.topics {
		config := &r.topics[i]
		if _, has := t.topics[config.TopicName][r.broker]; has && !changed {
			continue
		}
		perm := config.Perm
		if readOnly {
			perm &^= wire.PermWrite
		}
		t.setRoute(config.TopicName, wire.QueueData{BrokerName: r.broker, Perm: perm, ReadQueueNums: config.ReadQueueNums,
			WriteQueueNums: config.WriteQueueNums, TopicSysFlag: config.TopicSysFlag})
		t.setMapping(t.brokers[r.broker], config.TopicName, config.Mapping)
		if owner := config.Attributes[account.RouteAttribute]; owner != "" {
			origins := t.brokers[r.broker].topics
			origins[config.TopicName] = origin{maphash.String(ownerSeed, owner), origins[config.TopicName].serial}
		}
	}
}

// setRoute adds or replaces a route of a registered broker.
func (t *routeTable) setRoute(topic string, data wire.QueueData) {
	group := t.brokers[data.BrokerName]
	// Use the group's string, so that all its routes share one copy of the name.
	data.BrokerName = group.BrokerName
	if _, known := group.topics[topic]; !known {
		t.serial++
		group.topics[topic] = origin{serial: t.serial}
		t.pairs++
		t.charge(group, routeBytes(topic))
	}
	nested.Set(t.topics, topic, data.BrokerName, data)
}

// setMapping replaces the logical queues that a broker has of a topic. m may be nil.
func (t *routeTable) setMapping(group *brokerGroup, topic string, m *wire.QueueMapping) {
	t.charge(group, -group.mappingBytes(topic))
	delete(group.mappings, topic)
	if m != nil {
		info := m.Info()
		info.Topic = topic
		info.BrokerName = group.BrokerName
		group.mappings[topic] = info
	}
	t.charge(group, group.mappingBytes(topic))
}

func (g *brokerGroup) mappingBytes(topic string) int64 {
	const queueBytes = 32
	m, ok := g.mappings[topic]
	if !ok {
		return 0
	}
	return int64(entryBytes + len(m.Scope) + queueBytes*len(m.CurrIDMap))
}

func routeBytes(topic string) int64 { return int64(entryBytes + len(topic)) }

func (t *routeTable) dropRoute(topic, broker string) {
	if _, has := t.topics[topic][broker]; !has {
		return
	}
	nested.Delete(t.topics, topic, broker)
	t.setMapping(t.brokers[broker], topic, nil)
	delete(t.brokers[broker].topics, topic)
	t.pairs--
	t.charge(t.brokers[broker], -routeBytes(topic))
}

// changed reports whether version differs from the broker's registered data version.
func (t *routeTable) changed(cluster, addr string, version wire.DataVersion) bool {
	live := t.live[liveKey{cluster, addr}]
	return live == nil || live.version != version
}

// touch records a heartbeat.
func (t *routeTable) touch(cluster, addr string, now message.Millis) {
	if live := t.live[liveKey{cluster, addr}]; live != nil {
		live.lastUpdate = now
	}
}

// unregister removes a broker process. Removing the last of a group also removes its routes.
func (t *routeTable) unregister(key liveKey) {
	group := t.detach(key)
	if group == nil || len(group.members) > 0 {
		return
	}
	for topic := range group.topics {
		t.dropRoute(topic, group.BrokerName)
	}
	delete(t.brokers, group.BrokerName)
	if len(t.departed) < departedMax {
		t.departed[group.BrokerName] = group.Cluster
	}
}

// route returns a deep copy of a topic's route. ok is false if no broker serves the topic.
func (t *routeTable) route(topic string) (data wire.TopicRouteData, ok bool) {
	byBroker := t.topics[topic]
	data = wire.TopicRouteData{FilterServerTable: map[string][]string{}}
	for _, name := range slices.Sorted(maps.Keys(byBroker)) {
		data.QueueDatas = append(data.QueueDatas, byBroker[name])
		if broker := t.brokers[name]; broker != nil {
			data.BrokerDatas = append(data.BrokerDatas, cloneBroker(broker))
			broker.addMapping(&data, topic)
		}
	}
	return data, len(data.QueueDatas) > 0 && len(data.BrokerDatas) > 0
}

func (g *brokerGroup) addMapping(route *wire.TopicRouteData, topic string) {
	m, ok := g.mappings[topic]
	if !ok {
		return
	}
	if route.Mappings == nil {
		route.Mappings = map[string]wire.QueueMapping{}
	}
	// The route may share the map in m, because that map is never changed.
	route.Mappings[g.BrokerName] = m
}

func cloneBroker(b *brokerGroup) wire.BrokerData {
	clone := b.BrokerData
	clone.BrokerAddrs = maps.Clone(b.BrokerAddrs)
	return clone
}
