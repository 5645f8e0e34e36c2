//go:build full

package faults

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// Each client's group is away while its backlog expires. Retention moves the backlog and deletes
// the log file. The group must get the whole backlog, and what the clients then commit must free
// the moved messages, although the applications send to a topic without a reader.
func TestGroupsThatAreAwayLoseNothing(t *testing.T) {
	t.Parallel()
	buildApplications(t)
	interop.JVMStart.Lock()
	defer interop.JVMStart.Unlock()
	const backlog = 20
	c := startCluster(t, layout{{"fileReservedTime": "0", "cleanResourceInterval": "500", "diskMaxUsedSpaceRatio": "95"}})
	c.createTopics()
	c.createTopic(c.masters(), "weekend", "NORMAL", queues)
	send := func(topic string, n int, body []byte) {
		header := interop.SendHeader(topic, int32(n%queues), interop.Properties("UNIQ_KEY", fmt.Sprint(topic, n)))
		_, err := c.call(c.nodes[0].Addr(), wireclient.Send(header, body))
		interop.Must(t, err)
	}
	// Each application runs alone, until it has got the messages [from, to) and has committed them.
	consume := func(of client, from, to int) {
		a := c.startApplication(of)
		defer a.Process.Kill()
		a.addMember("away", "weekend")
		for n := from; n < to; n++ {
			a.awaitDelivery(a.groups[0], fmt.Sprint("m", n))
		}
		interop.Await(t, "the commits of "+of.name, func() error {
			out, err := c.command("group", "lag", a.groups[0].name)
			return interop.Unless(err == nil && strings.Contains(out, "total lag: 0"), "%v\n%s", err, out)
		})
	}

	for _, of := range usualClients {
		c.createGroup(groupName(of.name, "away", "weekend"), "weekend", 0)
	}
	for n := range queues {
		send("weekend", n, fmt.Append(nil, "m", n))
	}
	for _, of := range usualClients {
		consume(of, 0, queues)
	}
	for n := queues; n < backlog; n++ {
		send("weekend", n, fmt.Append(nil, "m", n))
		send("unordered", n, make([]byte, 3<<20))
	}

	interop.Await(t, "the deletion of the log", func() error { return interop.Unless(c.expireLog() != "0", "it is still held") })
	for _, of := range usualClients {
		interop.Await(t, "the warning of health", func() error {
			c.expireLog()
			out, _ := c.command("health", "--max-disk", "100")
			return interop.Unless(strings.Contains(out, "_weekend_away holds"), "%s", out)
		})
		if !c.hasMovedMessages() {
			t.Fatalf("the broker keeps no moved messages while %s is away", of.name)
		}
		consume(of, queues, backlog)
	}
	interop.Await(t, "the deletion of the moved messages", func() error {
		c.expireLog()
		return interop.Unless(!c.hasMovedMessages(), "they are still kept")
	})
	c.awaitHealth()
}

// hasMovedMessages reports whether the first node keeps messages outside its log.
func (c *cluster) hasMovedMessages() bool {
	files, err := os.ReadDir(filepath.Join(c.nodes[0].Store(), "peregrine.moved"))
	interop.Must(c.t, err)
	return len(files) > 0
}

// expireLog asks the first node to delete its expired log files, and returns where its log begins.
func (c *cluster) expireLog() (begin string) {
	_, err := c.call(c.nodes[0].Addr(), wireclient.Request{Code: wire.RequestDeleteExpiredCommitLog})
	interop.Must(c.t, err)
	response, err := c.call(c.nodes[0].Addr(), wireclient.Request{Code: wire.RequestGetBrokerRuntimeInfo})
	interop.Must(c.t, err)
	var info wire.KVTable
	interop.Must(c.t, wire.DecodeBody(response.Body, &info))
	return info.Table["commitLogMinOffset"]
}
