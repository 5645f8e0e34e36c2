package simulation

import (
	"bytes"
	"slices"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// errorMax is how long a node may keep a request while it has no master in reach. It is the
	// clients' default timeout.
	errorMax = 3 * time.Second
	// settingErrorMax replaces errorMax for a change of a setting, which goes to no master.
	// The node waits for the controllers instead, for the 4 s in docs/reference/catalog.md.
	settingErrorMax = 4*time.Second + 100*time.Millisecond
	// heartbeatInterval is that of the Java client.
	heartbeatInterval = 30 * time.Second
	// registrationMax is how long a new master may take to learn of a client of another node.
	registrationMax = time.Second
)

// stay keeps the client on a node whatever its role, as a load balancer does. Without a node, or
// while that does not respond, it follows the routes.
func (s *simulation) stay(st step) {
	c := s.cluster
	c.home = nil
	if st.has("node") {
		c.home = c.nodeNamed(st.text("node"))
	}
	c.refreshRoute()
}

// misdirect sends a change to a slave, as a tool with an old address does. what is one of
// settingKinds, or deletion, reset, commit or lock. The other arguments are those of that step.
func (s *simulation) misdirect(st step) {
	c := s.cluster
	home := c.home
	s.stay(st)
	switch st.text("what") {
	case "deletion":
		s.delete(st)
	case "reset":
		s.reset(st)
	case "commit":
		s.consume(st)
	case "lock":
		s.lock(st)
	default:
		s.set(st)
	}
	if !s.isTroubled() { // these read the master's tables
		s.auditTopics()
		s.auditSettings()
	}
	c.home = home
	c.refreshRoute()
}

// lookUp asks the name server of a node for two routes on one connection. With away, it must close
// that in between, and otherwise it must not.
func (s *simulation) lookUp(st step) {
	conn, err := s.dial(s.cluster.nodeNamed(st.text("node")).ip + namesrvPort)
	if err != nil {
		s.fail("no name server", "%v", err)
	}
	defer conn.Close()
	call := callOn(conn, errorMax)
	h := &wire.GetRouteInfoRequestHeader{Topic: brokerName}
	call(wire.RequestGetRouteInfoByTopic, h, nil)
	s.pause(time.Second)
	if kept := call(wire.RequestGetRouteInfoByTopic, h, nil).ok(); kept == st.has("away") {
		s.fail("wrong name server", "it has kept its client: %v", kept)
	}
}

// hasMasterInReach reports whether n is the master, or can exchange packets with it.
func (c *cluster) hasMasterInReach(n *node) bool {
	master := c.master()
	if master == nil || master == n {
		return master == n
	}
	return c.cuts[[2]*node{n, master}].IsZero() && c.cuts[[2]*node{master, n}].IsZero() &&
		!slices.Contains(c.frozen, n) && !slices.Contains(c.frozen, master)
}

// findsMaster reports whether n gets a request served that needs a master. It uses a connection of
// its own, so that the client's must be registered without its help.
func (s *simulation) findsMaster(n *node) bool {
	return n == s.cluster.master() || s.ask(n.addr(), wire.RequestUnlockBatchMQ, nil, lockBody("probe", 0)).ok()
}

// readsOfCopy are the requests that a slave answers from its own copy, which may be behind.
var readsOfCopy = []wire.RequestCode{wire.RequestGetTopicConfig, wire.RequestGetAllSubscriptionGroupConfig,
	wire.RequestGetAllMessageRequestMode, wire.RequestAuthGetUser, wire.RequestAuthListACL, wire.RequestGetBrokerRuntimeInfo,
	wire.RequestListQuotas,
	wire.RequestQueryMessage, wire.RequestViewMessageByID, wire.RequestSearchOffsetByTimestamp}

// readAtMaster makes one of readsOfCopy at the master's own address, as the tools do.
func (s *simulation) readAtMaster(r client.Request) response {
	c := s.cluster
	if conn, err := s.dial(c.elected.addr()); err == nil {
		defer conn.Close()
		if cmd, err := conn.Do(r, s.timeout()); err == nil {
			return s.responseTo(r, cmd)
		}
	}
	if !s.isTroubled() {
		s.fail("stuck request", "request %d got no response from %s", r.Code, c.elected.name)
	}
	c.connected = nil
	return response{code: noResponse}
}

// errorWatch follows one request, for the rule of errorMax.
type errorWatch struct {
	code    wire.RequestCode
	began   time.Time
	applies bool // the client's node has been working, and without a master, ever since
}

func (s *simulation) watchRequest(code wire.RequestCode) *errorWatch {
	// A replaced master whose lease still runs stores a send, and then waits for slaveTimeout.
	w := &errorWatch{code: code, began: time.Now(), applies: s.isTroubled() && !s.node.isReadyMaster()}
	s.checkWaiting(w)
	return w
}

// checkWaiting is called again and again while a request has no response.
func (s *simulation) checkWaiting(w *errorWatch) {
	if !w.applies {
		return
	}
	c := s.cluster
	// A slave that serves a read by itself may be waiting for the tier.
	// On a disk that hangs, an earlier request of the connection may be stuck in its append.
	isWorking := s.node.runs() && !slices.Contains(c.frozen, s.node) && !s.tierFails && !s.node.hangs()
	// The network of a slow node can delay both the request and a response that was sent in time.
	isClientDelayed := slices.Contains(c.slowed, s.node)
	w.applies = isWorking && !isClientDelayed && !c.hasMasterInReach(s.node)
	limit := errorMax
	if w.code == wire.RequestUpdateBrokerConfig {
		limit = settingErrorMax
	}
	if w.applies && time.Since(w.began) >= limit {
		s.fail("late error", "%s has no master in reach, but keeps request %d for %v; %v", s.node.name, w.code, limit, c)
	}
}

// checkServed fails if a cluster without faults rejects a request for the role of a node.
func (s *simulation) checkServed(code wire.RequestCode, r response) {
	for _, word := range []string{"master", "slave", "role", "shutting down"} {
		if bytes.Contains(r.Remark, []byte(word)) {
			s.fail("failed request", "request %d at %s got code %d, %s", code, s.node.name, r.code, r.Remark)
		}
	}
}

// checkRegistered fails unless a new master knows the producer before its next heartbeat.
func (s *simulation) checkRegistered() {
	c := s.cluster
	if s.producerAway || time.Since(c.heartbeat) > heartbeatInterval {
		return
	}
	h := &wire.ProducerGroupRequestHeader{ProducerGroup: producerGroup}
	for began := time.Now(); !s.ask(c.elected.addr(), wire.RequestGetProducerConnectionList, h, nil).ok(); {
		if time.Since(began) > registrationMax {
			s.fail("unknown client", "%s does not know the producer that is connected to %s", c.elected.name, s.node.name)
		}
		s.pause(50 * time.Millisecond)
	}
}

// isForwarded reports whether the client is connected to another node than the last master.
func (s *simulation) isForwarded() bool {
	return s.cluster != nil && s.cluster.elected != nil && s.cluster.elected != s.node
}

// countForwarded counts something that has reached the client, if another node has passed it on.
func (s *simulation) countForwarded(what string) {
	if s.isForwarded() {
		s.outcome.Forwarded[what]++
	}
}
