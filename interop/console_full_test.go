//go:build integration && full

package interop

import (
	"fmt"
	"testing"

	"peregrine/internal/testutil/browser"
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
