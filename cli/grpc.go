package cli

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"syscall"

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
