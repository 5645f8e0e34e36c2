package security

import (
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"peregrine/cli/cmdline"
	"peregrine/internal/config"
)

// node is one process and its ports. The VIP and HA ports follow from that of the broker.
type node struct {
	id, host                                string
	broker, namesrv, controller, grpc, http int
	// bind is empty unless the node exists, and its name server listens on a single address.
	bind string
}

func (n node) addr(port int) string { return net.JoinHostPort(n.host, strconv.Itoa(port)) }

func (n node) ports() []int {
	return []int{n.broker - 2, n.broker, n.broker + 1, n.namesrv, n.controller, n.grpc, n.http}
}

func (n node) collidesWith(other node) bool {
	return n.host == other.host && slices.ContainsFunc(n.ports(), func(port int) bool { return slices.Contains(other.ports(), port) })
}

// listensOn returns the node's bindAddress, and the address at which it finds itself.
func (n node) listensOn() (bind, local string) {
	switch ip := net.ParseIP(n.host); {
	case n.bind != "":
		return n.bind, n.bind
	case ip.IsLoopback():
		return n.host, n.host
	case config.IsLoopback(n.host):
		return "127.0.0.1", "127.0.0.1"
	case strings.Contains(n.host, ":"):
		return "::", "127.0.0.1"
	}
	return "0.0.0.0", "127.0.0.1"
}

func isHost(s string) bool {
	if ip := net.ParseIP(s); ip != nil {
		return !ip.IsUnspecified()
	}
	matches, _ := regexp.MatchString(`^\w[\w.-]{0,252}$`, s)
	return matches
}

func parseNodes(hosts []string) (nodes []node, err error) {
	if len(hosts) != 1 && len(hosts) != 3 {
		return nil, errors.New("expected one host or three, separated by commas")
	}
	repeats := map[string]int{}
	taken := map[string]bool{}
	for i, item := range hosts {
		n, err := parseNode(item, 10*repeats[item])
		if err != nil {
			return nil, err
		}
		repeats[item]++
		for _, port := range n.ports() {
			if taken[n.addr(port)] {
				return nil, fmt.Errorf("two nodes would use %s; choose ports that are at least 8 apart", n.addr(port))
			}
			taken[n.addr(port)] = true
		}
		n.id = fmt.Sprint("n", i)
		nodes = append(nodes, n)
	}
	return nodes, nil
}

// parseNode takes HOST, whose usual ports it moves by shift, or HOST:PORT.
func parseNode(item string, shift int) (node, error) {
	if isHost(item) {
		return node{host: item, broker: 10911 + shift, namesrv: 9876 + shift, controller: 9878 + shift, grpc: 8081 + shift,
			http: 10920 + shift}, nil
	}
	host, text, _ := net.SplitHostPort(item)
	port, _ := strconv.Atoi(text)
	if !isHost(host) || port < 3 || port > 65530 {
		return node{}, fmt.Errorf("%q: expected HOST, or HOST:PORT with a port from 3 to 65530", item)
	}
	return node{host: host, broker: port, namesrv: port + 2, controller: port + 3, grpc: port + 4, http: port + 5}, nil
}

// conf builds a broker.conf.
type conf struct{ strings.Builder }

func (c *conf) section(comment string) { fmt.Fprintf(c, "\n# %s\n", comment) }

func (c *conf) set(key string, value any) {
	fmt.Fprintf(c, "%s=%s\n", key, config.EscapeValue(fmt.Sprint(value)))
}

// brokerConf fails if the broker would refuse the result.
func (p *plan) brokerConf(n node, password string) (string, error) {
	var c conf
	fmt.Fprintf(&c, "# Node %s, written by peregrine security. This file holds a password.\n", n.id)
	p.writeNode(&c, n)
	p.writeRole(&c, n)
	writeProtection(&c, filepath.Join(p.dir, n.id), password)
	return c.String(), checkConf(c.String())
}

func checkConf(text string) error {
	_, _, err := cmdline.Load([]string{"-c", "broker.conf"}, func(string) string { return "" },
		func(string) ([]byte, error) { return []byte(text), nil })
	return err
}

func (p *plan) writeNode(c *conf, n node) {
	store := filepath.Join(p.dir, n.id, "store")
	if p.store != "" {
		store = filepath.Join(p.store, n.id)
	}
	bind, local := n.listensOn()
	c.set("brokerName", p.brokerName)
	c.set("storePathRootDir", store)
	c.set("bindAddress", bind)
	c.set("brokerIP1", n.host)
	c.set("brokerIP2", n.host)
	c.set("listenPort", n.broker)
	if p.nameServers == nil {
		c.set("peregrine.namesrvListen", n.namesrv)
	}
	c.set("peregrine.grpcListen", n.grpc)
	c.set("peregrine.http", net.JoinHostPort(local, strconv.Itoa(n.http)))
}

func (p *plan) writeRole(c *conf, n node) {
	if p.nameServers != nil {
		p.writeFurtherName(c)
	} else if len(p.nodes) > 1 {
		p.writeCluster(c, n)
	}
}

func (p *plan) writeFurtherName(c *conf) {
	c.section("The name servers and any controllers run on other nodes.")
	c.set("peregrine.namesrvListen", config.Off)
	c.set("namesrvAddr", strings.Join(slices.Concat(p.nameServers, p.separateNameServers), ";"))
	if len(p.controllers) == 0 {
		return
	}
	c.set("enableControllerMode", true)
	c.set("controllerAddr", strings.Join(p.controllers, ";"))
	c.set("totalReplicas", len(p.nodes))
	c.section("These are the defaults of a node that runs a controller.")
	c.set("brokerHeartbeatInterval", 500)
	c.set("controllerHeartBeatTimeoutMills", 3000)
}

func (p *plan) writeCluster(c *conf, self node) {
	var nameServers, controllers []string
	for _, n := range p.nodes {
		controllers = append(controllers, n.id+"-"+n.addr(n.controller))
		if n == self {
			_, n.host = n.listensOn()
		}
		nameServers = append(nameServers, n.addr(n.namesrv))
	}
	c.section("Each node is a name server, a controller and a replica. Two have every acknowledged message.")
	c.set("namesrvAddr", strings.Join(slices.Concat(nameServers, p.separateNameServers), ";"))
	c.set("enableControllerMode", true)
	c.set("enableControllerInNamesrv", true)
	c.set("controllerDLegerGroup", "cluster")
	c.set("controllerDLegerPeers", strings.Join(controllers, ";"))
	c.set("controllerDLegerSelfId", self.id)
}

func writeProtection(c *conf, dir, password string) {
	c.section("Anyone who has this secret is a node, and may do everything.")
	c.set("peregrine.clusterSecretFile", filepath.Join(dir, "cluster-secret"))

	c.section("Clients need TLS. No other file overrides these keys.")
	c.set("tls.server.mode", config.TLSEnforcing)
	c.set("tls.config.file", "")
	c.set("tls.test.mode.enable", false)
	c.set("tls.server.certPath", filepath.Join(dir, "server.pem"))
	c.set("tls.server.keyPath", filepath.Join(dir, "server.key"))

	c.section("Clients need a user and a policy. Only administrators create topics and groups.")
	c.set("authenticationEnabled", true)
	c.set("authorizationEnabled", true)
	c.set("initAuthenticationUser", `{"username":"admin","password":"`+password+`"}`)
	c.set("peregrine.listingsNeedUser", true)
	c.set("enableRetryTopicV2", true)
	c.set("autoCreateTopicEnable", false)
	c.set("autoCreateSubscriptionGroup", false)
}
