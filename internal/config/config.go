package config

import (
	"cmp"
	"net"
	"strconv"
	"time"
)

// Config is the effective configuration.
type Config struct {
	BrokerConfig
	ServerConfig
	GRPCConfig
	TLSConfig
	StoreConfig
	ReplicationConfig
	AccessConfig
	NodeConfig
	ControllerClientConfig
	ControllerConfig
	PeregrineConfig

	// Advertised is set by Resolve.
	Advertised Address
	// hostName is this machine's, as Resolve has found it, or "".
	hostName string
	// ownHost is this node's entry in peregrine.hosts, or "".
	ownHost string
	// LockTTL is the system property rocketmq.broker.rebalance.lockMaxLiveTime in ms, or 0.
	LockTTL int64
	// Zone is the variable ROCKETMQ_ZONE. A client in zone mode gets only the brokers of its zone.
	Zone string
	// ProducerRules is nil except in a separate proxy that sets any of them.
	ProducerRules *ProducerRules
	// LongerLossWindow has no key. A test sets it to keep data unsynced for as long as on a slow
	// disk.
	LongerLossWindow time.Duration
}

// LossWindow returns how much of the newest messages a power cut may take with ASYNC_FLUSH.
func (c *Config) LossWindow() time.Duration { return max(100*time.Millisecond, c.LongerLossWindow) }

// Values of enumerated keys.
const (
	AsyncFlush  = "ASYNC_FLUSH"
	SyncFlush   = "SYNC_FLUSH"
	AsyncMaster = "ASYNC_MASTER"
	SyncMaster  = "SYNC_MASTER"
	Slave       = "SLAVE"

	// Off disables a listener.
	Off = "off"
)

// SyncFlushed reports whether a send is acknowledged only after its bytes are on the device.
func (c *Config) SyncFlushed() bool { return c.FlushDiskType == SyncFlush }

// DeletesUnexpiredFiles reports whether a nearly full disk deletes log files before their time.
func (c *Config) DeletesUnexpiredFiles() bool { return c.CleanFileForciblyEnable != "false" }

// DeletesOwedMessages reports whether retention follows the rules of Apache RocketMQ, and so keeps
// no message for a consumer group.
func (c *Config) DeletesOwedMessages() bool { return c.CleanFileForciblyEnable == "true" }

// FileReserved returns fileReservedTime, capped so that it cannot overflow.
func (c *Config) FileReserved() time.Duration {
	return time.Duration(min(c.FileReservedTime, 1<<21)) * time.Hour
}

// BrokerAddr returns the broker's main listen address.
func (c *Config) BrokerAddr() string {
	return net.JoinHostPort(c.BindAddress, strconv.Itoa(c.ListenPort))
}

// FastAddr returns the address of the VIP port, listenPort-2. ok is false if listenPort is below 3,
// which includes an ephemeral port.
func (c *Config) FastAddr() (addr string, ok bool) {
	if c.ListenPort < 3 {
		return "", false
	}
	return net.JoinHostPort(c.BindAddress, strconv.Itoa(c.ListenPort-2)), true
}

// NamesrvAddrToListen returns the embedded name server's listen address, or false if it is
// disabled. The host defaults to bindAddress.
func (c *Config) NamesrvAddrToListen() (addr string, ok bool) {
	return listenAddr(c.NamesrvListen, c.BindAddress)
}

// GRPCAddr returns the gRPC listen address, or false if it is disabled. The host defaults to
// bindAddress.
func (c *Config) GRPCAddr() (addr string, ok bool) { return listenAddr(c.GRPCListen, c.BindAddress) }

// HTTPAddr returns the HTTP listen address, or false if it is disabled. The host defaults to
// loopback, because profiles should not be public.
func (c *Config) HTTPAddr() (addr string, ok bool) { return listenAddr(c.HTTP, "127.0.0.1") }

// listenAddr resolves a value in splitListen's format against a default host.
func listenAddr(value, host string) (string, bool) {
	named, port, ok := splitListen(value)
	if !ok || value == Off {
		return "", false
	}
	return net.JoinHostPort(cmp.Or(named, host), strconv.Itoa(port)), true
}
