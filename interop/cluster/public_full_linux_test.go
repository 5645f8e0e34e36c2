//go:build full

package cluster

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

const (
	trustedKey = "peregrine.trustedNetworks"
	// elasticIP is the server's address in a cloud that translates it. No interface has it.
	elasticIP = "198.51.100.1"
)

// twoMachines are a server and a peer in network namespaces. They share a private and a public
// network, each with IPv4 and IPv6. So the address that the peer dials decides which one it has.
type twoMachines struct {
	t            *testing.T
	dir          string
	server, peer interop.Machine
}

// The server's addresses, and the peer's public addresses.
var (
	privateHosts = []string{"10.77.0.1", "[fd77::1]"}
	publicHosts  = []string{"203.0.113.1", "[2001:db8::1]"}
	publicPeer   = map[string]string{"203.0.113.1": "203.0.113.2", "[2001:db8::1]": "2001:db8::2"}
)

func newTwoMachines(t *testing.T) *twoMachines {
	interop.PeregrineOnly(t)
	network := interop.NewNamespaces(t)
	m := &twoMachines{t: t, dir: t.TempDir(), server: network.AddMachine(), peer: network.AddMachine()}
	for i, machine := range []interop.Machine{m.server, m.peer} {
		m.ok(machine, fmt.Sprintf(`ip addr add 10.77.0.%[1]d/24 dev eth0; ip addr add 203.0.113.%[1]d/24 dev eth0
			ip addr add fd77::%[1]d/64 dev eth0 nodad; ip addr add 2001:db8::%[1]d/64 dev eth0 nodad`, i+1))
	}
	// The server finds its public address by itself, as a rented machine does.
	m.ok(m.server, "ip route add default via 203.0.113.2; ip route add 203.0.113.1 dev lo")
	return m
}

func (m *twoMachines) command(on interop.Machine, script string) *exec.Cmd {
	cmd := interop.Command(m.dir, "ip", "netns", "exec", on.Namespace, "sh", "-ec", script)
	cmd.Env = append(cmd.Env, "P="+interop.PeregrineBinary(m.t), "HOME="+m.dir)
	return cmd
}

// ok runs a script, in which $P is the binary, and returns its output.
func (m *twoMachines) ok(on interop.Machine, script string) string {
	m.t.Helper()
	out, err := m.command(on, script).CombinedOutput()
	if err != nil {
		m.t.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// fails requires that a script of the peer fails, and prints the given texts.
func (m *twoMachines) fails(script string, want ...string) {
	m.t.Helper()
	out, err := m.command(m.peer, script).CombinedOutput()
	if err == nil {
		m.t.Errorf("%s has succeeded:\n%s", script, out)
	}
	testutil.Contains(m.t, script, string(out), want...)
}

// run starts a program that runs until the end of the test, and returns its growing output.
func (m *twoMachines) run(on interop.Machine, program string) (*interop.Process, *testutil.Log) {
	m.t.Helper()
	out := new(testutil.Log)
	addLine := func(line []byte) { fmt.Fprintf(out, "%s\n", line) }
	p, err := interop.StartProcess("program", filepath.Join(m.t.TempDir(), "log"), m.command(on, "exec "+program+" 2>&1"), addLine)
	interop.Must(m.t, err)
	m.t.Cleanup(func() {
		if p.Kill(); m.t.Failed() {
			m.t.Logf("%s:\n%s", program, out)
		}
	})
	return p, out
}

// start is run for a server of peregrine, and waits until that is ready.
func (m *twoMachines) start(on interop.Machine, arguments string) (*interop.Process, *testutil.Log) {
	m.t.Helper()
	p, out := m.run(on, "$P "+arguments)
	m.awaitLine(out, "ready: ")
	return p, out
}

func (m *twoMachines) awaitLine(log *testutil.Log, parts ...string) {
	m.t.Helper()
	testutil.Eventually(m.t, fmt.Sprint("a line with ", parts), func() bool {
		return slices.ContainsFunc(strings.Split(log.String(), "\n"), func(line string) bool {
			return !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(line, part) })
		})
	})
}

// writeConf writes a file with the keys of Apache's broker.conf, and small files for the store.
func (m *twoMachines) writeConf(lines ...string) {
	stock, err := os.ReadFile(interop.InRepository("deploy", "rocketmq", "conf", "broker.conf"))
	interop.Must(m.t, err)
	text := string(stock) + "mappedFileSizeCommitLog=16777216\n" + strings.Join(lines, "\n") + "\n"
	interop.Must(m.t, os.WriteFile(filepath.Join(m.dir, "broker.conf"), []byte(text), 0o644))
}

func TestBareBrokerServesOnlyItsMachine(t *testing.T) {
	m := newTwoMachines(t)
	bare, log := m.start(m.server, "serve")
	m.awaitLine(log, "ready: ", "only this machine", "--bind")
	m.ok(m.server, "$P produce orders hello; $P consume orders --group billing --raw | grep -x hello")
	testutil.Equal(t, "the ports that are not on loopback", m.ok(m.server, "ss -Hltn not src 127.0.0.1"), "")
	interop.StopCleanly(t, bare)

	m.start(m.server, "serve --bind 0.0.0.0 --advertise 10.77.0.1")
	m.ok(m.peer, "$P consume orders --raw -n 10.77.0.1:9876 | grep -x hello; $P topic delete orders --yes -n 10.77.0.1:9876")
}

func TestPublicPeerIsRefusedOnEveryPort(t *testing.T) {
	m := newTwoMachines(t)
	m.writeConf("remotingListenPort=8080", "peregrine.http=[::]:10920", "metricsExporterType=PROM", "metricsPromExporterHost=::")
	_, brokerLog := m.start(m.server, "serve -c broker.conf")
	m.start(m.server, "namesrv --port 19876 --http [::]:19880")
	m.start(m.server, "proxy -n 127.0.0.1:9876 remotingListenPort=18080 peregrine.grpcListen=18081 --http [::]:18090")
	m.start(m.server, "controller --http off controllerDLegerGroup=g controllerDLegerPeers=n0-10.77.0.1:9878 controllerDLegerSelfId=n0")
	// This command follows the routes to the machine's own public address.
	testutil.Contains(t, "the broker's address", m.ok(m.server, "$P topic create orders; $P cluster"), "203.0.113.1:10911")

	for _, host := range publicHosts {
		peer := publicPeer[host]
		for _, port := range []int{9876, 19876, 10911, 10909, 8080} {
			m.fails(fmt.Sprintf("$P produce orders intruder -n %s:%d", host, port), peer, trustedKey)
		}
		// The proxy gives a route, with IPv4, because the broker has a public address.
		m.fails("$P produce orders intruder -n "+host+":18080", "203.0.113.2", trustedKey)
		for _, port := range []int{8081, 8080, 18081, 18080} {
			// The benchmark prepares its topic over the private network.
			m.fails(fmt.Sprintf("$P bench send --duration 1s --rate 10 --addr 10.77.0.1:10911 --grpc %s:%d", host, port), peer, trustedKey)
		}
		for _, port := range []int{10920, 5557, 19880, 18090} {
			m.fails(fmt.Sprintf("curl -gsS --noproxy '*' --fail-with-body http://%s:%d/metrics", host, port), peer, trustedKey)
		}
		m.fails("$P controller status -a "+host+":9878", peer, trustedKey)
		m.ok(m.peer, fmt.Sprintf("curl -gfsS --noproxy '*' http://%s:10920/readyz", host))

		// A PROXY header must not make the peer private.
		const frame = `\0\0\0\31\1\0\0\25\0\34\0\0\0\0\0\0\1\0\0\0\0\0\0\0\0\0\0\0\0` // GET_BROKER_RUNTIME_INFO
		raw := `bash -c 'exec 3<>/dev/tcp/%s/%d; printf "%s" >&3; timeout 1 cat <&3 || true'`
		ip := strings.Trim(host, "[]")
		answer := m.ok(m.peer, fmt.Sprintf(raw, ip, 10911, `PROXY TCP4 10.77.0.2 10.77.0.1 1 2\r\n`+frame))
		testutil.Contains(t, "the answer after a PROXY header", answer, peer, trustedKey)
		replicated := m.ok(m.peer, fmt.Sprintf(raw, ip, 10912, `\0\0\0\0\0\0\0\0`)+" 2>/dev/null || true")
		testutil.Equal(t, "the log from the HA port", replicated, "")
		m.awaitLine(brokerLog, "HA connection refused", peer, trustedKey)
		m.awaitLine(brokerLog, "refused a peer with a public address", peer, trustedKey)
	}
	for _, host := range privateHosts {
		m.ok(m.peer, fmt.Sprintf(`curl -gfsS --noproxy '*' -o /dev/null http://%[1]s:10920/metrics; $P controller status -a %[1]s:9878
			$P bench send --duration 1s --warmup 0s --rate 10 --addr %[1]s:10911 --grpc %[1]s:18081`, host))
	}
	testutil.Contains(t, "the topic of the intruder", m.ok(m.server, "$P consume orders --raw"), "no messages")
}

func TestTrustedNetworkIsServedLikeAPrivateOne(t *testing.T) {
	m := newTwoMachines(t)
	m.writeConf(trustedKey + "=203.0.113.0/24,2001:db8::/64")
	_, masterLog := m.start(m.server, "serve -c broker.conf")
	for _, host := range publicHosts {
		m.ok(m.peer, fmt.Sprintf("export NAMESRV_ADDR=%s:9876; $P produce orders hello; $P topic delete orders --yes", host))
	}
	m.start(m.peer, "serve -c broker.conf --store slave -n 203.0.113.1:9876 brokerRole=SLAVE brokerId=1 brokerIP1=203.0.113.2")
	m.ok(m.server, "$P health --wait 1m --min-in-sync 2")
	testutil.Equal(t, "rejections in the master's log", masterLog.Count("refused"), 0)
}

// The installation page advertises a name such as mq0, on machines that may have a public address
// too.
func TestLocalNameIsPublicOnlyIfItResolvesToAPublicAddress(t *testing.T) {
	for address, isPublic := range map[string]bool{"10.77.0.1": false, "203.0.113.1": true} {
		m := newTwoMachines(t)
		interop.Must(t, os.WriteFile(filepath.Join(m.dir, "hosts"), []byte("127.0.0.1 localhost\n"+address+" mq0\n"), 0o644))
		m.writeConf("brokerIP1=mq0")
		// "ip netns exec" gives each command its own mounts.
		const resolving = "mount --bind hosts /etc/hosts; "
		_, log := m.run(m.server, "sh -c '"+resolving+"exec $P serve -c broker.conf'")
		m.awaitLine(log, "ready: ")
		m.ok(m.server, resolving+"$P topic create orders")
		for _, host := range publicHosts {
			if script := resolving + "$P produce orders hello -n " + host + ":9876"; isPublic {
				m.ok(m.peer, script)
			} else {
				m.fails(script, publicPeer[host], trustedKey)
			}
		}
	}
}

// A compose file may give its network a public range.
func TestNeighbourIsTrustedOnAContainersBridgeButNotOnAnUplink(t *testing.T) {
	m := newTwoMachines(t)
	for i, machine := range []interop.Machine{m.server, m.peer} {
		m.ok(machine, fmt.Sprintf(`ip link add uplink link eth0 type macvlan mode bridge; ip link set uplink up
			ip addr add 192.0.2.%[1]d/24 dev uplink; ip addr add 2001:db8:1::%[1]d/64 dev uplink nodad`, i+1))
	}
	_, log := m.run(m.server, "env PEREGRINE_LAYOUT=image $P namesrv")
	m.awaitLine(log, "ready: ")
	for _, host := range publicHosts {
		m.ok(m.peer, "$P mqadmin topicList -n "+host+":9876")
	}
	for _, host := range []string{"192.0.2.1", "[2001:db8:1::1]"} {
		m.fails("$P mqadmin topicList -n "+host+":9876", trustedKey)
	}
}

// Many guides set up a cloud machine like this: a name server without a file, and a broker that
// has the machine's public address both in brokerIP1 and in namesrvAddr.
func TestCloudMachineLetsPublicClientsOnlyProduceAndConsume(t *testing.T) {
	m := newTwoMachines(t)
	m.ok(m.peer, "ip route add "+elasticIP+" via 203.0.113.1")
	m.ok(m.server, `nft -f - <<END
table ip cloud {
	chain inbound { type nat hook prerouting priority -100; ip daddr `+elasticIP+` dnat to 10.77.0.1; }
	chain outbound { type nat hook output priority -100; ip daddr `+elasticIP+` dnat to 10.77.0.1; }
	chain returning { type nat hook postrouting priority 100; oifname lo ct status dnat snat to `+elasticIP+`; }
}
END`)
	_, namesrvLog := m.start(m.server, "namesrv")
	m.writeConf("brokerIP1="+elasticIP, "namesrvAddr="+elasticIP+":9876", "peregrine.grpcListen=off")
	m.start(m.server, "serve -c broker.conf")
	m.awaitLine(namesrvLog, "refused a peer with a public address", elasticIP)
	m.ok(m.server, "$P health --wait 1m")
	m.start(m.server, "proxy -n "+elasticIP+":9876")
	interop.CreateSteadyTopics(func(args ...string) string { return m.ok(m.server, "$P "+strings.Join(args, " ")) })

	nameServer := elasticIP + ":9876"
	m.ok(m.peer, "$P produce orders hello -n "+nameServer)
	testutil.Contains(t, "the consumed messages", m.ok(m.peer, "$P consume orders --group billing --raw -n "+nameServer), "hello\n")
	for _, command := range []string{"topic delete orders --yes", "topic list", "config set brokerIP1=203.0.113.2", "group create g"} {
		m.fails("$P "+command+" -n "+nameServer, "203.0.113.2", "may only produce and consume", trustedKey)
	}

	java := slices.Concat([]string{"exec java -Duser.home=."}, interop.ShortLivedJVM("512m"), []string{"-cp",
		interop.SteadyClassPath(t, interop.ApacheVersion), filepath.Join(interop.Tools.Root, "java", "Steady.java"),
		"namesrv=" + nameServer, "endpoint=" + elasticIP + ":8081"})
	clients := interop.RunSteady(t, m.command(m.peer, strings.Join(java, " ")), interop.SteadyProducers,
		m.command(m.peer, "exec "+steadyGoClient(t)+" -namesrv "+nameServer))
	clients.Finish()
}

func TestRefusedClientsPrintTheRemedy(t *testing.T) {
	m := newTwoMachines(t)
	m.writeConf()
	m.start(m.server, "serve -c broker.conf")
	interop.CreateSteadyTopics(func(args ...string) string { return m.ok(m.server, "$P "+strings.Join(args, " ")) })
	java := "java -Duser.home=. -cp " + interop.SteadyClassPath(t, interop.ApacheVersion) + " " +
		filepath.Join(interop.Tools.Root, "java", "Steady.java")
	// Each client reaches the other protocol, or the name server, over the private network.
	for name, client := range map[string]string{
		"the Java SDK":    java + " namesrv=10.77.0.1:9876 endpoint=203.0.113.1:8081",
		"the Java client": java + " namesrv=203.0.113.1:9876 endpoint=10.77.0.1:8081",
		"the Go client":   steadyGoClient(t) + " -namesrv 10.77.0.1:9876",
	} {
		process, out := m.run(m.peer, client)
		t.Log("waiting for the error of", name)
		m.awaitLine(out, "203.0.113.2 is a public address", trustedKey)
		process.Kill()
	}
}

func steadyGoClient(t *testing.T) string {
	return interop.Need(t, "steady", func() (string, error) { return interop.Tools.BuildGo("go/steady", interop.SuiteDir) })
}
