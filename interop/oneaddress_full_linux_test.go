//go:build full

package interop

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"
)

// This does not run beside other suites, because the clients keep their timeouts of 3 s.
func TestTwoBrokersBehindOneAddress(t *testing.T) {
	peregrineOnly(t)
	t.Run("haproxy", func(t *testing.T) {
		t.Parallel()
		network := newNamespaces(t)
		b := newBalancer(t, network)
		brokers, _ := startTwoBrokers(t, network.add, conf{"peregrine.grpcListen": "8081", "peregrine.grpcAdvertise": b.ip + ":8081",
			"remotingListenPort": "8080", "remotingAccessAddr": b.ip, "peregrine.trustedProxies": b.ip, "peregrine.http": "0.0.0.0:10920"})
		b.start(brokers[0].host, brokers[1].host, brokers[1].host)
		checkBothBrokersServe(t, b.ip+":8080", b.ip+":8081")
	})
	// The brokers have gRPC off, and both clients use the proxy's Remoting port.
	t.Run("proxy", func(t *testing.T) {
		t.Parallel()
		_, nameServer := startTwoBrokers(t, func(*replica) {}, nil)
		proxy, _ := launchProxy(t, nameServer)
		checkBothBrokersServe(t, proxy, proxy)
	})
}

// startTwoBrokers starts the brokers a and b on the hosts that place gives them.
func startTwoBrokers(t *testing.T, place func(*replica), settings conf) (brokers []*replica, nameServer string) {
	for _, name := range []string{"a", "b"} {
		r := newReplica(t, false, sdkSettings, settings)
		place(r)
		if name == "a" {
			nameServer = fmt.Sprint(r.host, ":", r.ports.nameServer)
			r.conf["peregrine.namesrvListen"] = nameServer
		}
		brokers = append(brokers, r.start(conf{"brokerName": name, "brokerIP1": r.host, "namesrvAddr": nameServer}))
	}
	awaitRoute(t, nameServer, templateTopic, map[string]int32{"a": 7, "b": 7})
	createSteadyTopics(adminOf(t, nameServer))
	for topic := range steadyTopics {
		awaitRoute(t, nameServer, topic, map[string]int32{"a": 6, "b": 6})
	}
	return brokers, nameServer
}

func launchProxy(t *testing.T, nameServer string) (remoting, grpc string) {
	port := freePort(t)
	grpc = address(freePort(t))
	launch(t, logDir(t, "proxy"), nil, "proxy", "-n", nameServer, "--bind", loopback, "--http", "off",
		"peregrine.grpcListen="+grpc, fmt.Sprint("remotingListenPort=", port))
	return address(port), grpc
}

func checkBothBrokersServe(t *testing.T, remoting, grpc string) {
	s := startSteady(t, nil, "namesrv="+remoting, "endpoint="+grpc)
	s.undisturbed("two brokers", func() { time.Sleep(10 * time.Second) })
	h := s.finish()

	// The Remoting consumer knows which broker had a message. Each kind must have been on both.
	first := h.firstDeliveries("remoting")
	stored := map[string]map[string]int{}
	for _, e := range named(h, "sent") {
		if i, got := first[e.ID]; got {
			kind := e.By + " " + e.Tag
			if stored[kind] == nil {
				stored[kind] = map[string]int{}
			}
			stored[kind][h[i].Name]++
		}
	}
	for kind, counts := range stored {
		if counts["a"] == 0 || counts["b"] == 0 {
			t.Errorf("%s was stored on %v", kind, counts)
		}
	}
}

func TestProxyPointsToApachesForAnApacheBroker(t *testing.T) {
	peregrineOnly(t)
	t.Parallel()
	const advice = "Apache's proxy"
	apache, err := startApache(t.TempDir(), nil)
	must(t, err)
	defer apache.Stop(syscall.SIGKILL)
	await(t, "the topic", func() error { return createTopic(apache.Addr(), "push", 1) })
	awaitRoute(t, apache.NameServer(), "push", map[string]int32{"broker-a": 6})
	remoting, grpc := launchProxy(t, apache.NameServer())

	checkRejected(t, javaSDK(t), apache, advice, "endpoint="+grpc, "push")
	out, err := command(t.TempDir(), peregrineBinary(t), "produce", "push", "hello", "-n", remoting).CombinedOutput()
	if err == nil || !strings.Contains(string(out), advice) {
		t.Errorf("over Remoting: %v, %s", err, out)
	}
}
