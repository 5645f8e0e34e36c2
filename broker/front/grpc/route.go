package grpc

import (
	"cmp"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/proto"

	"peregrine/broker/cluster"
	"peregrine/broker/tables/topics"
	"peregrine/wire"
)

// route is where the queues of a topic are.
type route struct {
	brokers []routeEntry // sorted by name
	types   []pb.MessageType

	isOnAllBrokers bool // each broker name that serves gRPC has the topic
	hasReplicas    bool // a broker name of the topic has more than one node
}

type routeEntry struct {
	wire.QueueData
	broker *pb.Broker
}

// findRoute returns a topic's queues on all peregrine brokers.
func (s *Server) findRoute(c *call, name string, used *pb.Endpoints) (route, error) {
	var r route
	var config *wire.TopicConfig
	view := s.Cluster.View(cluster.ViewAgeMax)
	others := view.Endpoints(s.Addr())
	own, err := s.ownEndpoints(c, used, view.HasOtherPorts())
	if err != nil {
		return r, err
	}
	s.Topics.CreateOnFirstUse(name)
	if topic := s.Topics.Find(name); topic != nil {
		// Fail instead of listing a broker that cannot serve. After an error, the client keeps its
		// previous route.
		if !s.IsMaster() {
			return r, errorf(pb.Code_HA_NOT_AVAILABLE, "%s has no master that serves gRPC", s.brokerName)
		}
		config = topic.Config()
		r.brokers = append(r.brokers, routeEntry{
			wire.QueueData{ReadQueueNums: config.ReadQueueNums, WriteQueueNums: config.WriteQueueNums,
				Perm: s.Topics.Retirement().Restrict(config.Perm & int32(s.Config.Get().BrokerPermission))},
			&pb.Broker{Name: s.brokerName, Endpoints: own},
		})
	}
	var listed wire.TopicRouteData
	// Ask the name server if there are other brokers. A broker without others asks only while the
	// name server is reachable, because it can serve its route alone and must not wait.
	if len(others) > 0 || (config != nil && !view.IsStale) {
		// With other brokers, a failure is reported, and the client keeps its previous route. A
		// partial route would have fewer queues, and would move message groups to other queues.
		listed, err = s.Cluster.Route(name)
		if err != nil && len(others) > 0 {
			return r, err
		}
		r.followWipe(s.brokerName, listed.QueueDatas)
		for _, q := range listed.QueueDatas {
			addr, ok := others[q.BrokerName]
			if !ok {
				continue
			}
			endpoints := own
			// The client of a proxy gets the proxy's endpoints for every broker, since it may be
			// unable to reach a broker's own address.
			if !c.conn.front.Proxied && addr != s.Addr() {
				endpoints = endpointsOf(addr)
			}
			r.brokers = append(r.brokers, routeEntry{q, &pb.Broker{Name: validText(q.BrokerName), Endpoints: endpoints}})
			// A name server's route lacks the topic's message type, so a broker that has it is
			// asked.
			if config == nil {
				config, err = s.Cluster.TopicConfig(view.Brokers[q.BrokerName], name)
			}
		}
		if config == nil && err != nil {
			return r, err
		}
	}
	if config == nil {
		return r, s.noTopic(pb.Code_TOPIC_NOT_FOUND, name)
	}
	for _, e := range r.brokers {
		if i := slices.IndexFunc(listed.BrokerDatas, func(b wire.BrokerData) bool { return b.BrokerName == e.broker.Name }); i >= 0 {
			e.broker.Endpoints = s.withSlaves(c, used, e.broker.Endpoints, listed.BrokerDatas[i])
		}
	}
	r.isOnAllBrokers = len(r.brokers) > len(others)
	r.hasReplicas = slices.ContainsFunc(listed.BrokerDatas, func(b wire.BrokerData) bool { return len(b.BrokerAddrs) > 1 })
	slices.SortFunc(r.brokers, func(a, b routeEntry) int { return strings.Compare(a.broker.Name, b.broker.Name) })
	r.types = acceptedTypes(config)
	return r, nil
}

// followWipe makes this broker's queues read-only if the name server lists them so. Only a name
// server knows of WIPE_WRITE_PERM_OF_BROKER, the usual first step of taking a broker out. The route
// has no other broker yet.
func (r *route) followWipe(brokerName string, listed []wire.QueueData) {
	isWiped := func(q wire.QueueData) bool { return q.BrokerName == brokerName && q.Perm&topics.PermWrite == 0 }
	if len(r.brokers) > 0 && slices.ContainsFunc(listed, isWiped) {
		r.brokers[0].Perm &^= topics.PermWrite
	}
}

// ownEndpoints returns where a route lists this broker.
//
// A broker that has the only gRPC port, or is behind a proxy, repeats the endpoints that the client
// used, which works behind any port mapping. In a cluster those may lead to another node, so each
// broker is listed at the address that it advertises.
func (s *Server) ownEndpoints(c *call, used *pb.Endpoints, hasOthers bool) (*pb.Endpoints, error) {
	client := c.conn.front.Client
	addrs := used.GetAddresses()
	isAlone := !hasOthers && !client.Forwarded && !s.Config.Get().EnableControllerMode
	mayAdvertise := !client.Proxied && s.Addr() != "" && !s.namesAllReplicas(used)
	if mayAdvertise && (!isAlone || len(addrs) == 0) {
		return endpointsOf(s.Addr()), nil
	}
	isLong := func(a *pb.Address) bool { return len(a.Host) > hostBytesMax }
	if len(addrs) == 0 || len(addrs) > endpointsMax || slices.ContainsFunc(addrs, isLong) {
		return nil, errorf(pb.Code_ILLEGAL_ACCESS_POINT, "endpoints must have 1 to %d addresses with hosts of up to %d bytes",
			endpointsMax, hostBytesMax)
	}
	return used, nil
}

// endpointsOf converts a host:port.
func endpointsOf(addr string) *pb.Endpoints {
	host, text, _ := net.SplitHostPort(addr)
	port, _ := strconv.ParseUint(text, 10, 16)
	scheme := pb.AddressScheme_DOMAIN_NAME
	if ip, err := netip.ParseAddr(host); err == nil && ip.Is4() {
		scheme = pb.AddressScheme_IPv4
	} else if err == nil {
		scheme = pb.AddressScheme_IPv6
	}
	return &pb.Endpoints{Scheme: scheme, Addresses: []*pb.Address{{Host: validText(host), Port: int32(port)}}}
}

// topicType returns a topic's message.type. Retry and dead letter topics hold every type.
func topicType(config *wire.TopicConfig) string {
	if strings.HasPrefix(config.TopicName, wire.RetryPrefix) || strings.HasPrefix(config.TopicName, wire.DLQPrefix) {
		return "MIXED"
	}
	return cmp.Or(config.Attributes["message.type"], "NORMAL")
}

func acceptedTypes(config *wire.TopicConfig) []pb.MessageType {
	if name := topicType(config); name != "MIXED" {
		return []pb.MessageType{pb.MessageType(pb.MessageType_value[name])}
	}
	return []pb.MessageType{pb.MessageType_NORMAL, pb.MessageType_FIFO, pb.MessageType_DELAY, pb.MessageType_TRANSACTION}
}

func accepts(config *wire.TopicConfig, kind pb.MessageType) bool {
	name := topicType(config)
	return name == "MIXED" || name == kind.String()
}

// queueNums returns how many queues are readable and writable.
func (e *routeEntry) queueNums() (read, write int32) {
	if e.Perm&topics.PermRead != 0 {
		read = min(max(e.ReadQueueNums, 0), topics.QueueNumsMax)
	}
	if e.Perm&topics.PermWrite != 0 {
		write = min(max(e.WriteQueueNums, 0), topics.QueueNumsMax)
	}
	return read, write
}

// queueList builds the queues of a response, within a limit on its size.
type queueList struct {
	topic  *pb.Resource
	types  []pb.MessageType
	queues []*pb.MessageQueue
	left   int // bytes
}

func (s *Server) newQueueList(topic *pb.Resource, r *route) *queueList {
	return &queueList{topic: topic, types: r.types, left: s.limits.routeBytes}
}

// add appends n queues with consecutive ids from first.
func (l *queueList) add(broker *pb.Broker, first, n int32, permission pb.Permission) {
	l.left -= int(n) * (proto.Size(broker) + proto.Size(l.topic) + fieldBytes)
	if l.left < 0 {
		return
	}
	for id := first; id < first+n; id++ {
		l.queues = append(l.queues,
			&pb.MessageQueue{Topic: l.topic, Id: id, Permission: permission, Broker: broker, AcceptMessageTypes: l.types})
	}
}

func (l *queueList) err() error {
	if l.left < 0 {
		return errorf(pb.Code_INTERNAL_SERVER_ERROR, "topic %s has too many queues for one response", l.topic.Name)
	}
	return nil
}

// queryRoute lists the queues of a topic (RouteActivity).
func (s *Server) queryRoute(c *call, r *pb.QueryRouteRequest) (proto.Message, error) {
	topic, _, err := s.checkTopic(resourceOf(r.Topic))
	if err != nil {
		return nil, err
	}
	found, err := s.findRoute(c, topic, r.Endpoints)
	if err != nil {
		return nil, err
	}
	for _, e := range s.brokersAtName(c, r.Endpoints, &found) {
		e.broker.Endpoints = r.Endpoints
	}
	return c.continueOnWorker(func() (proto.Message, error) { return s.listQueues(r, found) })
}

// brokersAtName returns the brokers of a route that a client must find at the DNS name with which
// it was configured. If one broker is enough, the other brokers keep their own addresses, where a
// producer can repeat a send while the node behind the name is silent.
func (s *Server) brokersAtName(c *call, used *pb.Endpoints, r *route) []routeEntry {
	// A send names no broker, and is usually stored by the broker name that the DNS name happens to
	// lead to. So that broker name must have the topic, and must not matter as it does for a
	// message group.
	hasOnlyPlainSends := slices.Equal(r.types, []pb.MessageType{pb.MessageType_NORMAL})
	anyBrokerWillDo := r.isOnAllBrokers && (len(r.brokers) == 1 || hasOnlyPlainSends)
	isForwarded := s.staysAtItsName(c, used, r)
	switch {
	case isForwarded && slices.Contains(r.types, pb.MessageType_FIFO):
		// A producer never repeats the send of a message group at another broker.
		return r.brokers
	case isForwarded, anyBrokerWillDo && s.needsItsName(used):
		own := slices.IndexFunc(r.brokers, func(e routeEntry) bool { return e.broker.Name == s.brokerName })
		return r.brokers[max(own, 0):][:1]
	}
	return nil
}

// listQueues puts the queues that are only readable or only writable first, as RouteActivity does.
func (s *Server) listQueues(r *pb.QueryRouteRequest, found route) (proto.Message, error) {
	list := s.newQueueList(r.Topic, &found)
	// A lite simple consumer receives only from the first queue of the route, and would miss the
	// messages on the other brokers. So put a queue of AnyBroker first, whose receives go to all
	// brokers in turn.
	if len(found.brokers) > 1 && slices.Contains(found.types, pb.MessageType_LITE) {
		list.add(&pb.Broker{Name: AnyBroker, Endpoints: found.brokers[0].broker.Endpoints}, 0, 1, pb.Permission_READ)
	}
	for _, e := range found.brokers {
		read, write := e.queueNums()
		both := min(read, write)
		list.add(e.broker, 0, read-both, pb.Permission_READ)
		list.add(e.broker, 0, write-both, pb.Permission_WRITE)
		list.add(e.broker, max(read, write)-both, both, pb.Permission_READ_WRITE)
		if read+write == 0 {
			list.add(e.broker, 0, min(max(e.ReadQueueNums, e.WriteQueueNums, 1), topics.QueueNumsMax), pb.Permission_NONE)
		}
	}
	return &pb.QueryRouteResponse{Status: statusOK, MessageQueues: list.queues}, list.err()
}

// queryAssignment gives every consumer all brokers: one queue with id -1 for each or, in a FIFO
// group, every readable queue.
func (s *Server) queryAssignment(c *call, r *pb.QueryAssignmentRequest) (proto.Message, error) {
	topic, group, err := s.checkConsumer(resourceOf(r.Topic), resourceOf(r.Group))
	if err != nil {
		return nil, err
	}
	found, err := s.findRoute(c, topic, r.Endpoints)
	if err != nil {
		return nil, err
	}
	// A receive and an ack name their broker, so any node can forward them.
	if s.needsItsName(r.Endpoints) || s.staysAtItsName(c, r.Endpoints, &found) {
		for _, e := range found.brokers {
			e.broker.Endpoints = r.Endpoints
		}
	}
	config, err := s.groupConfig(group)
	if err != nil {
		return nil, err
	}
	return c.continueOnWorker(func() (proto.Message, error) { return s.listAssignments(r, found, config.ConsumeMessageOrderly) })
}

func (s *Server) listAssignments(r *pb.QueryAssignmentRequest, found route, ordered bool) (proto.Message, error) {
	list := s.newQueueList(r.Topic, &found)
	for _, e := range found.brokers {
		read, write := e.queueNums()
		permission := pb.Permission_READ
		if write > 0 {
			permission = pb.Permission_READ_WRITE
		}
		if ordered {
			list.add(e.broker, 0, read, permission)
		} else {
			list.add(e.broker, -1, min(read, 1), permission)
		}
	}
	if err := list.err(); err != nil {
		return nil, err
	}
	if len(list.queues) == 0 {
		return nil, errorf(pb.Code_FORBIDDEN, "topic %s is not readable; check its perm and brokerPermission", r.Topic.Name)
	}
	response := &pb.QueryAssignmentResponse{Status: statusOK}
	for _, q := range list.queues {
		response.Assignments = append(response.Assignments, &pb.Assignment{MessageQueue: q})
	}
	return response, nil
}
