package config

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// DevLogFileBytes is mappedFileSizeCommitLog with peregrine.dev. The largest message still fits.
const DevLogFileBytes = 16 << 20

// devDefaults replace the defaults of their keys with peregrine.dev.
var devDefaults = map[string]string{
	"bindAddress":      "127.0.0.1",
	"brokerName":       "broker-a", // a laptop's host name changes with its network
	"storePathRootDir": "./peregrine-dev",

	"mappedFileSizeCommitLog":         fmt.Sprint(DevLogFileBytes),
	"mappedFileSizeConsumeQueue":      "600000",
	"mapperFileSizeBatchConsumeQueue": "460000",
	"maxHashSlotNum":                  "25000",
	"maxIndexNum":                     "100000",

	// Tests send one message after another, and their messages need not survive a power cut.
	"flushDiskType": AsyncFlush,

	"enablePropertyFilter":        "true",
	"enableTopicMessageTypeCheck": "false",

	// A test suite runs many brokers at once.
	"peregrine.eventLoops":  "1",
	"peregrine.reputShards": "1",
}

func (l *loader) applyDevDefaults(c *Config, env func(string) string) {
	for _, k := range l.keys {
		if text, differs := devDefaults[k.Name]; differs && !l.isSet(k.Name) {
			k.setDefault(c, text)
		}
	}
	if l.inImage && !l.isSet("bindAddress") {
		c.BindAddress = "0.0.0.0" // a published port does not reach the container's loopback
	}
	if bind, _ := netip.ParseAddr(c.BindAddress); !l.inImage || !bind.IsUnspecified() {
		return
	}
	// Let the console show messages to any address, because the user's browser is outside the
	// container. That exposes nothing new: a client at the same place can consume the messages.
	if !l.isSet("peregrine.consoleMessages") {
		c.ConsoleMessages = "all"
	}
	// Advertise loopback, where the host reaches the published ports, because the host may have no
	// route to the container's own address. In Kubernetes, keep the pod's address, which every
	// other pod can reach.
	if !l.isSet("brokerIP1") && env("KUBERNETES_SERVICE_HOST") == "" {
		c.BrokerIP1 = "127.0.0.1"
	}
}

// checkDev keeps a development broker away from a production cluster, whose configuration file it
// may have been given. It runs after the other checks, because they derive the controller and the
// tier from Apache's keys.
func (l *loader) checkDev(c *Config) {
	switch {
	case !c.Dev:
	case l.isProxy || l.namesrv != nil:
		l.failKey("peregrine.dev", c, "only a broker has a development mode")
	default:
		l.checkDevStorage(c)
		l.checkDevPeers(c)
		l.checkDevAdvertised(c)
		l.checkDevListeners(c)
	}
}

// isFromCommand reports whether key is set by an argument, a flag or the variable of a flag.
func (l *loader) isFromCommand(key string) bool { return l.settings[key].Origin.Rank > FromFile }

func (l *loader) checkDevStorage(c *Config) {
	const remedy = "--dev runs one broker with a store of its own; remove this setting or --dev"
	switch {
	case c.DLedgerMembers() > 0:
		l.failKey("dLegerPeers", c, remedy)
	case c.EnableControllerMode:
		l.failKey("enableControllerMode", c, remedy)
	case c.EnableControllerInNamesrv:
		l.failKey("enableControllerInNamesrv", c, remedy)
	}
	switch {
	case c.ApacheTierDir() != "":
		l.failKey("messageStorePlugIn", c, remedy)
	case c.Tier != "":
		l.failKey("peregrine.tier", c, remedy)
	}
	for _, key := range []string{"storePathCommitLog", "readOnlyCommitLogStorePaths", "storePathDLedgerCommitLog", "storePathEpochFile",
		"storePathBrokerIdentity"} {
		if l.settings[key].Value != "" {
			l.failKey(key, c, "--dev uses no files outside its store; remove this setting or --dev")
		}
	}
}

// checkDevPeers does not trust a loopback address in a file, since production may run on this
// machine. Its master would count our acknowledgements, and its name server would send us clients.
func (l *loader) checkDevPeers(c *Config) {
	const remedy = "--dev joins no name servers, controllers or masters on other machines, " +
		"and local ones only if the command line names them; remove this setting or --dev"
	isForeign := func(addr string) bool {
		return !IsLoopback(addr) || (!l.isFromCommand("namesrvAddr") && !c.IsEmbeddedNamesrv(addr))
	}
	if slices.ContainsFunc(c.NameServers(), isForeign) {
		l.failKey("namesrvAddr", c, remedy)
	}
	switch {
	case c.BrokerRole != Slave:
	case !l.isFromCommand("brokerRole"):
		l.failKey("brokerRole", c, remedy)
	case c.HaMasterAddress != "" && !IsLoopback(c.HaMasterAddress):
		l.failKey("haMasterAddress", c, remedy)
	}
}

// checkDevAdvertised keeps the routes from leading clients to the broker whose file this is.
func (l *loader) checkDevAdvertised(c *Config) {
	check := func(key, value string) {
		if value != "" && !IsLoopback(value) && !l.isFromCommand(key) {
			l.failKey(key, c, "--dev advertises only a loopback address to its clients, unless the command line names another address")
		}
	}
	check("brokerIP1", c.BrokerIP1)
	check("peregrine.advertise", c.Advertise)
	check("peregrine.grpcAdvertise", c.GRPCAdvertise)
	check("remotingAccessAddr", c.RemotingAccessAddr)
}

func (l *loader) checkDevListeners(c *Config) {
	if (l.inImage || l.isFromCommand("bindAddress")) && !IsLoopback(c.BrokerAddr()) {
		return
	}
	const remedy = "--dev listens only on loopback, unless --bind names another address"
	if !IsLoopback(c.BrokerAddr()) {
		l.failKey("bindAddress", c, remedy)
		return
	}
	for key, address := range map[string]func() (string, bool){"peregrine.http": c.HTTPAddr, "peregrine.grpcListen": c.GRPCAddr,
		"peregrine.namesrvListen": c.NamesrvAddrToListen, "metricsPromExporterHost": c.ExporterAddr} {
		if addr, on := address(); on && !IsLoopback(addr) {
			l.failKey(key, c, remedy)
		}
	}
}

// IsLoopback reports whether a host or host:port is on loopback. It resolves no names.
func IsLoopback(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		host = addr
	}
	ip, _ := netip.ParseAddr(host)
	return strings.EqualFold(host, "localhost") || ip.IsLoopback()
}

// DevMarker returns the path of the file that marks the store of a development broker.
func (c *Config) DevMarker() string { return filepath.Join(c.StorePathRootDir, "peregrine.dev") }

// HasDevStore reports whether a development broker has created the store directory.
func (c *Config) HasDevStore() bool {
	_, err := os.Stat(c.DevMarker())
	return err == nil
}

// CheckStoreMode fails if only one of the broker and its store directory is for development. A
// development broker lets anyone add topics, and writes files of other sizes.
func (c *Config) CheckStoreMode() error {
	root := c.StorePathRootDir
	if c.Dev == c.HasDevStore() {
		return nil
	}
	if !c.Dev {
		return fmt.Errorf("%s is the store of a development broker; add --dev, or choose another directory with --store", root)
	}
	entries, err := os.ReadDir(root)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	if slices.ContainsFunc(entries, func(entry os.DirEntry) bool { return entry.Name() != "lost+found" }) {
		return fmt.Errorf("--dev refuses %s, which it has not created; choose an empty directory with --store, or remove --dev", root)
	}
	return nil
}
