//go:build full

package faults

import (
	"fmt"
	"testing"
	"time"

	"peregrine/interop"
	wireclient "peregrine/wire/client"
)

// A simple consumer waits at one broker name at a time. Each message goes to the broker name at
// which no consumer waits, since they have all just got a message from the other.
func TestSimpleConsumersNeedNoWaitToReachAnotherBroker(t *testing.T) {
	t.Parallel()
	buildApplications(t)
	const queuesOfEachBroker, rounds = 8, 8
	const wait = 20 * time.Second // of the applications
	c, applications := startSimpleConsumers(t, queuesOfEachBroker)

	longest := map[string]time.Duration{}
	for n := range rounds {
		// The first two messages also wait for the consumers to start.
		isWarm := n >= len(c.nodes)
		time.Sleep(time.Second) // for the consumers to begin their next wait
		id := fmt.Sprint("m", n)
		header := interop.SendHeader("quiet", int32(n%queuesOfEachBroker), interop.Properties("UNIQ_KEY", id))
		sent := time.Now()
		_, err := c.call(c.nodes[n%len(c.nodes)].Addr(), wireclient.Send(header, []byte(id)))
		interop.Must(t, err)
		for _, a := range applications {
			delay := a.awaitDelivery(a.groups[0], id).Sub(sent)
			if !isWarm {
				continue
			}
			longest[a.Name] = max(longest[a.Name], delay.Round(time.Millisecond))
			if delay > wait/2 {
				t.Fatalf("%s got %s after %v, want it long before a wait of %v has ended", a.Name, id, delay, wait)
			}
		}
	}
	t.Log("the longest delays:", longest)
}

// startSimpleConsumers starts two masters, and a simple consumer of the topic "quiet" for each SDK,
// with and without a proxy.
func startSimpleConsumers(t *testing.T, queues int32) (c *cluster, applications []*application) {
	interop.JVMStart.Lock()
	defer interop.JVMStart.Unlock()
	c = startCluster(t, layouts["two-masters"])
	c.createTopics()
	c.createTopic(c.masters(), "quiet", "NORMAL", queues)
	c.startBesideClients("proxy", interop.PeregrineBinary(t), "proxy", "-n", c.list("%s:9876"))
	for _, sdk := range []string{"grpc-java", "grpc-go", "grpc-node", "grpc-python"} {
		for _, of := range []client{{sdk, sdk, c.nodes[0].Host + ":8081"}, {sdk + "-proxy", sdk, "clients:8081"}} {
			c.createGroup(groupName(of.name, "simple", "quiet"), "quiet", 0)
			a := c.startApplication(of)
			a.addMember("simple", "quiet")
			applications = append(applications, a)
		}
	}
	return c, applications
}

// awaitDelivery returns when a group has first got a message.
func (a *application) awaitDelivery(g *group, id string) (at time.Time) {
	interop.Await(a.T, id+" at "+g.name, func() error {
		got := interop.Where(a.Of(g.name), func(e interop.Event) bool { return e.E == "got" && e.ID == id })
		if len(got) > 0 {
			at = time.UnixMilli(got[0].AtMs)
		}
		return interop.Unless(len(got) > 0, "its last error: %s", a.lastError(g.name))
	})
	return at
}
