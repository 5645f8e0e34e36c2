package config

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

const (
	// frameBodyMax is the largest body that fits in a 16 MiB frame with its header.
	frameBodyMax = 16<<20 - 64<<10
	// consumeQueueUnit is the size of a ConsumeQueue entry in bytes.
	consumeQueueUnit = 20
	// nameMax bounds cluster and broker names in bytes: they become topic names.
	nameMax = 127
	// nameServersMax bounds namesrvAddr: each entry has a goroutine and a connection.
	nameServersMax     = 32
	defaultNamesrvPort = 9876
)

// check validates structured and interdependent values, and fills in derived ones.
func (l *loader) check(c *Config) {
	l.checkDLedger(c) // first, because it gives other keys their values
	l.checkIdentity(c)
	l.checkAddresses(c)
	l.checkStore(c)
	l.checkReplication(c)
	l.checkMetrics(c)
	l.checkGRPC(c)
	l.checkController(c)
	l.checkTier(c)
	l.checkApacheTier(c)
	if c.OutboundHardBytes < c.OutboundSoftBytes {
		l.failKey("peregrine.outboundHardBytes", c, "expected at least peregrine.outboundSoftBytes, which is "+
			strconv.FormatInt(c.OutboundSoftBytes, 10))
	}
	// A 0 that the user has written must not pass for Auto. It means the same as 1, here and in
	// Apache RocketMQ, because the first check is always made.
	if s, isSet := l.settings["transactionCheckMax"]; isSet && s.Value != autoText {
		c.TransactionCheckMax = max(c.TransactionCheckMax, 1)
	}
	if hours := strings.Split(c.DeleteWhen, ";"); !validHours(hours) {
		l.reject("deleteWhen", c, "expected hours from 0 to 23, separated by ;")
	}
	if _, err := ParseDelayLevels(c.MessageDelayLevel); err != nil {
		l.failKey("messageDelayLevel", c, err.Error())
	}
	l.checkNamesrv(c)
	l.checkHosts(c)
	l.checkDev(c)
}

// failKey records an error for the effective value of key.
func (l *loader) failKey(key string, c *Config, reason string) { l.fail(l.setting(key, c), reason) }

func (l *loader) setting(key string, c *Config) Setting {
	if s, ok := l.settings[key]; ok {
		return s
	}
	return Setting{Key: key, Value: l.key(key).Get(c)}
}

// key returns the element of l.keys with this name, which must exist.
func (l *loader) key(name string) *Key {
	return &l.keys[slices.IndexFunc(l.keys, func(k Key) bool { return k.Name == name })]
}

func (l *loader) checkIdentity(c *Config) {
	invalidName := fmt.Sprintf("expected 1 to %d bytes without control characters or slashes", nameMax)
	if c.BrokerName != "" && !validName(c.BrokerName) {
		l.failKey("brokerName", c, invalidName)
	}
	if !validName(c.BrokerClusterName) {
		l.reject("brokerClusterName", c, invalidName)
	}
	if p := c.BrokerPermission; p&1 != 0 {
		l.warn(l.setting("brokerPermission", c), "only the bits 4 (read) and 2 (write) have an effect")
	}
}

// validName rejects names that are unsafe in paths (they become topics) or in text output. Apache
// does not validate them.
func validName(name string) bool {
	return name != "" && len(name) <= nameMax && !strings.ContainsFunc(name, func(r rune) bool { return r < ' ' || r == 0x7f || r == '/' })
}

func (l *loader) checkAddresses(c *Config) {
	if _, err := c.TrustedProxyPrefixes(); err != nil {
		l.failKey("peregrine.trustedProxies", c, err.Error())
	}
	l.checkProxy(c)
	if c.BindAddress == "" {
		c.BindAddress = "127.0.0.1" // as Java resolves it
		l.warn(l.setting("bindAddress", c), "empty, so listening on loopback only")
	}
	if !validHost(c.BindAddress) {
		l.failKey("bindAddress", c, "expected an IP address, for example 0.0.0.0")
	}
	for _, key := range []string{"peregrine.http", "peregrine.namesrvListen", "peregrine.grpcListen"} {
		if _, _, ok := splitListen(l.setting(key, c).Value); !ok {
			l.failKey(key, c, "expected HOST:PORT, PORT or off")
		}
	}
	if c.GRPCAdvertise != "" && !isHostAndPort(c.GRPCAdvertise) {
		l.failKey("peregrine.grpcAdvertise", c, "expected HOST:PORT")
	}
	for _, ip := range [][2]string{{"brokerIP1", c.BrokerIP1}, {"brokerIP2", c.BrokerIP2}} {
		if ip[1] != "" && !validHost(ip[1]) {
			l.reject(ip[0], c, "expected an IP address or a host name")
		}
	}
	if host, _, ok := splitAdvertise(c.Advertise); !ok || (c.Advertise != "" && !validHost(host)) {
		l.failKey("peregrine.advertise", c, "expected HOST or HOST:PORT")
	}
	l.chooseAdvertised(c)
	l.checkPorts(c)
}

// isHostAndPort reports whether addr names both a host and a port other than 0.
func isHostAndPort(addr string) bool {
	host, port, ok := splitListen(addr)
	return ok && host != "" && port != 0
}

// chooseAdvertised resolves a conflict between peregrine.advertise and brokerIP1 by precedence.
func (l *loader) chooseAdvertised(c *Config) {
	if c.Advertise == "" || c.BrokerIP1 == "" {
		return
	}
	advertise, ip1 := l.setting("peregrine.advertise", c), l.setting("brokerIP1", c)
	if ip1.Origin.Rank > advertise.Origin.Rank {
		l.warn(advertise, "overridden by "+ip1.String())
		c.Advertise = ""
	} else {
		l.warn(ip1, "overridden by "+advertise.String())
		c.BrokerIP1 = ""
	}
}

const portConflict = "is already used by"

// checkPorts rejects two listeners on the same port.
func (l *loader) checkPorts(c *Config) {
	taken := map[int]string{}
	claim := func(what, key, addr string, ok bool) {
		_, text, err := net.SplitHostPort(addr)
		port, _ := strconv.Atoi(text)
		if !ok || err != nil || port == 0 {
			return
		}
		if other, twice := taken[port]; twice {
			l.failKey(key, c, fmt.Sprintf("port %d of %s %s %s", port, what, portConflict, other))
			return
		}
		taken[port] = what
	}
	if l.namesrv != nil {
		claim("the name server", "listenPort", c.BrokerAddr(), true)
	} else {
		claim("the broker", "listenPort", c.BrokerAddr(), true)
		fast, ok := c.FastAddr()
		claim("the VIP port (listenPort-2)", "listenPort", fast, ok)
	}
	_, httpPort, _ := splitListen(c.HTTP)
	httpTaken := taken[httpPort] != ""
	namesrv, ok := c.NamesrvAddrToListen()
	if _, set := l.settings["peregrine.namesrvListen"]; !set && taken[defaultNamesrvPort] != "" && c.NamesNameServers() {
		c.NamesrvListen = Off
		ok = false
	}
	claim("the name server", "peregrine.namesrvListen", namesrv, ok)
	http, ok := c.HTTPAddr()
	if _, set := l.settings["peregrine.http"]; !set && httpTaken {
		l.warn(l.setting("listenPort", c), "uses the default HTTP port; metrics and health checks are off until --http is set")
		c.HTTP = Off
		ok = false
	}
	claim("HTTP", "peregrine.http", http, ok)
	controller, ok := c.ControllerAddrToListen()
	claim("the controller", "controllerDLegerPeers", controller, ok)
	exporter, ok := c.ExporterAddr()
	claim("the Prometheus exporter", "metricsPromExporterPort", exporter, ok)
	// Check the gRPC port only if the user has set it. The default gRPC port is no conflict,
	// because it gives way to the other listeners when the broker starts.
	if _, set := l.settings["peregrine.grpcListen"]; set {
		grpc, ok := c.GRPCAddr()
		claim("gRPC", "peregrine.grpcListen", grpc, ok)
	}
}

// splitListen parses "off", "PORT", ":PORT" or "HOST:PORT".
func splitListen(value string) (host string, port int, ok bool) {
	if value == Off {
		return "", 0, true
	}
	text := value
	if strings.Contains(value, ":") {
		var err error
		if host, text, err = net.SplitHostPort(value); err != nil || (host != "" && !validHost(host)) {
			return "", 0, false
		}
	}
	port, ok = parsePort(text)
	return host, port, ok
}

// splitAdvertise parses "", "HOST" or "HOST:PORT". The port is 0 if absent. An IPv6 address with a
// port needs brackets.
func splitAdvertise(value string) (host string, port int, ok bool) {
	if value == "" {
		return "", 0, true
	}
	if addr, err := netip.ParseAddr(strings.Trim(value, "[]")); err == nil {
		return addr.String(), 0, true
	}
	if !strings.Contains(value, ":") {
		return value, 0, true
	}
	host, text, err := net.SplitHostPort(value)
	if err != nil {
		return "", 0, false
	}
	port, ok = parsePort(text)
	return host, port, ok && port > 0
}

func parsePort(text string) (int, bool) {
	port, err := strconv.ParseUint(text, 10, 16)
	return int(port), err == nil
}

// validHost reports whether host is an IP address or a well-formed host name.
func validHost(host string) bool {
	if _, err := netip.ParseAddr(host); err == nil {
		return true
	}
	return strings.Trim(host, "0123456789.-") != "" && len(host) <= 253 && !strings.ContainsFunc(host, func(r rune) bool {
		return !(('a' <= r && r <= 'z') || ('A' <= r && r <= 'Z') || ('0' <= r && r <= '9') || strings.ContainsRune("._-", r))
	})
}

func (l *loader) checkStore(c *Config) {
	if c.StorePathRootDir == "" {
		l.failKey("storePathRootDir", c, "expected a directory")
	}
	if len(c.WritableLogDirs()) == 0 {
		l.failKey("readOnlyCommitLogStorePaths", c, "new files could not be created anywhere; add a directory to storePathCommitLog")
	}
	if rest := c.MappedFileSizeConsumeQueue % consumeQueueUnit; rest != 0 {
		c.MappedFileSizeConsumeQueue += consumeQueueUnit - rest // silently, like Apache
	}
	if c.MaxMessageSize > frameBodyMax {
		l.warn(l.setting("maxMessageSize", c),
			fmt.Sprintf("frames are limited to 16 MiB, so bodies above about %d bytes cannot be sent", frameBodyMax))
	}
	if c.ForceVerifyPropCRC && !c.EnabledAppendPropCRC {
		l.failKey("forceVerifyPropCRC", c, "the broker would not accept its own records; set enabledAppendPropCRC=true")
	}
	if !c.KVQueues() && !strings.EqualFold(c.StoreType, "default") {
		l.warn(l.setting("storeType", c), "neither default nor defaultRocksDB; the queues are kept in files, as by Apache")
	}
	if c.TransientStorePoolEnable {
		c.WriteWithoutMmap = true
		l.warn(l.setting("transientStorePoolEnable", c),
			"appending with pwrite (writeWithoutMmap); unlike Apache's pool, this survives kill -9")
	}
}

func validHours(hours []string) bool {
	for _, h := range hours {
		if n, err := strconv.ParseUint(trim(h), 10, 8); err != nil || n > 23 {
			return false
		}
	}
	return true
}

func (l *loader) checkNamesrv(c *Config) {
	l.checkAddressServer(c)
	valid, invalid := splitNameServers(c.NamesrvAddr)
	reason := "expected addresses like 127.0.0.1:9876, separated by ;"
	switch s := l.setting("namesrvAddr", c); {
	case len(valid) > nameServersMax:
		l.fail(s, fmt.Sprintf("expected at most %d addresses", nameServersMax))
	case len(invalid) == 0:
	case s.Origin.Rank < FromFile:
		l.warn(s, fmt.Sprintf("ignoring %q: %s", invalid, reason))
	default:
		l.fail(s, reason)
	}
}

func splitNameServers(list string) (valid, invalid []string) {
	for addr := range strings.SplitSeq(list, ";") {
		addr = trim(addr)
		colon := strings.LastIndexByte(addr, ':') // as in Apache, IPv6 needs no brackets
		host := strings.Trim(addr[:max(colon, 0)], "[]")
		if port, ok := parsePort(addr[colon+1:]); ok && port > 0 && validHost(host) {
			valid = append(valid, net.JoinHostPort(host, strconv.Itoa(port)))
		} else if addr != "" {
			invalid = append(invalid, addr)
		}
	}
	return valid, invalid
}

// NameServers returns the valid entries of namesrvAddr as host:port, in a new slice.
func (c *Config) NameServers() []string {
	valid, _ := splitNameServers(c.NamesrvAddr)
	return valid
}

// IsEmbeddedNamesrv reports whether addr, from NameServers, leads to the embedded name server. The
// advertised host counts only if it is local: behind a container's port mapping, the same port
// there may belong to another process. The host name counts, so that all nodes can share one list.
func (c *Config) IsEmbeddedNamesrv(addr string) bool {
	own, on := c.NamesrvAddrToListen()
	boundHost, ownPort, _ := net.SplitHostPort(own)
	host, port, _ := net.SplitHostPort(addr)
	if strings.EqualFold(host, "localhost") {
		host = "127.0.0.1"
	}
	ip, _ := netip.ParseAddr(host)
	bound, _ := netip.ParseAddr(boundHost)
	isAdvertised := host == c.Advertised.Host && c.Advertised.Local
	isThisMachine := ip.IsLoopback() || isAdvertised || strings.EqualFold(host, c.hostName)
	reachesListener := host == boundHost || host == c.ownHost || (bound.IsUnspecified() && isThisMachine)
	return on && port == ownPort && reachesListener
}
