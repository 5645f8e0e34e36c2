package config

import (
	"slices"
)

// chooseBindAddress keeps a broker on loopback unless something asks for more. A file asks for more
// by itself, because Apache's files rely on the default of all addresses. The file of our package
// therefore has bindAddress=auto, with which only a NetworkKey counts.
func (l *loader) chooseBindAddress(c *Config, standsInForApache bool) {
	isBroker := !l.isProxy && l.namesrv == nil
	hasFile := l.report.File != "" || l.report.ProxyFile != ""
	isUnconfigured := isBroker && !l.isSet("bindAddress") && !hasFile && !standsInForApache
	if c.BindAddress != autoText && !isUnconfigured {
		return
	}
	asksForMore := func(key string) bool {
		s := l.settings[key]
		if s.Origin.Name == namesrvEnv {
			// This variable is often set for the admin commands, with this broker's own address.
			return slices.ContainsFunc(c.NameServers(), func(addr string) bool { return !IsLoopback(addr) })
		}
		return s.Value != "" && switchValue(s.Value) != "false"
	}
	c.BindAddress = "127.0.0.1"
	if !c.Dev && (!isBroker || slices.ContainsFunc(KeysWith(NetworkKey), asksForMore)) {
		c.BindAddress = "0.0.0.0"
	}
}
