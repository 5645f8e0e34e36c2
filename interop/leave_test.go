//go:build integration

package interop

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
	"peregrine/wire"
)

// watchRoutes polls the name servers until stop is called. Each response must be a route with that
// many broker names, all of which have a master.
func watchRoutes(t *testing.T, brokers int, nameServers ...string) (stop func()) {
	check := func(addr string) (responded bool, _ error) {
		a, err := call(addr, requestRouteInfoByTopic, conf{"topic": templateTopic}, nil)
		if err != nil {
			return false, err
		}
		var route wire.TopicRouteData
		complete := wire.DecodeBody(a.Body, &route) == nil && len(route.BrokerDatas) == brokers && len(route.QueueDatas) == brokers
		masterless := slices.ContainsFunc(route.BrokerDatas, func(b wire.BrokerData) bool { return b.BrokerAddrs[0] == "" })
		return true, unless(complete && !masterless, "code %d, %s %s", a.Code, a.Remark, a.Body)
	}
	watchers := loop.NewGroup(context.Background())
	t.Cleanup(watchers.Stop)
	for _, addr := range nameServers {
		await(t, "a complete route", func() error {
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
func (r *replica) awaitReadyz(want string) {
	r.t.Helper()
	await(r.t, fmt.Sprint(want, " from ", r), func() error {
		response, err := http.Get("http://" + r.conf["peregrine.http"] + "/readyz?format=json")
		if err != nil {
			return err
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		return unless(strings.Contains(string(body), want), "%s", body)
	})
}

// expectDrain runs "peregrine cluster drain", whose output must contain want.
func (r *replica) expectDrain(flag string, code int, want string) {
	r.t.Helper()
	cmd := command(r.dir, r.binary, "cluster", "drain", r.addr(), flag)
	out, _ := cmd.CombinedOutput()
	if cmd.ProcessState.ExitCode() != code || !strings.Contains(string(out), want) {
		r.t.Fatalf("drain %s of %v: %v, want code %d and %q\n%s", flag, r, cmd.ProcessState, code, want, out)
	}
}

func (g *group) expectMaster(want *replica) {
	g.t.Helper()
	if master, _, err := g.state(); master != want {
		g.t.Fatalf("the master is %v, want %v; %v", master, want, err)
	}
}

func TestNodesLeaveAndReturnWithoutABadRoute(t *testing.T) {
	const ready = `"ready":true`
	separate := startNameServer(t)
	g := newGroup(t, loopback)
	for i, r := range g.replicas {
		r.conf["namesrvAddr"] += ";" + separate
		r.conf["peregrine.http"] = address(freePort(t))
		r.conf["brokerElectionPriority"] = fmt.Sprint(i)
	}
	a, b, c := g.replicas[0], g.replicas[1], g.replicas[2]
	if g.start().awaitInSync() != a {
		must(t, g.elect(a))
	}
	lone := newReplica(t, false, conf{"brokerName": "broker-b", "namesrvAddr": a.conf["namesrvAddr"]}).start()
	lone.expectDrain("--yes", 1, "only a broker in controller mode")
	g.awaitInSync()
	stopWatching := watchRoutes(t, 2, append(g.nameServers, separate)...)

	for _, r := range []*replica{b, c, a} {
		must(t, g.elect(r))
		g.awaitInSync()
	}

	// b has the better priority, but is drained.
	b.expectDrain("--yes", 0, "is drained")
	b.awaitReadyz(`"leaving"`)
	if g.elect(b) == nil {
		t.Fatal("a drained replica was elected")
	}
	a.expectDrain("--yes", 0, "is drained")
	g.expectMaster(c)
	for _, r := range []*replica{a, b} {
		r.expectDrain("--undo", 0, "takes clients again")
		r.awaitReadyz(ready)
	}
	g.awaitInSync()

	for _, step := range [][2]*replica{{c, a}, {a, b}, {b, a}} {
		master, successor := step[0], step[1]
		master.stop()
		g.expectMaster(successor) // which also needs a leader among the controllers
		master.start().awaitReadyz(ready)
		if _, set, err := g.state(); len(set) != len(g.replicas) {
			t.Fatalf("%v is ready, but the SyncStateSet is %v; %v", master, set, err)
		}
	}
	stopWatching()

	c.stop()
	b.expectDrain("--yes", 1, "fewer than minInSyncReplicas")
	b.awaitReadyz(ready)
}

func TestNodesThatStopTogetherDoNotWaitForTheirClients(t *testing.T) {
	peregrineOnly(t)
	g := newGroup(t, loopback, conf{"peregrine.graceMs": "3600000"}).start()
	g.awaitInSync().createTopic(trafficTopic, trafficQueues)
	for _, r := range g.replicas {
		c, err := r.dial()
		must(t, err)
		defer c.Close()
		_, err = c.Send(SendHeader(trafficTopic, 0, ""), []byte("body"))
		must(t, err)
	}
	for _, r := range g.replicas {
		r.signal(syscall.SIGTERM)
	}
	for _, r := range g.replicas {
		select {
		case <-r.process.Exited():
			must(t, unless(r.process.ExitCode() == 0, "%v has exited with code %d", r, r.process.ExitCode()))
		case <-time.After(30 * time.Second): // clients count as moved only later
			t.Fatalf("%v is still running", r)
		}
	}
}

func TestAStoppingNodeForwardsUntilASecondSignal(t *testing.T) {
	peregrineOnly(t)
	g := newGroup(t, loopback, conf{"peregrine.graceMs": "3600000"})
	for _, r := range g.replicas {
		r.conf["peregrine.http"] = address(freePort(t))
	}
	master := g.start().awaitInSync()
	master.createTopic(trafficTopic, trafficQueues)
	c, err := master.dial()
	must(t, err)
	defer c.Close()
	send := func() {
		response, err := c.Send(SendHeader(trafficTopic, 0, ""), []byte("body"))
		must(t, err)
		must(t, unless(response.Code == 0, "code %d, %s", response.Code, response.Remark))
	}
	send()
	master.signal(syscall.SIGTERM)
	master.awaitReadyz("clients still use this node")
	send()
	if g.awaitInSync() == master {
		t.Fatal("the master has not handed over")
	}
	must(t, master.process.Stop(syscall.SIGTERM, 20*time.Second)) // the client counts as moved only later
	must(t, unless(master.process.ExitCode() == 0, "exit code %d", master.process.ExitCode()))
}
