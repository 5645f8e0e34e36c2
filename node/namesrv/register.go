package namesrv

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
)

// Embedded identifies the broker running in this process.
type Embedded struct {
	Cluster, Broker, Addr, HAAddr, Zone string
	ID                                  int64
	// Elected is set in controller mode, where another broker can take over id 0.
	Elected bool
	// IsServing means that the broker is a master whose table of topics is up to date. Its broker
	// name then loses the routes of all other topics, which a slave or an earlier master may have
	// registered.
	IsServing bool
}

type embedded struct {
	Embedded
	topics  map[string]wire.TopicConfig
	version wire.DataVersion
	elected bool // as in registration, for the first renewal
	renewed message.Millis
}

// RegisterEmbedded registers the embedded broker and all its topics. Call it before accepting
// connections, and again when its id changes.
func (s *Server) RegisterEmbedded(e Embedded, topics []wire.TopicConfig, version wire.DataVersion) {
	elected, _ := s.askController(e.Broker, e.Addr, e.ID, version)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.embedded = &embedded{Embedded: e, topics: make(map[string]wire.TopicConfig, len(topics)), version: version, elected: elected}
	s.withdrawn = ""
	for _, config := range topics {
		s.embedded.topics[config.TopicName] = config
	}
	s.renewEmbedded(topics, s.o.Now())
}

// StepDownEmbedded gives the embedded broker, which was the master, the id of a slave. It stays in
// the routes as the master until another one registers, or until the first Scan after wait.
func (s *Server) StepDownEmbedded(id int64, wait time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.embedded != nil {
		s.embedded.ID = id
		s.successorDue = s.o.Now() + message.Millis(wait.Milliseconds())
		s.finishStepDown()
	}
}

// finishStepDown lists a former master as a slave, unless it still waits for its successor.
func (s *Server) finishStepDown() {
	if s.embedded != nil && s.successorDue != 0 {
		s.renewEmbedded(nil, s.embedded.renewed)
	}
}

// UnregisterEmbedded removes the embedded broker from the routes until the next RegisterEmbedded.
func (s *Server) UnregisterEmbedded() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if e := s.embedded; e != nil {
		s.routes.unregister(liveKey{e.Cluster, e.Addr})
		s.embedded = nil
		s.withdrawn = e.Broker
	}
}

// askController reports whether a broker that registers as the master is the elected one, or an
// impostor. It is neither if no controller can tell. The caller must not hold mu.
func (s *Server) askController(broker, addr string, id int64, version wire.DataVersion) (elected, impostor bool) {
	if id != 0 || s.o.Vouches == nil {
		return false, false
	}
	isMaster, known := s.o.Vouches(broker, addr, version.StateVersion)
	return known && isMaster, known && !isMaster
}

// MasterOf returns the Remoting and HA addresses of a broker name's master, or empty ones.
func (s *Server) MasterOf(broker string) (addr, haAddr string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if master, ok := s.routes.brokers[broker].member(0); ok {
		return master.addr, s.routes.live[master].haAddr
	}
	return "", ""
}

// AwaitRoutes returns at once, since the routes of the embedded broker change with its topics.
func (s *Server) AwaitRoutes() {}

// TopicsChanged adds or updates topics of the embedded broker.
func (s *Server) TopicsChanged(changed []wire.TopicConfig, version wire.DataVersion) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.embedded == nil {
		return
	}
	for _, config := range changed {
		s.embedded.topics[config.TopicName] = config
	}
	s.embedded.version = version
	s.renewEmbedded(changed, s.embedded.renewed)
}

// TopicDeleted removes a topic's route to the embedded broker. Apache RocketMQ leaves this to
// mqadmin (code 216), but a stale route would make clients recreate the topic.
func (s *Server) TopicDeleted(name string, version wire.DataVersion) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.embedded == nil {
		return
	}
	delete(s.embedded.topics, name)
	s.embedded.version = version
	if s.embedded.ID == 0 {
		s.routes.dropRoute(name, s.embedded.Broker)
	}
	s.renewEmbedded(nil, s.embedded.renewed)
}

func (s *Server) renewEmbedded(topics []wire.TopicConfig, renewed message.Millis) {
	e := s.embedded
	e.renewed = renewed
	master, _ := s.routes.brokers[e.Broker].member(0)
	if e.ID != 0 && master.addr == e.Addr && s.o.Now() < s.successorDue {
		// The former master still waits for its successor. An address has only one id, so
		// registering it as a slave now would leave the routes without a master.
		return
	}
	s.successorDue = 0
	acting := false
	r := &registration{cluster: e.Cluster, broker: e.Broker, addr: e.Addr, haAddr: e.HAAddr, id: e.ID, actingMaster: &acting,
		topics: topics, version: e.version, elected: e.elected, zone: e.Zone}
	if e.IsServing && e.ID == 0 {
		r.isCompleteFor = allTopics
	}
	s.routes.register(r, s.o.Now())
	// A later renewal may have only some of the topics, and must not remove the routes of the
	// others.
	e.IsServing = false
	// The controller's confirmation counts only once. By the next renewal a successor may have been
	// elected, and this broker must not take the route back.
	e.elected = false
}

// Run calls Scan every scanNotActiveBrokerInterval until ctx ends.
func (s *Server) Run(ctx context.Context) {
	for {
		select {
		case <-time.After(s.scanInterval()):
			s.Scan(time.UnixMilli(int64(s.o.Now())))
		case <-s.reconfigured:
		case <-ctx.Done():
			return
		}
	}
}

// Scan removes expired brokers and renews the embedded broker's registration every 30 s.
func (s *Server) Scan(at time.Time) {
	now := message.Millis(at.UnixMilli())
	var closing []any
	s.mu.Lock()
	for key, live := range s.routes.live {
		if live.conn == nil || now-live.lastUpdate <= live.timeout {
			continue
		}
		s.o.Logger.Warn("broker registration expired; removing its routes", "cluster", key.cluster, "broker", key.addr,
			"silent", (now-live.lastUpdate)/1000)
		closing = append(closing, live.conn)
		s.routes.unregister(key)
	}
	// Update the ledger in every scan, which also releases the memory of brokers that have
	// unregistered or disconnected.
	s.memory.SetUsed(s.remoteBytes())
	s.finishStepDown()
	if e := s.embedded; e != nil && now-e.renewed >= embeddedEvery {
		s.renewEmbedded(slices.Collect(maps.Values(e.topics)), now)
	}
	s.mu.Unlock()
	if s.o.Close == nil {
		return
	}
	for _, conn := range closing {
		s.o.Close(conn, "broker registration expired")
	}
}

// Stopping precedes the closing of the name server's port. The brokers' connections may be closed
// before those of the clients, whose last routes must not lack them.
func (s *Server) Stopping() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopping = true
}

// ConnClosed removes the brokers that registered on conn.
func (s *Server) ConnClosed(conn any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopping {
		return
	}
	for key := range s.routes.byConn[conn] {
		s.o.Logger.Info("broker disconnected; removing its routes", "cluster", key.cluster, "broker", key.addr)
		s.routes.unregister(key)
	}
}

var (
	errNameTooLong = failure(wire.ResponseInvalidParameter, "a name in the request is longer than 1024 bytes")
	errTableFull   = failure(wire.ResponseSystemError, "the route table is full; give the name server more memory")
)

// isEmbedded reports whether the topics of a broker name come from the embedded broker.
func (s *Server) isEmbedded(name string) bool {
	return s.embedded != nil && name == s.embedded.Broker && s.embedded.ID == 0
}

// claims reports whether another process may not use a broker name, id and address, because they
// are the embedded broker's. Its replicas share the broker name.
func (s *Server) claims(name string, id int64, addr string) bool {
	e := s.embedded
	if e == nil {
		return false
	}
	hasSameID := name == e.Broker && id == e.ID
	mayBeSuccessor := e.Elected && id == 0
	return addr == e.Addr || (hasSameID && !mayBeSuccessor)
}

func (s *Server) rejectClaim(c *call) wire.Reply {
	s.o.Logger.Warn("rejected a request that claims this broker's name or address", "code", c.cmd.Code, "remote", c.remote,
		"hint", "give each master its own brokerName, and each slave its own brokerId")
	return failure(wire.ResponseNoPermission, "the broker name or address belongs to the broker that runs this name server; "+
		"give the other broker its own brokerName, or its own brokerId if it is a slave")
}

// remoteBytes returns the memory charged to the budget. The embedded broker has its own limits.
func (s *Server) remoteBytes() int64 {
	if e := s.embedded; e == nil || e.ID != 0 || s.routes.brokers[e.Broker] == nil {
		return s.routes.bytes
	}
	return s.routes.bytes - s.routes.brokers[s.embedded.Broker].bytes
}

func (s *Server) registerBroker(c *call, h wire.RegisterBrokerRequestHeader) wire.Reply {
	for _, name := range []string{h.BrokerName, h.BrokerAddr, h.ClusterName, h.HAServerAddr, h.ZoneName} {
		if len(name) > nameBytesMax {
			return errNameTooLong
		}
	}
	if h.BodyCRC32 != 0 && h.BodyCRC32 != wire.RegistrationCRC(c.cmd.Body) {
		return wire.Reply{Code: wire.ResponseSystemError, Remark: "crc32 not match", Header: wire.RegisterBrokerResponseHeader{}}
	}
	// A route takes over four times its encoded size, so more would not fit into the table.
	body, err := wire.DecodeRegistration(c.cmd.Body, h.Compressed, max(s.memory.Max()/4, 1<<20), int(s.memory.Max()/entryBytes))
	if err != nil {
		return failure(wire.ResponseSystemError, "Failed to decode RegisterBrokerBody: "+err.Error())
	}
	r := registration{cluster: h.ClusterName, broker: h.BrokerName, addr: h.BrokerAddr, haAddr: h.HAServerAddr, id: h.BrokerID,
		zone: h.ZoneName, actingMaster: h.EnableActingMaster, timeout: brokerExpiry, conn: c.conn,
		version: body.TopicConfigSerializeWrapper.DataVersion}
	if h.Complete && h.BrokerID == 0 {
		r.isCompleteFor = func(topic string) bool { return topic >= h.From && (h.Before == "" || topic < h.Before) }
	}
	if h.HeartbeatTimeoutMillis != nil {
		r.timeout = min(max(message.Millis(*h.HeartbeatTimeoutMillis), 0), brokerExpiryMax)
	}
	for name := range body.TopicConfigSerializeWrapper.TopicConfigTable {
		if len(name) > nameBytesMax {
			return errNameTooLong
		}
		r.topics = append(r.topics, body.TopicConfigSerializeWrapper.Topic(name))
	}
	elected, impostor := s.askController(r.broker, r.addr, r.id, r.version)
	if impostor {
		s.noteRejectedMaster(r.broker, r.addr)
		s.o.Logger.Warn("rejected a master that the controller has not elected", "broker", r.broker, "address", r.addr, "remote", c.remote)
		return failure(wire.ResponseNoPermission, "the controller has elected another master of this broker name")
	}
	r.elected = elected
	if s.o.Registered != nil {
		s.o.Registered(r.addr)
	}
	return s.addBroker(c, &r)
}

func (s *Server) noteRejectedMaster(broker, addr string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	list := slices.DeleteFunc(s.rejectedMasters, func(m rejectedMaster) bool { return m.broker == broker })
	list = append(list, rejectedMaster{broker, addr, s.o.Now()})
	s.rejectedMasters = list[max(len(list)-departedMax, 0):]
}

// addBroker enters a registration that has been checked.
func (s *Server) addBroker(c *call, r *registration) wire.Reply {
	s.mu.Lock()
	if s.claims(r.broker, r.id, r.addr) {
		s.mu.Unlock()
		return s.rejectClaim(c)
	}
	r.deleteMissing = s.settings["deleteTopicWithBrokerRegistration"] == "true"
	isNew := s.routes.live[liveKey{r.cluster, r.addr}] == nil
	result := s.routes.register(r, s.o.Now())
	s.finishStepDown()
	s.evict()
	evicted := s.routes.brokers[r.broker] == nil
	s.mu.Unlock()
	header := wire.RegisterBrokerResponseHeader{}
	if !result.accepted {
		return wire.Reply{Code: wire.ResponseSystemError, Remark: "register broker failed", Header: header}
	}
	if evicted {
		return errTableFull
	}
	if isNew {
		s.o.Logger.Info("broker registered", "cluster", r.cluster, "broker", r.broker, "id", r.id, "address", r.addr,
			"topics", len(r.topics), "remote", c.remote)
	}
	if result.masterAddr != "" {
		header.MasterAddr = &result.masterAddr
		header.HAServerAddr = &result.haAddr
	}
	return success(header, s.orderConfigs())
}

func (s *Server) unregisterBroker(c *call, h wire.UnregisterBrokerRequestHeader) wire.Reply {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.claims(h.BrokerName, h.BrokerID, h.BrokerAddr) {
		return s.rejectClaim(c)
	}
	key := liveKey{h.ClusterName, h.BrokerAddr}
	// Ignore a request whose id or name is not that of the current registration. It may have been
	// sent while the broker had another role, and have arrived late.
	if live := s.routes.live[key]; live == nil || live.id != h.BrokerID || live.group.BrokerName != h.BrokerName {
		return success(nil, nil)
	}
	s.routes.unregister(key)
	s.o.Logger.Info("broker unregistered", "cluster", h.ClusterName, "broker", h.BrokerName, "id", h.BrokerID, "address", h.BrokerAddr,
		"remote", c.remote)
	return success(nil, nil)
}

func (s *Server) brokerHeartbeat(_ *call, h wire.BrokerHeartbeatRequestHeader) wire.Reply {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.routes.touch(h.ClusterName, h.BrokerAddr, s.o.Now())
	return success(nil, nil)
}

func (s *Server) queryDataVersion(c *call, h wire.QueryDataVersionRequestHeader) wire.Reply {
	var theirs wire.DataVersion
	if err := wire.DecodeBody(c.cmd.Body, &theirs); err != nil {
		return failure(wire.ResponseSystemError, fmt.Sprintf("the data version does not parse: %v", err))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	changed := s.routes.changed(h.ClusterName, h.BrokerAddr, theirs)
	if !changed {
		s.routes.touch(h.ClusterName, h.BrokerAddr, s.o.Now())
	}
	var body []byte
	if live := s.routes.live[liveKey{h.ClusterName, h.BrokerAddr}]; live != nil {
		body = wire.EncodeBody(live.version)
	}
	return success(wire.QueryDataVersionResponseHeader{Changed: changed}, body)
}
