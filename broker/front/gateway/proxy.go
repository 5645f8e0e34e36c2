package gateway

import (
	"bytes"
	"encoding/json"
	"math"
	"time"

	"peregrine/broker/tables/names"
	"peregrine/internal/message"
	"peregrine/wire"
)

// To its clients, the proxy's Remoting port is both the name server and all brokers
// (RemotingProtocolServer). Its routes list every broker at the proxy's own address, and a field of
// each request names the broker that is meant. As in Apache RocketMQ, the port serves no
// administrative requests.

// hot: 0 allocs, unless the request is held.
func (c *conn) receiveProxied(cmd *wire.Command, frame []byte) {
	if !c.started {
		c.started = true
		c.isClient = true
		c.loop.gateway.counters.proxyConns.Add(1)
	}
	row := cmd.Row()
	if !row.Has(wire.ForClients) {
		c.reject(cmd, wire.ResponseRequestCodeNotSupported, wire.NotSupported(wire.RequestCode(cmd.Code)).Remark)
		return
	}
	if row.Has(wire.MovesMessages) {
		c.noteMessages()
	}
	// Send GO_AWAY only to Java clients that are new enough to understand it. They open a new
	// connection and repeat the request there, unnoticed by the application.
	if cmd.Version > wire.VersionGoAwayAfter && cmd.Language == wire.LanguageJava && !cmd.IsOneway() && c.mustGoAway() {
		c.reject(cmd, wire.ResponseGoAway, failLeaving.text)
		return
	}
	if !c.unrouted.isEmpty() || c.routeProxied(cmd, frame, time.Time{}) != nil {
		c.hold(&c.unrouted, request{frame: frame})
	}
}

// holdsOnlyRegistration reports whether this connection may be the only connection through which
// the masters know a client. After GO_AWAY, the client sends no heartbeat on its new connection
// until the next heartbeat is due. If the old connection closed before that, the client's pulls
// would fail, and its queues would go to other consumers.
func (c *conn) holdsOnlyRegistration() bool {
	return c.client.Proxied && len(c.registration.frames) > 0 && time.Since(c.registration.renewed) < heartbeatGapMax
}

// routeProxied forwards, serves or answers a request of the proxy's port. If the request must wait
// for a name server, it returns the failure to report should the wait time out. arrived is when the
// request began to wait, or zero.
//
// hot: 0 allocs for a request that names its broker.
func (c *conn) routeProxied(cmd *wire.Command, frame []byte, arrived time.Time) *failure {
	row := cmd.Row()
	if row.Code == wire.RequestGetRouteInfoByTopic {
		return c.answerRoute(cmd, arrived)
	}
	t := &c.loop.gateway.topology
	named := brokerOfCommand(cmd)
	// A request for a static topic names a logical broker, which is in no list of brokers. The
	// topic's mapping says which real broker has the queue.
	if bytes.HasPrefix(named, []byte(wire.LogicalBrokerPrefix)) {
		topic, id := queueOfCommand(cmd)
		route := t.route(c.net.Account(), topic, arrived)
		if route == nil {
			return failNoRoute
		}
		named = route.brokerOf(id, named)
	}
	name, isSure := t.find(named, arrived)
	switch {
	case !isSure:
		return failNoRoute
	case name != "":
	case len(named) > 0:
		c.reject(cmd, wire.ResponseServiceNotAvailable, unknownBroker(named))
		return nil
	case len(c.brokers()) > 1 && !row.Has(wire.AnyBroker):
		c.rejectUnnamed(cmd)
		return nil
	default:
		name = c.firstInReach(c.brokers())
	}
	if row.ServedBy == wire.ByAllBrokers {
		c.toAll(name, cmd, frame)
	} else {
		c.toMaster(name, cmd, frame)
	}
	return nil
}

// rejectUnnamed rejects a request that does not say which of several brokers it is for. Old clients
// send such requests. A guess could read the queue, or commit the transaction, of the wrong broker.
// Such a client has worked until the second broker name was added, so a warning tells the operator.
func (c *conn) rejectUnnamed(cmd *wire.Command) {
	const remedy = "this client is too old to use the proxy's port with several broker names; " +
		"give it the name servers' own port, by default 9876, or upgrade it"
	c.loop.gateway.o.Logger.Warn("rejected a request that names no broker", "remote", c.net.Source, "code", cmd.Code, "hint", remedy)
	c.reject(cmd, cmd.Misreading().ForNow(wire.ResponseVersionNotSupported), "Request doesn't have field bname: "+remedy)
}

func unknownBroker(name []byte) string {
	return "no name server lists the broker " + names.Quote(string(name)) + "; query the route again"
}

// brokerOfCommand returns the broker name in a request, which it may alias, or nil.
//
// hot: 0 allocs for a name in the header.
func brokerOfCommand(cmd *wire.Command) []byte {
	if h := cmd.Send(); h != nil && len(h.BrokerName) > 0 {
		return h.BrokerName
	}
	switch row := cmd.Row(); {
	case row.Has(wire.BrokerInBody):
		return brokerOfBody(cmd.Body)
	case row.Has(wire.ShortFields):
		if name, ok := cmd.GetExt("n"); ok {
			return name
		}
	}
	name, _ := cmd.GetExt("bname")
	return name
}

// firstMember returns the value of the first member called name in a JSON body. name includes its
// quotes. It searches instead of decoding, because the body may be too large to decode on an event
// loop. The first member is enough, since clients send a separate request for each broker.
func firstMember[T any](body []byte, name string) (value T) {
	_, rest, found := bytes.Cut(body, []byte(name))
	// The master accepts the name in upper or lower case, so search again without regard to case.
	// That search is slower, and so covers only the start of the body, where the first queue is.
	for at := 0; !found && at < min(len(body)-len(name), 4<<10); at++ {
		if found = wire.IsName(body[at:at+len(name)], name); found {
			rest = body[at+len(name):]
		}
	}
	rest = bytes.TrimLeft(rest[:min(len(rest), 1<<10)], ": \t\r\n")
	// After an error, value stays the zero value.
	_ = json.NewDecoder(bytes.NewReader(rest)).Decode(&value)
	return value
}

func brokerOfBody(body []byte) []byte { return []byte(firstMember[string](body, `"brokerName"`)) }

// queueOfCommand returns the queue that a request names. The topic may alias it.
func queueOfCommand(cmd *wire.Command) (topic []byte, id int32) {
	// A send has the short field names "b" and "e" for its topic and its queue id.
	for _, fields := range [...][2]string{{"topic", "queueId"}, {"b", "e"}} {
		if topic, ok := cmd.GetExt(fields[0]); ok {
			text, _ := cmd.GetExt(fields[1])
			id, _ = message.ParseInt32(text)
			return topic, id
		}
	}
	return []byte(firstMember[string](cmd.Body, `"topic"`)), firstMember[int32](cmd.Body, `"queueId"`)
}

// brokerOf returns the name of the broker that has a logical queue, or else fallback.
func (r *topicRoute) brokerOf(id int32, fallback []byte) []byte {
	name, epoch := fallback, int64(math.MinInt64)
	for broker, m := range r.Mappings {
		// While Apache RocketMQ moves a queue between brokers, both list it for a moment. Take the
		// mapping with the higher epoch.
		if _, has := m.CurrIDMap[id]; has && m.Epoch >= epoch {
			name = []byte(broker)
			epoch = m.Epoch
		}
	}
	return name
}

// answerRoute serves GET_ROUTEINFO_BY_TOPIC (GetTopicRouteActivity).
func (c *conn) answerRoute(cmd *wire.Command, arrived time.Time) *failure {
	topic, _ := cmd.GetExt("topic")
	g := c.loop.gateway
	found := g.topology.route(c.net.Account(), topic, arrived)
	switch {
	case found == nil:
		return failNoRoute
	case c.isUnwelcome() && !found.mayBePublic && !g.o.Security.Peers.HasIdentity() && c.refusePublic(cmd, false):
		// No master sees this request. So a separate proxy refuses it, unless the brokers may admit
		// the client by their addresses or, as a node identity suggests, by their access control.
	case len(found.QueueDatas) == 0:
		c.reject(cmd, wire.ResponseTopicNotExist, "No topic route info in name server for the topic: "+names.Quote(string(topic)))
	case !cmd.IsOneway():
		c.respond(cmd.Encoding, cmd.Opaque, &wire.Reply{Body: found.Append(nil, cmd.Version >= wire.VersionStandardJSON)})
	}
	return nil
}
