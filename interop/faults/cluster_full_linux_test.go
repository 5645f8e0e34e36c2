//go:build full

package faults

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// layout has the keys of broker.conf for the machines mq0, mq1 and so on.
type layout []interop.Conf

var (
	masterA = interop.Conf{}
	masterB = interop.Conf{"brokerName": "broker-b"}
	slaveA  = interop.Conf{"brokerRole": "SLAVE", "brokerId": "1"}
	// electedA is a node of docs/operate/three-nodes.md.
	electedA = interop.Conf{"peregrine.hosts": "mq0,mq1,mq2"}
	// lockedDownA is replaced by the settings that the page's "peregrine security init" writes.
	lockedDownA = interop.Merged(electedA, interop.Conf{"authenticationEnabled": "true"})
	// balancedA is a node of docs/operate/one-address.md. The load balancer runs on the clients'
	// machine.
	balancedA = interop.Merged(electedA, interop.Conf{"peregrine.grpcAdvertise": "clients:8081", "peregrine.http": "0.0.0.0:10920"})
	// electedApache promises what electedA does: an acknowledged message is on two replicas.
	electedApache = interop.Conf{"enableControllerMode": "true", "controllerAddr": "mq0:9878;mq1:9878;mq2:9878", "brokerId": "-1",
		"brokerRole": "SLAVE", "allAckInSyncStateSet": "true", "minInSyncReplicas": "2"}
)

// node is a machine with a broker, a name server and a gRPC port. With Apache RocketMQ those are
// three processes, and the proxy runs in cluster mode.
type node struct {
	*interop.Replica
	name       string
	isElected  bool
	neighbours []*interop.Process // Apache's name server and proxy
}

// cluster is a running layout.
type cluster struct {
	t       *testing.T
	dir     string
	network *interop.Namespaces
	clients interop.Machine
	// nodes is in the order in which clients and DNS list the nodes.
	nodes []*node
	// admin has the credentials of the test's own requests. It is zero unless the cluster is locked
	// down.
	admin wireclient.Security
}

// startCluster returns once all replicas are in sync. The master of broker-a is then the first
// node.
func startCluster(t *testing.T, machines layout) *cluster {
	c := &cluster{t: t, dir: interop.LogDir(t, "cluster"), network: interop.NewNamespaces(t)}
	for i, conf := range machines {
		c.addNode(fmt.Sprint("mq", i), conf)
	}
	c.clients = c.network.AddMachine()
	for _, n := range c.nodes {
		n.Conf["namesrvAddr"] = c.list("%s:9876")
	}
	if machines[0]["authenticationEnabled"] != "" {
		c.lockDown()
	}
	if machines[0]["peregrine.grpcAdvertise"] != "" {
		c.startBalancer()
	}
	c.updateDNS()
	c.start(c.nodes...)
	c.awaitHealth()
	interop.Await(t, "a master", func() error {
		master, err := c.masterOf("broker-a")
		if err == nil {
			c.listFirst(slices.Index(c.nodes, master))
		}
		return err
	})
	if c.isLockedDown() {
		c.addApplicationUser()
	}
	return c
}

// masterOf returns the node that the first name server lists as the master of a broker name.
func (c *cluster) masterOf(broker string) (*node, error) {
	var info wire.ClusterInfo
	response, err := c.call(c.nodes[0].Host+":9876", wireclient.Request{Code: wire.RequestGetBrokerClusterInfo})
	if err == nil {
		err = wire.DecodeBody(response.Body, &info)
	}
	addr := info.BrokerAddrTable[broker].BrokerAddrs[0]
	for _, n := range c.nodes {
		if addr == n.Conf["brokerIP1"]+":10911" {
			return n, nil
		}
	}
	return nil, fmt.Errorf("the name server lists %q as the master of %s: %v", addr, broker, err)
}

func (c *cluster) addNode(name string, conf interop.Conf) {
	n := &node{Replica: interop.NewReplica(c.t, interop.AgainstApache), name: name, isElected: conf["peregrine.hosts"] != ""}
	c.nodes = append(c.nodes, n)
	c.network.Add(n.Replica)
	n.Launcher = c.launcher(c.network.MachineOf(n.Replica), name)
	n.Ports.Broker = 10911
	n.Dir = interop.LogDir(c.t, name)
	own := interop.Conf{"peregrine.namesrvListen": "9876", "peregrine.grpcListen": "8081", "peregrine.graceMs": "45000",
		"peregrine.haAllow": c.network.Subnet + "0/24"}
	if n.Apache {
		// At the default of 1 s, saving the timer wheel takes a quarter of a core for each idle
		// broker.
		own = interop.Conf{"timerFlushIntervalMs": "30000"}
		if n.isElected {
			conf = electedApache
		}
	}
	n.Conf = interop.Merged(n.Conf, own, conf, interop.Conf{"listenPort": "10911", "haListenPort": "10912", "storePathRootDir": n.Store(),
		"mappedFileSizeCommitLog": fmt.Sprint(32 << 20)})
}

// startBalancer runs deploy/haproxy.cfg for three nodes, which must not have started yet.
func (c *cluster) startBalancer() {
	interop.PeregrineOnly(c.t)
	line := []string{"env"}
	for i, n := range c.nodes {
		n.Conf["peregrine.trustedProxies"] = c.clients.IP
		line = append(line, fmt.Sprint("NODE", i, "=", n.Host))
	}
	c.updateDNS()
	c.startBesideClients("haproxy", append(line, "haproxy", "-f", interop.InRepository("deploy", "haproxy.cfg"))...)
}

// startBesideClients runs a server on the clients' machine until the test ends.
func (c *cluster) startBesideClients(name string, command ...string) {
	line := slices.Concat(c.launcher(c.clients, "clients"), command)
	p, err := interop.StartProcess(name, filepath.Join(c.dir, name+".log"), interop.Command(c.dir, line[0], line[1:]...), nil)
	interop.Must(c.t, err)
	c.t.Cleanup(p.Kill)
}

// launcher returns a command that runs its arguments on a machine, with the cluster's DNS.
func (c *cluster) launcher(m interop.Machine, hostName string) []string {
	const script = `hostname "$1" && mount --bind "$2" /etc/hosts && shift 2 && exec "$@"`
	return []string{"ip", "netns", "exec", m.Namespace, "unshare", "--uts", "sh", "-c", script, "sh", hostName, c.hostsFile()}
}

func (c *cluster) hostsFile() string { return filepath.Join(c.dir, "hosts") }

// updateDNS publishes the present address of each node under its own name, under its broker name,
// and under the name mq.
func (c *cluster) updateDNS() {
	text := "127.0.0.1 localhost\n" + c.clients.IP + " clients\n"
	for _, n := range c.nodes {
		for _, name := range []string{n.name, n.Conf["brokerName"], "mq"} {
			text += n.Host + " " + name + "\n"
		}
	}
	interop.Must(c.t, os.WriteFile(c.hostsFile(), []byte(text), 0o644))
}

// listFirst makes a node the first in all lists. Many clients try their addresses in order, so
// a fault of the first node is the hardest for them.
func (c *cluster) listFirst(i int) {
	c.nodes[0], c.nodes[i] = c.nodes[i], c.nodes[0]
	c.updateDNS()
}

// list repeats format for each node, with its name for %s and its IP address for %i, and joins the
// results with semicolons.
func (c *cluster) list(format string) string {
	var all []string
	for _, n := range c.nodes {
		all = append(all, strings.NewReplacer("%s", n.name, "%i", n.Host).Replace(format))
	}
	return strings.Join(all, ";")
}

func (c *cluster) start(nodes ...*node) {
	if interop.AgainstApache {
		for _, n := range nodes {
			n.startApacheNameServer()
		}
	}
	for _, n := range nodes {
		// Brokers in fixed roles advertise their IP address, as they do by default.
		host := n.Host
		if n.isElected {
			host = n.name
		}
		n.Start(interop.Conf{"brokerIP1": host, "brokerIP2": host})
	}
	if interop.AgainstApache {
		for _, n := range nodes {
			n.startApacheProxy()
		}
	}
}

// stop signals all processes of the nodes at once, and waits until they have ended.
func (c *cluster) stop(signal syscall.Signal, nodes ...*node) {
	var all []*interop.Process
	for _, n := range nodes {
		all = append(append(all, n.Process), n.neighbours...)
		n.neighbours = nil
	}
	for _, p := range all {
		interop.Must(c.t, p.Cmd.Process.Signal(signal))
	}
	for _, p := range all {
		interop.Must(c.t, p.Stop(0, interop.AwaitMax)) // the signal 0 has no effect
	}
}

// command runs a command of peregrine on the clients' machine.
func (c *cluster) command(arguments ...string) (output string, err error) {
	program := []string{interop.PeregrineBinary(c.t), "-n", c.list("%s:9876")}
	line := slices.Concat(c.launcher(c.clients, "clients"), c.asAdministrator(), program, arguments)
	out, err := interop.Command(c.dir, line[0], line[1:]...).CombinedOutput()
	return string(out), err
}

// awaitHealth waits until the cluster is whole, with every replica in sync and known to every name
// server.
func (c *cluster) awaitHealth() {
	c.t.Helper()
	interop.Await(c.t, "a healthy cluster", func() error {
		time.Sleep(time.Second)
		for _, n := range c.nodes {
			if err := c.checkNameServer(n); err != nil {
				return err
			}
		}
		if interop.AgainstApache {
			return nil
		}
		out, err := c.command("health", "--max-disk", "100")
		return interop.Unless(err == nil, "%v\n%s", err, out)
	})
}

func (c *cluster) checkNameServer(n *node) error {
	response, err := c.call(n.Host+":9876", wireclient.Request{Code: wire.RequestGetBrokerClusterInfo})
	if err != nil {
		return err
	}
	for _, other := range c.nodes {
		if !strings.Contains(string(response.Body), other.Conf["brokerIP1"]+":10911") {
			return fmt.Errorf("the name server on %s does not list %s: %s", n.name, other.name, response.Body)
		}
	}
	return nil
}

// call sends a request on a new connection, and gives up soon. Any code but SUCCESS is an error.
func (c *cluster) call(addr string, request wireclient.Request) (*wire.Command, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
	defer cancel()
	conn, err := c.admin.Dial(ctx, addr, wire.EncodingJSON)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	response, err := conn.Do(request, 2*time.Second)
	if err != nil {
		return nil, err
	}
	return response, wireclient.Check(request.Code, response)
}

func (n *node) apache() *interop.Apache {
	classPath := interop.Need(n.T, "proxy", func() (string, error) { return interop.Tools.ProxyClassPath(interop.ApacheVersion) })
	return &interop.Apache{Options: interop.ApacheOptions{ClassPath: classPath, Dir: n.Dir}}
}

func (n *node) startApacheNameServer() {
	settings := interop.Conf{"listenPort": "9876"}
	if n.isElected {
		settings = interop.Merged(settings, interop.Conf{"enableControllerInNamesrv": "true", "controllerDLegerGroup": "g",
			"controllerDLegerPeers": "mq0-mq0:9878;mq1-mq1:9878;mq2-mq2:9878", "controllerDLegerSelfId": n.name,
			"mappedFileSize": fmt.Sprint(16 << 20)})
	}
	conf, err := n.apache().WriteConf("namesrv.conf", settings)
	interop.Must(n.T, err)
	n.startNeighbour("namesrv", "9876", "org.apache.rocketmq.namesrv.NamesrvStartup", "-c", conf)
}

func (n *node) startApacheProxy() {
	conf := filepath.Join(n.Dir, "rmq-proxy.json")
	interop.Must(n.T, os.WriteFile(conf, []byte(`{"rocketMQClusterName":"DefaultCluster"}`), 0o644))
	n.startNeighbour("proxy", "8081", "org.apache.rocketmq.proxy.ProxyStartup", "-pm", "cluster", "-pc", conf, "-n", n.Conf["namesrvAddr"])
}

// startNeighbour runs a class of Apache RocketMQ, and waits until it listens. The process is
// started again if it exits, as the proxy does while no master is registered.
func (n *node) startNeighbour(name, port, class string, arguments ...string) {
	line := slices.Concat(n.Launcher, n.apache().Java(interop.ShortLivedJVM("384m"), class, arguments...).Args)
	var p *interop.Process
	interop.Await(n.T, "Apache's "+name+" on "+n.name, func() (err error) {
		if p == nil || hasExited(p) {
			p, err = interop.StartProcess(name, filepath.Join(n.Dir, name+".log"), interop.Command(n.Dir, line[0], line[1:]...), nil)
			interop.Must(n.T, err)
			n.T.Cleanup(p.Kill)
		}
		conn, err := interop.DialRaw(n.Host + ":" + port)
		if err == nil {
			conn.Close()
		}
		return err
	})
	n.neighbours = append(n.neighbours, p)
}

func hasExited(p *interop.Process) bool {
	select {
	case <-p.Exited():
		return true
	default:
		return false
	}
}
