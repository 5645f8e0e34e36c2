//go:build integration && full

package tools

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil/browser"
	"peregrine/interop"
	"peregrine/wire"
)

func TestConsoleShowsADeadMasterAndItsElection(t *testing.T) {
	interop.PeregrineOnly(t)
	g := interop.NewGroup(t, interop.Loopback)
	for _, r := range g.Replicas {
		r.Conf["peregrine.http"] = fmt.Sprint(interop.Loopback, ":", interop.FreeBrokerPort(t))
	}
	master := g.Start().AwaitInSync()
	survivors := g.Others(master)
	b := browser.Start(t, "http://"+survivors[0].Conf["peregrine.http"])
	b.Open("brokers", "3 of 3 in sync", "had no master yet", "leader", "Name servers")
	b.AwaitTextIn("#state", "ready")

	master.Kill()
	awaitDown := func(r *interop.Replica) {
		t.Helper()
		b.AwaitTextIn("#problem", "broker-a at "+r.Addr()+" since 20")
		b.Await(`[...document.querySelectorAll("tr")].some(row => /` + r.Addr() + `\s+down since 20/.test(row.innerText))`)
	}
	awaitDown(master)
	b.AwaitTextIn("#state", "degraded")
	b.AwaitTextIn("#problem", "controller 127.", "name server 127.")
	b.AwaitText("the master's heartbeats ended", "2 of 3 in sync")
	b.Look("failover")

	master.Start()
	g.AwaitInSync()
	b.Await(`document.querySelector("#state").innerText === "ready" && !document.body.innerText.includes("down")`)

	// The last controller has no majority, but still knows who is missing.
	master.Kill()
	survivors[1].Kill()
	b.Reload("The controllers have no leader")
	awaitDown(master)
	awaitDown(survivors[1])
}

// The chart of a group has its lag once, not once for each replica, and keeps it over a failover.
func TestConsoleChartOutlastsAFailover(t *testing.T) {
	interop.PeregrineOnly(t)
	g := interop.NewGroup(t, interop.Loopback)
	for _, r := range g.Replicas {
		r.Conf["peregrine.http"] = fmt.Sprint(interop.Loopback, ":", interop.FreeBrokerPort(t))
	}
	master := g.Start().AwaitInSync()
	c := interop.CommandLine{T: t, Namesrv: strings.Join(g.NameServers, ";"), Addr: master.Addr()}
	c.OK("topic create orders -q 1")
	c.OK("group create billing")
	c.Becomes("topic describe orders", "messages", "0")
	c.OK("produce orders x -c 100")
	commit := &wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "billing", Topic: "orders", CommitOffset: 30}
	_, err := master.Call(wire.RequestUpdateConsumerOffset, commit, "")
	interop.Must(t, err)

	console := &interop.Peregrine{ReadyLine: "http on " + g.Others(master)[0].Conf["peregrine.http"]}
	awaitPoints := func(count int, before time.Time) {
		t.Helper()
		interop.Await(t, "a lag of 70 in the chart", func() error {
			body, err := console.Fetch("/api/trend?group=billing")
			if err != nil {
				return err
			}
			var chart struct {
				Points []struct{ Time, Lag int64 }
				Notes  []string
			}
			interop.Must(t, json.Unmarshal([]byte(body), &chart))
			found := 0
			for _, p := range chart.Points {
				if p.Lag == 70 && p.Time < before.UnixMilli() {
					found++
				}
			}
			return interop.Unless(found >= count && len(chart.Notes) == 0, "%s", body)
		})
	}
	awaitPoints(3, time.Now().Add(time.Hour)) // by then the slaves have had the offset for a point
	killed := time.Now()
	master.Kill()
	interop.Await(t, "a new master", func() error {
		next, _, err := g.State()
		return interop.Unless(err == nil && next != master, "%v %v", next, err)
	})
	awaitPoints(1, killed)
}
