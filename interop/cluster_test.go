//go:build full

package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

// Two peregrine brokers and an Apache broker register with three kinds of name server. mqadmin
// creates a topic, sends and reads through each of them.
func TestMixedCluster(t *testing.T) {
	t.Parallel()
	server := func(version string) *Apache {
		ports, err := newBrokerPorts()
		must(t, err)
		classPath := need(t, "cluster", func() (string, error) { return bed.tools.ServerClassPath(version) })
		return &Apache{ports: ports,
			options: ApacheOptions{ClassPath: classPath, Dir: t.TempDir(), Heap: "512m", JVM: shortLivedJVM("512m")}}
	}
	current, old, port := server("5.5.0"), server("4.9.4"), freePort(t)
	nameServers := []string{current.NameServer(), old.NameServer(), address(port)}
	list := strings.Join(nameServers, ";")

	// The brokers start before any name server.
	_, first := launchBroker(t, "p1", list)
	second, _ := launchBroker(t, "p2", list)
	launchNamesrv(t, t.TempDir(), port)
	logging := filepath.Join(old.options.Dir, "conf", "logback_namesrv.xml") // 4.9.4 does not start without it
	must(t, os.Mkdir(filepath.Dir(logging), 0o755))
	must(t, os.WriteFile(logging, []byte("<configuration/>"), 0o644))
	must(t, old.startNameServer())
	defer old.nameServer.kill()
	must(t, awaitRegistration(old.NameServer(), apacheStartMax, old.nameServer.Exited()))
	current.options.Settings = map[string]string{"namesrvAddr": list, "waitTimeMillsInSendQueue": "20000",
		"registerNameServerPeriod": "10000"}
	must(t, current.Start())
	defer current.Stop(syscall.SIGKILL)
	testutil.EventuallyWithin(t, apacheStartMax, "the Apache broker", func() bool { return createTopic(current.Addr(), "Probe", 1) == nil })

	tools, err := StartMqadmin(need(t, "cluster", func() (string, error) { return bed.tools.ClientClassPath("5.5.0") }), t.TempDir())
	must(t, err)
	defer tools.Close()
	for i, ns := range nameServers {
		admin := func(args ...string) string {
			out, stderr, err := tools.Run(append(args, "-n", ns)...)
			must(t, err)
			return out + stderr
		}
		topic, brokers := fmt.Sprint("T", i), map[string]int32{"broker-a": 6, "p1": 6, "p2": 6}
		awaitRoute(t, ns, templateTopic, map[string]int32{"broker-a": 7, "p1": 7, "p2": 7})
		t.Log(admin("clusterList"), admin("updateTopic", "-c", "DefaultCluster", "-t", topic, "-r", "1", "-w", "1"))
		awaitRoute(t, ns, topic, brokers)
		for name := range brokers {
			t.Log(admin("sendMessage", "-t", topic, "-b", name, "-i", "0", "-p", "via-"+name))
		}
		testutil.Eventually(t, "a message from each broker",
			func() bool { return strings.Count(admin("printMsg", "-t", topic), "BODY: via-") == 3 })
	}
	mustCall(t, first, wire.RequestUpdateBrokerConfig, nil, "brokerPermission=4")
	stopCleanly(t, second)
	for _, ns := range nameServers {
		awaitRoute(t, ns, "T0", map[string]int32{"broker-a": 6, "p1": 4})
	}
}
