//go:build integration && full

package tools

import (
	"maps"
	"slices"
	"testing"

	"peregrine/internal/diagnosis"
	"peregrine/internal/testutil/browser"
	"peregrine/interop"
)

// openGroup waits until a group's page shows a cause, and a sentence that matches a pattern.
func openGroup(b *browser.Tab, group string, cause diagnosis.Cause, pattern string) {
	b.Open("groups?name="+group, "Groups / "+group)
	b.AwaitTextIn("#diagnosis h3", cause.Title())
	b.Await(`new RegExp(` + browser.Quote(pattern) + `).test(document.querySelector("#diagnosis").innerText)`)
}

// lookAtScenes checks each scene of TestStuckGroupsAreDiagnosed in the list and on its own page.
func lookAtScenes(t *testing.T, broker *interop.Peregrine, found map[string]diagnosis.Finding) {
	b := browser.Start(t, "http://"+broker.HTTPAddr())
	scenes := slices.DeleteFunc(slices.Clone(stuckScenes), func(s stuckScene) bool {
		return s.cause != found[s.group].Cause // awaitScenes has failed the test for these
	})
	b.Open("groups")
	for _, s := range scenes {
		want := s.group
		if s.cause != "" {
			want += s.cause.Title()
		}
		b.Await(`[...document.querySelectorAll(".named")].some(cell => cell.textContent === ` + browser.Quote(want) + `)`)
	}
	b.Look("stuck-list")

	pictured := map[diagnosis.Cause]bool{}
	for _, s := range scenes {
		if s.cause == "" {
			b.Open("groups?name="+s.group, ": group "+s.group+" has")
			continue
		}
		openGroup(b, s.group, s.cause, s.text)
		if !pictured[s.cause] {
			pictured[s.cause] = true
			b.Look("stuck-" + string(s.cause))
		}
	}

	openGroup(b, "divided", diagnosis.DifferentSubscriptions, "")
	b.AwaitTextIn("td", "divided:paid", "divided:refund")
	for _, group := range slices.Sorted(maps.Keys(found)) {
		f := found[group]
		if f.Message == nil {
			continue
		}
		openGroup(b, group, f.Cause, "")
		b.Click("Show the message", "Message id", f.Message.ID)
	}
	for _, group := range []string{"hangs", "sdk-hangs"} {
		openGroup(b, group, diagnosis.HangingMessage, "")
		b.Click("Show the member's stack", found[group].Member, "Stuck.work")
	}
	b.Look("stuck-stack")
}

// lookAtExpiry follows the repairs, which end by making the messages of a group expire.
func lookAtExpiry(t *testing.T, broker *interop.Peregrine, group string) {
	b := browser.Start(t, "http://"+broker.HTTPAddr())
	openGroup(b, group, diagnosis.Expiring, "")
	b.Look("stuck-" + string(diagnosis.Expiring))
}

// From the list of groups to the repair, an operator needs nothing but the console.
func TestStuckGroupsAreRepairedInTheConsole(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	values := map[string]string{"peregrine.dev": "true", "peregrine.diagnosisWindowMs": "10000"}
	broker := interop.StartBroker(t, interop.BrokerConfig{Values: values}, true).(*interop.Peregrine)
	c := interop.CommandLine{T: t, Namesrv: broker.NameServer(), Addr: broker.Addr()}
	startScenes(c, broker, broker.GRPCAddr(), []stuckScene{
		{group: "fifo", members: "orderly:*", steps: []string{"produce NAME fail -q 0", "produce NAME ok -q 0 -c 5"}},
		{group: "go-paused", members: "push:*", steps: []string{"group update NAME --paused", sendWell}},
		{group: "letters", members: "sdk:*", flags: "--retries 0", steps: []string{"produce NAME fail"}},
	})
	b := browser.Start(t, "http://"+broker.HTTPAddr())
	confirm := func(question string) {
		t.Helper()
		b.AwaitText(question)
		b.Click("Confirm", "Done.")
		b.Click("Close")
	}

	b.Open("groups", diagnosis.Disabled.Title())
	b.Click("go-paused", "The group is disabled")
	b.Click("Edit the group", "Paused: deliver nothing")
	b.Eval(`document.querySelector("dialog [name=paused]").click()`)
	b.Click("Continue")
	confirm("paused = false")
	b.AwaitText(": group go-paused has 1 member and a lag of 0")

	b.Click("Groups", diagnosis.BlockedFIFO.Title())
	b.Click("fifo")
	b.Click("Skip the message")
	confirm("skip 1 message")
	b.AwaitText(": group fifo has 1 member and a lag of 0")

	// This listener fails the letter again, so its return shows as a second one.
	b.Open("groups?name=letters", "1 pending dead letter")
	b.Click("Redrive dead letters")
	confirm("deliver 1 dead letter of group letters to that group")
	b.Click("Dead letters")
	interop.Await(t, "the second letter", func() error {
		b.Click("Find")
		b.AwaitTextIn("h2", "message")
		return interop.Unless(b.Eval(`document.querySelectorAll(".item").length`) == "2", "%s", b.Text())
	})
	b.Click("Groups", "letters")
	b.Click("letters", "1 pending dead letter")
}
