//go:build integration && full

package interop

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil/browser"
	"peregrine/wire"
)

func TestConsoleShowsADeadMasterAndItsElection(t *testing.T) {
	peregrineOnly(t)
	g := newGroup(t, loopback)
	for _, r := range g.replicas {
		r.conf["peregrine.http"] = fmt.Sprint(loopback, ":", freePort(t))
	}
	master := g.start().awaitInSync()
	survivors := g.others(master)
	b := browser.Start(t, "http://"+survivors[0].conf["peregrine.http"])
	b.Open("brokers", "3 of 3 in sync", "had no master yet", "leader", "Name servers")
	b.AwaitTextIn("#state", "ready")

	master.kill()
	awaitDown := func(r *replica) {
		t.Helper()
		b.AwaitTextIn("#problem", "broker-a at "+r.addr()+" since 20")
		b.Await(`[...document.querySelectorAll("tr")].some(row => /` + r.addr() + `\s+down since 20/.test(row.innerText))`)
	}
	awaitDown(master)
	b.AwaitTextIn("#state", "degraded")
	b.AwaitTextIn("#problem", "controller 127.", "name server 127.")
	b.AwaitText("the master's heartbeats ended", "2 of 3 in sync")
	b.Look("failover")

	master.start()
	g.awaitInSync()
	b.Await(`document.querySelector("#state").innerText === "ready" && !document.body.innerText.includes("down")`)

	// The last controller has no majority, but still knows who is missing.
	master.kill()
	survivors[1].kill()
	b.Reload("The controllers have no leader")
	awaitDown(master)
	awaitDown(survivors[1])
}

// The chart of a group has its lag once, not once for each replica, and keeps it over a failover.
func TestConsoleChartOutlastsAFailover(t *testing.T) {
	peregrineOnly(t)
	g := newGroup(t, loopback)
	for _, r := range g.replicas {
		r.conf["peregrine.http"] = fmt.Sprint(loopback, ":", freePort(t))
	}
	master := g.start().awaitInSync()
	c := commandLine{T: t, namesrv: strings.Join(g.nameServers, ";"), addr: master.addr()}
	c.ok("topic create orders -q 1")
	c.ok("group create billing")
	c.becomes("topic describe orders", "messages", "0")
	c.ok("produce orders x -c 100")
	commit := &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "billing", Topic: "orders", CommitOffset: 30}
	_, err := master.call(wire.RequestUpdateConsumerOffset, commit, "")
	must(t, err)

	console := &Peregrine{ReadyLine: "http on " + g.others(master)[0].conf["peregrine.http"]}
	awaitPoints := func(count int, before time.Time) {
		t.Helper()
		await(t, "a lag of 70 in the chart", func() error {
			body, err := console.Fetch("/api/trend?group=billing")
			if err != nil {
				return err
			}
			var chart struct {
				Points []struct{ Time, Lag int64 }
				Notes  []string
			}
			must(t, json.Unmarshal([]byte(body), &chart))
			found := 0
			for _, p := range chart.Points {
				if p.Lag == 70 && p.Time < before.UnixMilli() {
					found++
				}
			}
			return unless(found >= count && len(chart.Notes) == 0, "%s", body)
		})
	}
	awaitPoints(3, time.Now().Add(time.Hour)) // by then the slaves have had the offset for a point
	killed := time.Now()
	master.kill()
	await(t, "a new master", func() error {
		next, _, err := g.state()
		return unless(err == nil && next != master, "%v %v", next, err)
	})
	awaitPoints(1, killed)
}
