//go:build full

package cluster

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// Two peregrine brokers and an Apache broker register with three kinds of name server. mqadmin
// creates a topic, sends and reads through each of them.
func TestMixedCluster(t *testing.T) {
	t.Parallel()
	server := func(version string) *interop.Apache {
		ports, err := interop.NewBrokerPorts()
		interop.Must(t, err)
		classPath := interop.Need(t, "cluster", func() (string, error) { return interop.Tools.ServerClassPath(version) })
		return &interop.Apache{Ports: ports,
			Options: interop.ApacheOptions{ClassPath: classPath, Dir: t.TempDir(), Heap: "512m", JVM: interop.ShortLivedJVM("512m")}}
	}
	current, old, port := server("5.5.0"), server("4.9.4"), interop.FreeBrokerPort(t)
	nameServers := []string{current.NameServer(), old.NameServer(), interop.Address(port)}
	list := strings.Join(nameServers, ";")

	// The brokers start before any name server.
	_, first := interop.LaunchBroker(t, "p1", list)
	second, _ := interop.LaunchBroker(t, "p2", list)
	interop.LaunchNamesrv(t, t.TempDir(), port)
	logging := filepath.Join(old.Options.Dir, "conf", "logback_namesrv.xml") // 4.9.4 does not start without it
	interop.Must(t, os.Mkdir(filepath.Dir(logging), 0o755))
	interop.Must(t, os.WriteFile(logging, []byte("<configuration/>"), 0o644))
	interop.Must(t, old.StartNameServer())
	defer old.NameServerProcess.Kill()
	interop.Must(t, interop.AwaitRegistration(old.NameServer(), interop.ApacheStartMax, old.NameServerProcess.Exited()))
	current.Options.Settings = map[string]string{"namesrvAddr": list, "waitTimeMillsInSendQueue": "20000",
		"registerNameServerPeriod": "10000"}
	interop.Must(t, current.Start())
	defer current.Stop(syscall.SIGKILL)
	// Create no topic before Apache's broker has registered. The name server 4.9.4 would take that
	// topic for all that the broker has, and ignore the full registration with the same version.
	testutil.EventuallyWithin(t, interop.ApacheStartMax, "the Apache broker to register", func() bool {
		fields := map[string]string{"topic": interop.TemplateTopic}
		route, err := interop.Call(old.NameServer(), int(wire.RequestGetRouteInfoByTopic), fields, nil)
		return err == nil && strings.Contains(string(route.Body), "broker-a")
	})

	tools, err := interop.StartMqadmin(interop.Need(t, "cluster", func() (string, error) {
		return interop.Tools.ClientClassPath("5.5.0")
	}), t.TempDir())
	interop.Must(t, err)
	defer tools.Close()
	for i, ns := range nameServers {
		admin := func(args ...string) string {
			out, stderr, err := tools.Run(append(args, "-n", ns)...)
			interop.Must(t, err)
			return out + stderr
		}
		topic, brokers := fmt.Sprint("T", i), map[string]int32{"broker-a": 6, "p1": 6, "p2": 6}
		interop.AwaitRoute(t, ns, interop.TemplateTopic, map[string]int32{"broker-a": 7, "p1": 7, "p2": 7})
		t.Log(admin("clusterList"), admin("updateTopic", "-c", "DefaultCluster", "-t", topic, "-r", "1", "-w", "1"))
		interop.AwaitRoute(t, ns, topic, brokers)
		for name := range brokers {
			t.Log(admin("sendMessage", "-t", topic, "-b", name, "-i", "0", "-p", "via-"+name))
		}
		testutil.Eventually(t, "a message from each broker",
			func() bool { return strings.Count(admin("printMsg", "-t", topic), "BODY: via-") == 3 })
	}
	interop.MustCall(t, first, wire.RequestUpdateBrokerConfig, nil, "brokerPermission=4")
	interop.StopCleanly(t, second)
	for _, ns := range nameServers {
		interop.AwaitRoute(t, ns, "T0", map[string]int32{"broker-a": 6, "p1": 4})
	}
}
