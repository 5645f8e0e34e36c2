//go:build integration

package replication

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/loop"
	"peregrine/interop"
	"peregrine/wire"
)

// watchRoutes polls the name servers until stop is called. Each response must be a route with that
// many broker names, all of which have a master.
func watchRoutes(t *testing.T, brokers int, nameServers ...string) (stop func()) {
	check := func(addr string) (responded bool, _ error) {
		a, err := interop.Call(addr, interop.RequestRouteInfoByTopic, interop.Conf{"topic": interop.TemplateTopic}, nil)
		if err != nil {
			return false, err
		}
		var route wire.TopicRouteData
		complete := wire.DecodeBody(a.Body, &route) == nil && len(route.BrokerDatas) == brokers && len(route.QueueDatas) == brokers
		masterless := slices.ContainsFunc(route.BrokerDatas, func(b wire.BrokerData) bool { return b.BrokerAddrs[0] == "" })
		return true, interop.Unless(complete && !masterless, "code %d, %s %s", a.Code, a.Remark, a.Body)
	}
	watchers := loop.NewGroup(context.Background())
	t.Cleanup(watchers.Stop)
	for _, addr := range nameServers {
		interop.Await(t, "a complete route", func() error {
			_, err := check(addr)
			return err
		})
		watchers.Go(func(ctx context.Context) {
			for loop.Sleep(ctx, 3*time.Millisecond) {
				if responded, err := check(addr); responded && err != nil {
					t.Errorf("%s: name server %s: %v", time.Now().Format(time.StampMilli), addr, err)
					return
				}
			}
		})
	}
	return watchers.Stop
}

// awaitReadyz waits until the JSON form of /readyz contains want.
func awaitReadyz(r *interop.Replica, want string) {
	r.T.Helper()
	interop.Await(r.T, fmt.Sprint(want, " from ", r), func() error {
		response, err := http.Get("http://" + r.Conf["peregrine.http"] + "/readyz?format=json")
		if err != nil {
			return err
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		return interop.Unless(strings.Contains(string(body), want), "%s", body)
	})
}

// expectDrain runs "peregrine cluster drain", whose output must contain want.
func expectDrain(r *interop.Replica, flag string, code int, want string) {
	r.T.Helper()
	cmd := interop.Command(r.Dir, r.Binary, "cluster", "drain", r.Addr(), flag)
	out, _ := cmd.CombinedOutput()
	if cmd.ProcessState.ExitCode() != code || !strings.Contains(string(out), want) {
		r.T.Fatalf("drain %s of %v: %v, want code %d and %q\n%s", flag, r, cmd.ProcessState, code, want, out)
	}
}

func expectMaster(g *interop.Group, want *interop.Replica) {
	g.T.Helper()
	if master, _, err := g.State(); master != want {
		g.T.Fatalf("the master is %v, want %v; %v", master, want, err)
	}
}

func TestNodesLeaveAndReturnWithoutABadRoute(t *testing.T) {
	const ready = `"ready":true`
	separate := interop.StartNameServer(t)
	g := interop.NewGroup(t, interop.Loopback)
	for i, r := range g.Replicas {
		r.Conf["namesrvAddr"] += ";" + separate
		r.Conf["peregrine.http"] = interop.Address(interop.FreeBrokerPort(t))
		r.Conf["brokerElectionPriority"] = fmt.Sprint(i)
	}
	a, b, c := g.Replicas[0], g.Replicas[1], g.Replicas[2]
	if g.Start().AwaitInSync() != a {
		interop.Must(t, g.Elect(a))
	}
	lone := interop.NewReplica(t, false, interop.Conf{"brokerName": "broker-b", "namesrvAddr": a.Conf["namesrvAddr"]}).Start()
	expectDrain(lone, "--yes", 1, "only a broker in controller mode")
	g.AwaitInSync()
	stopWatching := watchRoutes(t, 2, append(g.NameServers, separate)...)

	for _, r := range []*interop.Replica{b, c, a} {
		interop.Must(t, g.Elect(r))
		g.AwaitInSync()
	}

	// b has the better priority, but is drained.
	expectDrain(b, "--yes", 0, "is drained")
	awaitReadyz(b, `"leaving"`)
	if g.Elect(b) == nil {
		t.Fatal("a drained replica was elected")
	}
	expectDrain(a, "--yes", 0, "is drained")
	expectMaster(g, c)
	for _, r := range []*interop.Replica{a, b} {
		expectDrain(r, "--undo", 0, "takes clients again")
		awaitReadyz(r, ready)
	}
	g.AwaitInSync()

	for _, step := range [][2]*interop.Replica{{c, a}, {a, b}, {b, a}} {
		master, successor := step[0], step[1]
		master.Stop()
		expectMaster(g, successor) // which also needs a leader among the controllers
		awaitReadyz(master.Start(), ready)
		if _, set, err := g.State(); len(set) != len(g.Replicas) {
			t.Fatalf("%v is ready, but the SyncStateSet is %v; %v", master, set, err)
		}
	}
	stopWatching()

	c.Stop()
	expectDrain(b, "--yes", 1, "fewer than minInSyncReplicas")
	awaitReadyz(b, ready)
}

func TestNodesThatStopTogetherDoNotWaitForTheirClients(t *testing.T) {
	interop.PeregrineOnly(t)
	g := interop.NewGroup(t, interop.Loopback, interop.Conf{"peregrine.graceMs": "3600000"}).Start()
	g.AwaitInSync().CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
	for _, r := range g.Replicas {
		c, err := r.Dial()
		interop.Must(t, err)
		defer c.Close()
		_, err = c.Send(interop.SendHeader(interop.TrafficTopic, 0, ""), []byte("body"))
		interop.Must(t, err)
	}
	for _, r := range g.Replicas {
		r.Signal(syscall.SIGTERM)
	}
	for _, r := range g.Replicas {
		select {
		case <-r.Process.Exited():
			interop.Must(t, interop.Unless(r.Process.ExitCode() == 0, "%v has exited with code %d", r, r.Process.ExitCode()))
		case <-time.After(30 * time.Second): // clients count as moved only later
			t.Fatalf("%v is still running", r)
		}
	}
}

func TestAStoppingNodeForwardsUntilASecondSignal(t *testing.T) {
	interop.PeregrineOnly(t)
	g := interop.NewGroup(t, interop.Loopback, interop.Conf{"peregrine.graceMs": "3600000"})
	for _, r := range g.Replicas {
		r.Conf["peregrine.http"] = interop.Address(interop.FreeBrokerPort(t))
	}
	master := g.Start().AwaitInSync()
	master.CreateTopic(interop.TrafficTopic, interop.TrafficQueues)
	c, err := master.Dial()
	interop.Must(t, err)
	defer c.Close()
	send := func() {
		response, err := c.Send(interop.SendHeader(interop.TrafficTopic, 0, ""), []byte("body"))
		interop.Must(t, err)
		interop.Must(t, interop.Unless(response.Code == 0, "code %d, %s", response.Code, response.Remark))
	}
	send()
	master.Signal(syscall.SIGTERM)
	awaitReadyz(master, "clients still use this node")
	send()
	if g.AwaitInSync() == master {
		t.Fatal("the master has not handed over")
	}
	interop.Must(t, master.Process.Stop(syscall.SIGTERM, 20*time.Second)) // the client counts as moved only later
	interop.Must(t, interop.Unless(master.Process.ExitCode() == 0, "exit code %d", master.Process.ExitCode()))
}
