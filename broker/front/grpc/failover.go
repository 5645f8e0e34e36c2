package grpc

import (
	"cmp"
	"maps"
	"net"
	"os"
	"slices"
	"strings"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/cluster"
	"peregrine/internal/config"
	"peregrine/wire"
)

// How an SDK follows a failover
//
// An SDK asks for a route only every 30 s. If the route had only the master's address, the SDK
// would go on dialing a dead master for that long. So the route also has the slaves.
//
// But the SDKs shuffle or sort those addresses, and use the first that accepts a connection. Two of
// three clients would then send everything through a slave. So a slave is listed with its Remoting
// port, where it refuses gRPC for as long as it follows a master:
//
//	              mq0:8081   mq1:10911   mq2:10911
//	mq0 serves    accepts    refuses     refuses
//	mq0 is dead   -          accepts     accepts      both hold the calls until the election
//	mq1 serves    -          accepts     refuses
//
// The gRPC port of a slave may be the only address that a client knows. So that port refuses only
// while its node is cut off, and could serve no call anyway.

// namesAllReplicas reports whether a client was configured with a DNS name and the Remoting port.
// An SDK that takes only one endpoint can reach all replicas in that way, so routes repeat it.
func (s *Server) namesAllReplicas(used *pb.Endpoints) bool {
	return isOneName(used) && int(used.Addresses[0].Port) == s.Config.Get().ListenPort
}

func isOneName(used *pb.Endpoints) bool {
	addrs := used.GetAddresses()
	return used.GetScheme() == pb.AddressScheme_DOMAIN_NAME && len(addrs) == 1 && len(addrs[0].Host) <= hostBytesMax
}

// needsItsName reports whether a client must find the queues at the DNS name with which it was
// configured, as it does with Apache's proxy in cluster mode.
//
// The SDK for Node never updates the address of a queue, nor does the push consumer for C++. The
// SDK for Go repeats an ack at a dead address for ever, and each dial blocks its other calls. So a
// master's own address would tie these SDKs to that master. The SDKs for Java and Python do follow
// a new address, but only with their next route, up to 30 s later. The name can lead to any node,
// which then forwards the calls.
func (s *Server) needsItsName(used *pb.Endpoints) bool {
	cfg := s.Config.Get()
	if !isOneName(used) || cfg.GRPCAdvertise != "" {
		return false
	}
	// Independent masters may have been set up so that they refuse what another master forwards.
	// And through the name of one master's own machine, all queues would fail with that machine.
	canForward := !cfg.Authenticates() && cfg.ForwardAllow == ""
	return cfg.EnableControllerMode || (canForward && !s.namesThisMachine(used.Addresses[0].Host))
}

// KeepsFirstRoute reports whether a client's sends must be forwarded to any broker name, although
// the client has not come through a proxy. host is the host that the client has dialed.
//
// A producer of the SDK for Node uses its first route until it restarts. To follow a failover, it
// must send to its DNS name. But a send names no broker, and the name may lead to a node of any
// broker name. So that node has to choose the broker, as it does behind a load balancer.
//
// The gateway and the route must agree on this. Otherwise a send would arrive at a broker that
// lacks its topic, or that does not have the earlier messages of its message group.
func KeepsFirstRoute(cfg *config.Config, others *cluster.Directory, language, host string) bool {
	const languageOfNode = "HTTP" // Apache RocketMQ has no LanguageCode for Node
	if language != languageOfNode || host == "" || net.ParseIP(host) != nil || cfg.GRPCAdvertise != "" {
		return false
	}
	return cfg.ForwardAllow == "" && (!cfg.Authenticates() || others.HasIdentity())
}

// staysAtItsName reports whether a client that KeepsFirstRoute would lose the queues of a route in
// a failover, unless it finds them at its DNS name. A master without replicas has no successor, so
// its own address serves better: it still works when the node behind the name does not.
func (s *Server) staysAtItsName(c *call, used *pb.Endpoints, r *route) bool {
	cfg := s.Config.Get()
	canFailOver := cfg.EnableControllerMode || r.hasReplicas
	return canFailOver && isOneName(used) && KeepsFirstRoute(cfg, s.Cluster, c.language, used.Addresses[0].Host)
}

// namesThisMachine reports whether name is the advertised host, or the host name in any domain.
func (s *Server) namesThisMachine(name string) bool {
	hostName, _ := os.Hostname()
	hostName, _, _ = strings.Cut(hostName, ".")
	return strings.HasPrefix(s.Addr(), name+":") || strings.HasPrefix(name+".", hostName+".")
}

// withSlaves returns the endpoints of a master together with those of its slaves, if the client
// can use such a list. used are the endpoints with which the client was configured.
func (s *Server) withSlaves(c *call, used, master *pb.Endpoints, replicas wire.BrokerData) *pb.Endpoints {
	cfg := s.Config.Get()
	hasOneAddress := c.conn.front.Proxied || cfg.GRPCAdvertise != "" || len(used.GetAddresses()) < 2
	slaves := slices.DeleteFunc(slices.Sorted(maps.Keys(replicas.BrokerAddrs)), func(id int64) bool { return id == 0 })
	if hasOneAddress || !cfg.EnableControllerMode || len(slaves) == 0 {
		return master
	}
	addrs := slices.Clone(master.Addresses)
	for _, id := range slaves[:min(len(slaves), listedSlavesMax)] {
		addrs = append(addrs, endpointsOf(replicas.BrokerAddrs[id]).Addresses...)
	}
	return cmp.Or(listFor(c.language, c.version, addrs), master)
}

// listFor returns several addresses in the form that an SDK needs. It returns nil unless the SDK is
// known to move on when an address refuses. For example, the SDK for Rust spreads its calls over
// all addresses.
func listFor(language, version string, addrs []*pb.Address) *pb.Endpoints {
	areAllIPv4 := !slices.ContainsFunc(addrs, func(a *pb.Address) bool { return net.ParseIP(a.Host).To4() == nil })
	switch {
	case language == "JAVA", language == "PYTHON" && areAllIPv4:
	case language == "GO" && !strings.HasPrefix(version, "5.0."): // releases before 5.1.4 report 5.0
		if !areAllIPv4 {
			// Unless the list has an IP address, this SDK picks a random host for each heartbeat.
			// No server can listen on port 0.
			addrs = append(addrs, &pb.Address{Host: "127.0.0.1", Port: 0})
		}
		// The SDK for Go sorts its copy of the list in place, and later compares it with the next
		// route. Send the list in the SDK's order, so that an unchanged route compares as equal.
		slices.SortStableFunc(addrs, func(a, b *pb.Address) int {
			return cmp.Or(cmp.Compare(net.ParseIP(a.Host).String(), net.ParseIP(b.Host).String()), cmp.Compare(a.Port, b.Port))
		})
	default:
		return nil
	}
	// The scheme DOMAIN_NAME allows only one address. Java and Go resolve names under any scheme.
	return &pb.Endpoints{Scheme: pb.AddressScheme_IPv4, Addresses: addrs}
}
