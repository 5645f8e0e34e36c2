package config

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// ControllersMax bounds controllerAddr and controllerDLegerPeers.
const ControllersMax = 16

// ControllerClientConfig holds the keys with which a broker in controller mode reaches its
// controllers.
type ControllerClientConfig struct {
	ControllerAddr                  string `key:"controllerAddr" default:"" traits:"network" doc:"all controllers, separated by semicolons; empty = those of controllerDLegerPeers"`
	FetchControllerAddrByDnsLookup  bool   `key:"fetchControllerAddrByDnsLookup" default:"false" doc:"every address of a host name in controllerAddr is a controller"`
	SyncControllerMetadataPeriod    int64  `key:"syncControllerMetadataPeriod" default:"10000" unit:"ms" range:"10..3600000" traits:"tuning" doc:"interval between the DNS lookups of fetchControllerAddrByDnsLookup"`
	SyncBrokerMetadataPeriod        int64  `key:"syncBrokerMetadataPeriod" default:"5000" unit:"ms" range:"10..3600000" traits:"tuning" doc:"interval at which the broker asks the controller for its role"`
	BrokerHeartbeatInterval         int64  `key:"brokerHeartbeatInterval" default:"auto" unit:"ms" range:"10..600000" doc:"heartbeat interval; auto = 500 with controllerDLegerPeers, else 1000"`
	ControllerHeartBeatTimeoutMills int64  `key:"controllerHeartBeatTimeoutMills" default:"auto" unit:"ms" range:"50..3600000" doc:"failover delay; auto = 3000 with controllerDLegerPeers, else 10000"`
	BrokerElectionPriority          int    `key:"brokerElectionPriority" default:"2147483647" range:"-2147483648.." doc:"among replicas with equally long logs, the lowest value becomes master"`
	StorePathBrokerIdentity         string `key:"storePathBrokerIdentity" default:"" traits:"data" doc:"file with the id that the controller assigned; empty = brokerIdentity in storePathRootDir"`
}

// ControllerConfig holds the keys of the embedded controller. "DLeger" is Apache's spelling.
type ControllerConfig struct {
	EnableControllerInNamesrv bool   `key:"enableControllerInNamesrv" default:"false" traits:"namesrv" doc:"run a controller in this process"`
	ControllerDLegerGroup     string `key:"controllerDLegerGroup" default:"" traits:"name|namesrv" doc:"name of the group of controllers; the same on all of them"`
	ControllerDLegerPeers     string `key:"controllerDLegerPeers" default:"" traits:"network|namesrv" doc:"all controllers of the group as ID-HOST:PORT, separated by semicolons"`
	ControllerDLegerSelfId    string `key:"controllerDLegerSelfId" default:"" traits:"namesrv" doc:"this controller's ID in controllerDLegerPeers; it listens on the port of that entry"`
	ControllerStorePath       string `key:"controllerStorePath" default:"" traits:"data|namesrv" doc:"the controller's directory; empty = controller in storePathRootDir, without a broker ~/DledgerController"`
	EnableElectUncleanMaster  bool   `key:"enableElectUncleanMaster" default:"false" traits:"namesrv" doc:"elect a replica outside the SyncStateSet if no member is alive, which loses messages"`
	NotifyBrokerRoleChanged   bool   `key:"notifyBrokerRoleChanged" default:"true" traits:"namesrv" doc:"tell the brokers about a new master at once"`
	ControllerAllow           string `key:"peregrine.controllerAllow" default:"" traits:"namesrv" doc:"addresses or CIDR ranges that may connect to the controller; empty = any. Nodes must still prove their identity"`
}

// ControllerPeer is one entry of controllerDLegerPeers.
type ControllerPeer struct {
	ID   string
	Addr string // host:port
}

// ControllerPeers parses controllerDLegerPeers.
func (c *ControllerConfig) ControllerPeers() (peers []ControllerPeer, err error) {
	for item := range strings.SplitSeq(c.ControllerDLegerPeers, ";") {
		if item = trim(item); item == "" {
			continue
		}
		id, addr, _ := strings.Cut(item, "-")
		valid, _ := splitNameServers(addr)
		switch {
		case len(valid) != 1 || !validName(id):
			return nil, errors.New("expected entries like n0-127.0.0.1:9878, separated by ;")
		case slices.ContainsFunc(peers, func(p ControllerPeer) bool { return p.ID == id || p.Addr == valid[0] }):
			return nil, fmt.Errorf("the id or the address of %s is listed twice", item)
		case len(peers) == ControllersMax:
			return nil, fmt.Errorf("expected at most %d controllers", ControllersMax)
		}
		peers = append(peers, ControllerPeer{id, valid[0]})
	}
	return peers, nil
}

// ControllerAllowPrefixes parses peregrine.controllerAllow.
func (c *ControllerConfig) ControllerAllowPrefixes() ([]netip.Prefix, error) {
	return (&PeregrineConfig{TrustedProxies: c.ControllerAllow}).TrustedProxyPrefixes()
}

// ControllerAddrToListen returns the embedded controller's listen address, or false if it is
// disabled.
func (c *Config) ControllerAddrToListen() (addr string, ok bool) {
	peers, _ := c.ControllerPeers()
	for _, p := range peers {
		if _, port, _ := net.SplitHostPort(p.Addr); c.EnableControllerInNamesrv && p.ID == c.ControllerDLegerSelfId {
			return net.JoinHostPort(c.BindAddress, port), true
		}
	}
	return "", false
}

// ControllerDir returns controllerStorePath or its default.
func (c *Config) ControllerDir() string {
	return cmp.Or(c.ControllerStorePath, filepath.Join(c.StorePathRootDir, "controller"))
}

// Controllers returns the addresses of controllerAddr, or else of controllerDLegerPeers, as
// host:port in a new slice.
func (c *Config) Controllers() []string {
	addrs, _ := splitNameServers(c.ControllerAddr)
	if len(addrs) == 0 {
		peers, _ := c.ControllerPeers()
		for _, p := range peers {
			addrs = append(addrs, p.Addr)
		}
	}
	return addrs
}

// ControllerHeartbeat returns brokerHeartbeatInterval and controllerHeartBeatTimeoutMills with
// "auto" resolved.
func (c *Config) ControllerHeartbeat() (interval, timeout time.Duration) {
	interval, timeout = time.Second, 10*time.Second
	if c.ControllerDLegerPeers != "" {
		interval, timeout = 500*time.Millisecond, 3*time.Second
	}
	interval = cmp.Or(time.Duration(c.BrokerHeartbeatInterval)*time.Millisecond, interval)
	return interval, cmp.Or(time.Duration(c.ControllerHeartBeatTimeoutMills)*time.Millisecond, max(timeout, 3*interval))
}

// BrokerIdentityPath returns storePathBrokerIdentity or its default.
func (c *Config) BrokerIdentityPath() string {
	return cmp.Or(c.StorePathBrokerIdentity, filepath.Join(c.StorePathRootDir, "brokerIdentity"))
}

func (l *loader) checkController(c *Config) {
	if valid, invalid := splitNameServers(c.ControllerAddr); len(invalid) > 0 || len(valid) > ControllersMax {
		l.failKey("controllerAddr", c, fmt.Sprintf("expected at most %d addresses like 127.0.0.1:9878, separated by ;", ControllersMax))
	}
	if interval, timeout := c.ControllerHeartbeat(); timeout <= interval {
		l.failKey("controllerHeartBeatTimeoutMills", c, fmt.Sprintf("expected more than brokerHeartbeatInterval, which is %v", interval))
	}
	if _, err := c.ControllerAllowPrefixes(); err != nil {
		l.failKey("peregrine.controllerAllow", c, err.Error())
	}
	_, listens := c.ControllerAddrToListen()
	switch peers, err := c.ControllerPeers(); {
	case err != nil:
		l.failKey("controllerDLegerPeers", c, err.Error())
	case !c.EnableControllerInNamesrv:
	case len(peers) == 0:
		l.failKey("controllerDLegerPeers", c, "a controller needs the list of all controllers, for example n0-127.0.0.1:9878")
	case !listens:
		l.failKey("controllerDLegerSelfId", c, "set it to one of the ids in controllerDLegerPeers, a different one on each node")
	case !validName(c.ControllerDLegerGroup):
		l.failKey("controllerDLegerGroup", c, "expected a name for the controllers' Raft group, for example group1")
	}
}

// checkStandaloneController is checkController for a process without a broker.
func (l *loader) checkStandaloneController(c *Config) {
	if !c.EnableControllerInNamesrv {
		return
	}
	dir := defaultControllerDir()
	if strings.EqualFold(l.namesrv["controllerType"], "jRaft") {
		dir = filepath.Join(Getenv("HOME"), "jRaftController")
		if err := c.takeJRaftKeys(l.namesrv); err != nil {
			l.errs = append(l.errs, err)
			return
		}
	}
	c.ControllerStorePath = cmp.Or(c.ControllerStorePath, dir)
	l.checkController(c)
}

// defaultControllerDir returns ~/DledgerController, unless only ~/DLedgerController exists.
// Apache's ControllerConfig has changed to that spelling, so a volume or state may be under either.
func defaultControllerDir() string {
	dirs := []string{filepath.Join(Getenv("HOME"), "DledgerController"), filepath.Join(Getenv("HOME"), "DLedgerController")}
	for _, dir := range dirs {
		if _, err := os.Stat(dir); err == nil {
			return dir
		}
	}
	return dirs[0]
}

// takeJRaftKeys removes the keys of Apache's JraftConfig from settings, and describes that group
// in c. As in JRaftController, the two lists correspond by position. Raft shares the RPC port here.
func (c *ControllerConfig) takeJRaftKeys(settings map[string]string) error {
	take := func(key string) string {
		defer delete(settings, key)
		return strings.ReplaceAll(settings[key], " ", "")
	}
	members := strings.Split(take("jRaftInitConf"), ",")
	addrs := strings.Split(take("jRaftControllerRPCAddr"), ",")
	self := slices.Index(members, take("jRaftServerId"))
	if self < 0 || len(addrs) != len(members) || slices.Contains(addrs, "") {
		return errors.New("controllerType=jRaft: expected jRaftServerId to be one of jRaftInitConf, " +
			"and an address for each of those in jRaftControllerRPCAddr")
	}
	var peers []string
	for i, addr := range addrs {
		peers = append(peers, fmt.Sprintf("n%d-%s", i, addr))
	}
	c.ControllerDLegerSelfId = fmt.Sprint("n", self)
	c.ControllerDLegerPeers = strings.Join(peers, ";")
	c.ControllerDLegerGroup = cmp.Or(take("jRaftGroupId"), "jRaft-Controller")
	delete(settings, "controllerType")
	return nil
}
