package cli

import (
	"net"
	"slices"
	"strconv"
	"time"

	"peregrine/broker/topics"
	"peregrine/internal/config"
	"peregrine/namesrv"
	"peregrine/namesrv/registrar"
	"peregrine/netio"
	"peregrine/wire"
)

// chooseNamesrv decides whether to run the embedded name server, unless peregrine.namesrvListen
// does. With namesrvAddr set, it runs only in place of a listed local one that is not running.
func (s *service) chooseNamesrv() {
	servers := s.cfg.NameServers()
	if s.explicit("peregrine.namesrvListen") || len(servers) == 0 {
		return
	}
	addr, _ := s.cfg.NamesrvAddrToListen()
	if !slices.ContainsFunc(servers, s.cfg.IsEmbeddedNamesrv) || netio.ProbeAddrs([]string{addr}) != nil {
		s.cfg.NamesrvListen = config.Off
		return
	}
	s.logger.Info("serving the local address in namesrvAddr with the embedded name server", "addr", addr,
		"hint", "set peregrine.namesrvListen=off if a separate name server will use this port")
}

// identity returns the names under which the broker registers.
func (s *service) identity() namesrv.Embedded {
	return namesrv.Embedded{
		Cluster: s.cfg.BrokerClusterName, Broker: s.cfg.BrokerName, ID: s.cfg.BrokerId, Addr: s.addr,
		HAAddr: net.JoinHostPort(s.cfg.BrokerIP2, strconv.Itoa(int(s.storeHost.Port())+1)),
	}
}

func (s *service) newRegistrar() *registrar.Registrar {
	id := s.identity()
	return registrar.New(registrar.Options{
		Cluster: id.Cluster, Broker: id.Broker, ID: id.ID, Addr: id.Addr, HAAddr: id.HAAddr, Logger: s.logger, Security: s.security,
		Topics: func() ([]wire.TopicConfig, wire.DataVersion) { return s.broker.Topics() },
	})
}

func (s *service) configureRegistrar(c *config.Config) {
	s.registrar.Configure(registrar.Settings{
		Addrs:      slices.DeleteFunc(c.NameServers(), c.IsEmbeddedNamesrv),
		LookupAll:  c.FetchNameSrvAddrByDnsLookup,
		AlwaysFull: c.EnableSingleTopicRegister,
		Period:     time.Duration(c.RegisterNameServerPeriod) * time.Millisecond,
		Timeout:    time.Duration(c.RegisterBrokerTimeoutMills) * time.Millisecond,
	})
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
