package cli

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"syscall"

	"peregrine/broker"
	"peregrine/broker/grpc"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/netio"
)

// probePorts fails if a port is in use. The default gRPC port is optional.
func (s *service) probePorts() error {
	addrs := s.listenAddrs()
	if err := netio.ProbeAddrs(addrs); err != nil {
		return err
	}
	if addr, on := s.cfg.GRPCAddr(); on {
		return s.grpcUnavailable(netio.ProbeAddrs(append(addrs, addr)))
	}
	return nil
}

// grpcUnavailable turns gRPC off if err says that its default port is in use, and otherwise returns
// err.
func (s *service) grpcUnavailable(err error) error {
	if err == nil {
		return nil
	}
	if s.explicit("peregrine.grpcListen") || !errors.Is(err, netio.ErrPortInUse) && !errors.Is(err, syscall.EADDRINUSE) {
		return fmt.Errorf("peregrine.grpcListen: %w", err)
	}
	s.logger.Warn("default gRPC port is in use; gRPC clients cannot connect", "port", s.cfg.GRPCListen,
		"hint", "set peregrine.grpcListen to another port, or to off")
	s.cfg.GRPCListen = config.Off
	return nil
}

// listenGRPC opens the gRPC port for the broker, unless it is off.
func (s *service) listenGRPC() error {
	addr, on := s.cfg.GRPCAddr()
	if !on {
		return nil
	}
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		return s.grpcUnavailable(err)
	}
	port := strconv.Itoa(listener.Addr().(*net.TCPAddr).Port)
	advertised := cmp.Or(s.cfg.GRPCAdvertise, net.JoinHostPort(s.cfg.Advertised.Host, port))
	s.broker.EnableGRPC(grpc.Endpoint{Listener: listener, Addr: advertised, TLS: s.tls,
		MemoryBytes: budget.Process().GRPC, Connections: budget.Files().GRPC})
	s.logger.Info("serving gRPC", "addr", listener.Addr(), "advertised", advertised)
	return nil
}

// nameServers returns the addresses of the name servers that know this broker's cluster.
func (s *service) nameServers() []string {
	cfg := s.live.Get()
	addrs := slices.DeleteFunc(cfg.NameServers(), cfg.IsEmbeddedNamesrv)
	if embedded := s.broker.NamesrvAddr(); embedded != "" {
		addrs = append(addrs, embedded)
	}
	return addrs
}

func registerGRPC(counter func(string, string, func(*broker.Stats) uint64), gauge func(string, string, func(*broker.Stats) float64)) {
	type stats = broker.Stats
	gauge("grpc_connections", "open gRPC connections", func(s *stats) float64 { return float64(s.GRPC.Connections) })
	gauge("grpc_sessions", "gRPC clients, by client id", func(s *stats) float64 { return float64(s.GRPC.Sessions) })
	gauge("grpc_memory_bytes", "memory charged to gRPC connections", func(s *stats) float64 { return float64(s.GRPC.Bytes) })
	counter("grpc_calls_total", "gRPC calls", func(s *stats) uint64 { return s.GRPC.Calls })
	counter("grpc_calls_failed_total", "gRPC calls that were rejected with an error status", func(s *stats) uint64 { return s.GRPC.Failed })
	counter("grpc_panics_total", "gRPC calls that ended in a panic", func(s *stats) uint64 { return s.GRPC.Panics })
	counter("grpc_connections_evicted_total", "gRPC connections closed because the memory budget was exceeded",
		func(s *stats) uint64 { return s.GRPC.Evicted })
	counter("grpc_connections_refused_total", "gRPC connections refused because of the connection limit",
		func(s *stats) uint64 { return s.GRPC.Refused })
}
