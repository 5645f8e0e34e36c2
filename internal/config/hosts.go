package config

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// One list of hosts describes a cluster, and is the same on all its machines:
//
//	peregrine.hosts=mq0,mq1,mq2;mq3,mq4,mq5
//
// Each three hosts are the replicas of one broker name, by default broker-a, broker-b and so on.
// The first three also run the name servers and the controllers. This file turns the list into the
// keys of Apache RocketMQ, so that the rest of the broker works in the same way with either form.

// HostsKey is the key of the list of hosts.
const HostsKey = "peregrine.hosts"

const (
	hostsPerBroker        = 3
	listedBrokersMax      = 26 // each gets a letter
	defaultControllerPort = 9878
)

// splitHosts returns the hosts of all broker names, in their order.
func splitHosts(list string) (hosts []string, err error) {
	for broker := range strings.SplitSeq(list, ";") {
		if strings.Count(broker, ",") != hostsPerBroker-1 || len(hosts) == listedBrokersMax*hostsPerBroker {
			return nil, errors.New("expected three hosts, as in mq0,mq1,mq2, and after a semicolon three more for each further broker name")
		}
		for host := range strings.SplitSeq(broker, ",") {
			host = trim(host)
			if !validHost(host) {
				return nil, fmt.Errorf("%q is not a host name or an IP address; the list has no ports", host)
			}
			if indexOfHost(hosts, host) >= 0 {
				return nil, fmt.Errorf("%s is listed twice; each node needs a host of its own", host)
			}
			hosts = append(hosts, host)
		}
	}
	return hosts, nil
}

func indexOfHost(hosts []string, host string) int {
	return slices.IndexFunc(hosts, func(listed string) bool { return strings.EqualFold(listed, host) })
}

// deriveFromHosts adds the settings that follow from the list of hosts, and returns this node's
// entry in the list, or "". position is Arguments.HostPosition.
func (l *loader) deriveFromHosts(position int, m Machine) (ownHost string) {
	list := l.settings[HostsKey]
	if list.Value == "" {
		return ""
	}
	hosts, err := splitHosts(list.Value)
	self := 0
	if err == nil {
		self, err = l.findOwnHost(hosts, position, m)
	}
	if err != nil {
		l.fail(list, err.Error())
		return ""
	}
	required, derived := l.keysOfHost(hosts, self)
	for _, key := range slices.Sorted(maps.Keys(required)) {
		if stated := l.settings[key]; stated.Value != "" && !slices.Equal(sortedItems(stated.Value), sortedItems(required[key])) {
			l.fail(stated, fmt.Sprintf("contradicts %s, which implies %s=%s; remove one of the two", list, key, required[key]))
		}
	}
	maps.Copy(derived, required)
	for key, value := range derived {
		// NAMESRV_ADDR is often set for the admin commands. The list overrides it, as a file does.
		if stated := l.settings[key]; stated.Value == "" || stated.Origin.Name == namesrvEnv {
			l.settings[key] = Setting{Key: key, Value: value, Origin: list.Origin}
		}
	}
	return hosts[self]
}

func sortedItems(list string) []string {
	return slices.Sorted(strings.FieldsFuncSeq(strings.ToLower(list), func(r rune) bool { return r == ';' || r == ' ' }))
}

// findOwnHost returns the index of this node in hosts. It does not ask DNS, so that a node has the
// same controller id at each start.
func (l *loader) findOwnHost(hosts []string, position int, m Machine) (int, error) {
	name, _ := m.Hostname()
	detected := position - 1
	if position == 0 || position > len(hosts) {
		detected = detectHost(hosts, name, m)
	}
	for _, key := range []string{"peregrine.advertise", "brokerIP1", "bindAddress"} {
		host, _, _ := splitAdvertise(l.settings[key].Value)
		stated := indexOfHost(hosts, host)
		if stated >= 0 && detected >= 0 && stated != detected {
			return 0, fmt.Errorf("this machine is %s, but %s names another node of the list; correct or remove that setting",
				hosts[detected], l.settings[key])
		}
		if stated >= 0 {
			return stated, nil
		}
	}
	if detected < 0 {
		return 0, fmt.Errorf("the list has neither the name of this machine, %s, nor one of its addresses; correct the list, "+
			"or name this machine's entry with --advertise HOST or brokerIP1=HOST", name)
	}
	return detected, nil
}

// detectHost returns the index of the only host that has the machine's name or address, or -1.
func detectHost(hosts []string, name string, m Machine) int {
	interfaces, _ := m.Interfaces()
	isOwn := func(host string) bool {
		if ip, err := netip.ParseAddr(host); err == nil {
			return !ip.IsLoopback() && ownerOf(ip, interfaces) != nil
		}
		// Either name may lack the domain, as in mq0 and mq0.example.com.
		listed, own := strings.ToLower(host)+".", strings.ToLower(name)+"."
		return strings.HasPrefix(listed, own) || strings.HasPrefix(own, listed)
	}
	first := slices.IndexFunc(hosts, isOwn)
	if slices.ContainsFunc(hosts[first+1:], isOwn) {
		return -1
	}
	return first
}

// keysOfHost returns the settings of the node hosts[self]. The operator may override the defaults.
func (l *loader) keysOfHost(hosts []string, self int) (required, defaults map[string]string) {
	controllers := firstHostsAt(hosts, defaultControllerPort)
	var peers []string
	for i, addr := range controllers {
		peers = append(peers, fmt.Sprintf("n%d-%s", i, addr))
	}
	broker := self / hostsPerBroker
	required = map[string]string{
		"enableControllerMode":      "true",
		"enableControllerInNamesrv": strconv.FormatBool(broker == 0),
		"controllerAddr":            strings.Join(controllers, ";"),
		"controllerDLegerPeers":     strings.Join(peers, ";"),
		"totalReplicas":             strconv.Itoa(hostsPerBroker),
	}
	if broker == 0 {
		required["controllerDLegerSelfId"] = fmt.Sprint("n", self)
	}
	replicas := strings.Join(hosts[broker*hostsPerBroker:][:hostsPerBroker], ",")
	if ip, _ := netip.ParseAddr(hosts[self]); ip.IsLoopback() {
		replicas += ",127.0.0.1" // in a trial on one machine, all connections come from there
	}
	defaults = map[string]string{
		"brokerName":            fmt.Sprintf("broker-%c", 'a'+broker),
		"controllerDLegerGroup": "cluster",
		"namesrvAddr":           strings.Join(firstHostsAt(hosts, defaultNamesrvPort), ";"),
		"brokerIP2":             hosts[self],
		"peregrine.haAllow":     replicas,
	}
	if l.settings["peregrine.advertise"].Value == "" {
		defaults["brokerIP1"] = hosts[self]
	}
	return required, defaults
}

// firstHostsAt returns a port of each host that runs a name server and a controller.
func firstHostsAt(hosts []string, port int) (addrs []string) {
	for _, host := range hosts[:hostsPerBroker] {
		addrs = append(addrs, net.JoinHostPort(host, strconv.Itoa(port)))
	}
	return addrs
}

// checkHosts checks the keys that may differ from what deriveFromHosts gives them, within limits.
func (l *loader) checkHosts(c *Config) {
	if c.ownHost == "" {
		return
	}
	hosts, _ := splitHosts(c.Hosts)
	contradicts := "contradicts " + HostsKey + "=" + c.Hosts
	hasOwn := slices.ContainsFunc(c.NameServers(), c.IsEmbeddedNamesrv)
	for i, addr := range firstHostsAt(hosts, defaultNamesrvPort) {
		isListed := indexOfHost(c.NameServers(), addr) >= 0 || (hosts[i] == c.ownHost && hasOwn)
		if !isListed {
			l.failKey("namesrvAddr", c, contradicts+", because it lacks the name server "+addr+"; add that address, or remove the key")
			break
		}
	}
	if _, port, _ := splitListen(c.NamesrvListen); cmp.Or(port, defaultNamesrvPort) != defaultNamesrvPort {
		l.failKey("peregrine.namesrvListen", c, contradicts+", whose name servers have port 9876; remove one of the two")
	}
	if c.DLedgerMembers() > 1 {
		l.failKey("dLegerPeers", c, contradicts+", because each describes a cluster; remove one of the two")
	}
}
