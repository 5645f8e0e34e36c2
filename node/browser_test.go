//go:build full

package node

import (
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/stalls"
	"peregrine/internal/testutil"
	"peregrine/internal/testutil/browser"
	"peregrine/wire"
)

func TestConsoleInBrowser(t *testing.T) {
	s := startServer(t, "mappedFileSizeCommitLog=268435456", "mappedFileSizeConsumeQueue=6000000", "maxIndexNum=2000000",
		"maxHashSlotNum=500000", "channelExpiredTimeout=3600000")
	b := browser.Start(t, s.url)
	b.Open("", "ready", "No topics yet", "No consumer groups yet")
	b.Look("empty")

	s.load()
	s.grpcRoundTrip("mailer@4711@0@x1", "mailer", "emails")
	b.AwaitText("orders", "analytics", "2 online", "offline", "Flushed to the disk")
	b.Await(`/Messages in\s+[1-9].*\s[^]*Messages out\s+[1-9][^]*send p99\s*[\d.]+ [µm]s/.test(document.body.innerText)`)
	b.Await(`/Fullest loop or stage\s+\d+ %\s+(loop\d+|append|sync|reput|index)/.test(document.body.innerText)`)
	if browser.TakesScreenshots() {
		time.Sleep(40 * time.Second) // fills the charts
	}
	b.Reload("orders", "2 online") // the charts must not need an open page
	b.Look("overview")

	b.Click("Groups", "Rebalances", "fraud-check")
	b.Look("groups")
	b.Click("analytics", "10.0.5.21@analytics", "Next message")
	b.Await(`/Lag\s+messages\s*[1-9][^]*in\s*[1-9].*\s+consumed\s*[1-9]/.test(document.body.innerText)`)
	b.Look("group")
	b.Click("Next message", "{\n  \"order\": ", "Message id")
	b.Look("messages")
	s.grpcRoundTrip("mailer@4711@0@x1", "mailer", "emails") // its session may have expired
	b.Click("Connections", "gRPC", "Remoting", "5.0.7")
	b.Look("connections")
	b.Click("Topics", "Bytes in/s", "shipments")
	b.Look("topics")
	b.Click("orders", "First offset", "billing")
	b.Look("topic")

	b.Click("Messages", "Choose a topic")
	b.Choose("select", "key")
	b.Type("[name=topic]", "payments")
	b.Type("[name=key]", "order-70003")
	b.Click("Find", "1 message", `{"order":70003,`)

	b.Open("messages?topic=orders&tail=true", "to keep up")
	b.Look("tail")
	b.Click("Send a message", "This console is read-only")
	b.Click("Close")

	var many []string
	for i := range 30 {
		many = append(many, fmt.Sprintf("zone-%02d", i))
	}
	s.createTopics(many...)
	b.Click("Topics", "1–25 of 35")
	b.Click("Next", "26–35 of 35", "zone-29")
	b.Type("[type=search]", "zone-07")
	b.Await(`document.querySelector("tbody").innerText.startsWith("zone-07") && document.querySelectorAll("tbody tr").length === 1`)
}

func TestStallsInBrowser(t *testing.T) {
	s := startServer(t, rareStalls)
	b := browser.Start(t, s.url)
	b.Open("", "send p99", "delivery p99")
	const hasRedPixels = `(() => {
		const canvas = document.querySelectorAll(".chart canvas")[1];
		const copy = new OffscreenCanvas(canvas.width, canvas.height).getContext("2d");
		copy.drawImage(canvas, 0, 0);
		const {data} = copy.getImageData(0, 0, canvas.width, canvas.height);
		return data.some((red, i) => i % 4 === 0 && red > 180 && data[i + 1] < 60 && data[i + 2] < 80 && data[i + 3] > 90);
	})()`
	testutil.Equal(t, "a mark without a stall", b.Eval(hasRedPixels), "false")

	hostile := "<img src=x class=injected>" + strings.Repeat("w", 200)
	s.noteStall(stalls.Request, 5*time.Second, hostile)
	b.AwaitTextIn(".caption:not([hidden])", "Stall of 5 s at ", "request, "+hostile)
	b.Await(hasRedPixels)
	s.noteStall(stalls.Sync, 40*time.Millisecond, "")
	b.Await(`/Longest stalls of the last hour[^]*5 s\s+request[^]*40 ms\s+sync/.test(document.body.innerText)`)
	b.AwaitTextIn(".caption:not([hidden])", "Stall of 5 s at ")

	b.Eval(`{
		const plot = document.querySelectorAll(".u-over")[1], box = plot.getBoundingClientRect();
		const at = {clientX: box.right - 1, clientY: box.top + 9};
		for (const type of ["mouseenter", "mousemove"]) plot.dispatchEvent(new MouseEvent(type, at));
	}`)
	b.AwaitTextIn(".caption:not([hidden])", "Stall of 40 ms at ", "sync")
	b.Look("stalls")
}

func TestDiagnosisInBrowser(t *testing.T) {
	s := startServer(t, "peregrine.diagnosisWindowMs=2000")
	s.createTopics("orders")
	s.join("app@1", "billing", "orders", "*")
	s.join("app@2", "refunds", "orders", "paid,refund")
	b := browser.Start(t, s.url)
	b.Open("groups?name=billing", "it is idle")
	var offset int64
	testutil.Eventually(t, "the green box", func() bool {
		s.send("orders", 0, "m")
		s.do(s.conn, pullRequest("billing", "orders", 0, offset, 1))
		offset++
		s.commit("billing", "orders", 0, offset)
		return b.Eval(`document.querySelectorAll(".finding.good").length`) == "1"
	})

	b.Open("groups?name=refunds", "Recent messages")
	b.AwaitTextIn(".finding.blue", "none was delivered with the filter [paid,refund]")
	b.Look("group-filter")
}

// The page is that of a slave, in a cluster of two brokers with access control.
func TestChangesInBrowser(t *testing.T) {
	haPort := testutil.FreePort(t)
	settings := func(own ...string) []string {
		return slices.Concat(withUsers, own,
			[]string{"peregrine.clusterSecret=0123456789abcdefghijklmnopqrstuvwxyz", "enablePropertyFilter=true"})
	}
	s := startServer(t, settings("haListenPort="+haPort, "brokerIP2=127.0.0.1", "totalReplicas=2")...)
	other := s.startBeside(settings("brokerName=broker-b")...)
	slave := s.startBeside(settings("brokerId=1", "brokerRole=SLAVE")...)
	for _, master := range []*testServer{s, other} {
		master.addViewer("ada", `,{"resource":"*","actions":["All"],"decision":"Allow"}`)
		master.createGroup("billing")
	}
	slave.awaitAs("ada", "overview", `"ready":true`)
	b := browser.Start(t, slave.url)
	b.LogIn("ada", "hunter2")
	b.Open("brokers", "broker-b", "slave", "2 of 2 in sync", "· ada")
	b.Look("brokers")
	b.Click(other.addr, "DefaultCluster / broker-b")

	confirm := func(name, question, result string) {
		t.Helper()
		b.Look(name + "-form")
		b.Click("Continue", question)
		b.Look(name + "-question")
		b.Click("Confirm", "Done.", result)
		b.Look(name + "-done")
		b.Click("Close")
		b.Await(`!document.querySelector("dialog")`)
	}
	b.Click("Topics")
	b.Click("Create a topic")
	b.Type("dialog [name=topic]", "orders")
	b.Type("dialog [name=queues]", "2")
	confirm("create", "This will create topic orders", "on broker-a, broker-b")
	slave.awaitAs("ada", "messages?topic=orders", "broker-b=")
	b.Click("orders", "Settings", "read and write")
	b.Click("Live tail", "Waiting for messages")
	b.Click("Send a message")
	b.Type("dialog [name=body]", "from the browser")
	b.Type("dialog [name=properties]", "region=eu")
	confirm("send", "This will send a message of 16 bytes", "OFFSET")
	b.AwaitText("from the browser")

	id := s.send("orders", 0, "cannot be billed", "UNIQ_KEY", "7F0000010A2B")
	for i := range 30 {
		[]*testServer{s, other}[i%2].send("orders", int32(i/2%2), fmt.Sprint("order ", i), "TAGS", "paid")
	}
	b.Choose("select", "newest")
	b.Click("Find", "20 messages", "order 29")
	b.Look("newest")
	b.Click("Older", "12 messages")
	b.Choose("select", "from")
	b.Type("[name=from]", "2020-01-31 08:00")
	b.Type("[name=sql]", "region = 'eu'")
	b.Click("Find", "1 message", "32 searched", "from the browser")

	s.sendBack("billing", id, 1)
	s.commit("billing", "%RETRY%billing", 0, 0)
	slave.awaitAs("ada", "messages?topic=%25RETRY%25billing", "cannot be billed")
	s.sendBack("billing", id, -1)
	b.Open("groups?name=billing")
	b.Click("Reset offsets")
	b.Type("dialog [name=topic]", "orders")
	b.Type("dialog [name=to]", "nowhere")
	b.Click("Continue", "expected beginning")
	b.Type("dialog [name=to]", "end")
	confirm("seek", "This will make group billing skip 32 messages", "broker-b")
	s.createTopics("refunds")
	slave.awaitAs("ada", "messages?topic=refunds", "broker-a=")
	b.Click("Reset offsets")
	b.Type("dialog [name=topic]", "refunds")
	b.Type("dialog [name=to]", "2027-02-31")
	b.Click("Continue", "invalid position")
	b.Type("dialog [name=to]", "end")
	b.Click("Continue", "does not consume topic refunds")
	b.Eval(`document.querySelector("dialog [name=addTopic]").click()`)
	confirm("add-topic", "This will make group billing skip 0 messages", "refunds")
	b.Click("Dead letters", "cannot be billed")
	b.Eval(`document.querySelector("summary").click()`)
	b.Click("Redrive this dead letter", "This will deliver 1 dead letter of group billing to that group")
	b.Click("Confirm", "Done.", "sent")
	b.Click("Close")
	slave.awaitAs("ada", "messages?topic=%25RETRY%25billing&id=7F0000010A2B", "REDRIVEN")
	b.Open("messages?id="+id, "passed", "only to Super users", "after 1 attempt", "dead letter", "redriven")
	b.Look("history")
	b.Click("Deliver again to group…", "Deliver the message again")
	confirm("redeliver", "This will deliver message 7F0000010A2B again, only to group billing", "gets the message again")

	other.send("orders", 0, "x", "UNIQ_KEY", "7F0000010A2C", "TIMER_DELAY_SEC", "3600")
	s.beginTransaction("orders", "7F0000010A2D")
	b.Click("Pending", "7F0000010A2C", "7F0000010A2D")
	b.Look("pending")

	b.Open("groups?name=billing", "Retry policy")
	b.Click("Edit the group", "Paused: deliver nothing")
	b.Type("dialog [name=retries]", "3")
	b.Eval(`document.querySelector("dialog [name=paused]").click()`)
	confirm("edit-group", "This will change group billing: retries = 3, paused = true.", "on broker-a, broker-b")
	b.AwaitTextIn("td .badge", "paused")

	b.Open("topics?name=orders", "read and write")
	b.Click("Edit the topic", "Queues on each broker")
	b.Choose("dialog [name=perm]", "r")
	b.Type("dialog [name=attributes]", "reserve.time=48")
	confirm("edit-topic", "This will change topic orders: permission = r, reserve.time = 48, and so "+
		"end the messages of topic orders after 48 hours", "updated topic orders")
	b.AwaitText("read-only", "reserve.time=48")
	b.Click("Edit the topic", "Queues on each broker")
	b.Type("dialog [name=attributes]", " ")
	confirm("edit-attributes", "This will change topic orders: reserve.time = (none).", "updated topic orders")
	b.Click("Delete the topic", "This will delete topic orders with 32 messages, 1 half message, 1 timer message from")
	b.Click("Confirm", "deleted topic orders", "there is no topic")
	b.Click("Close")

	s.call(wire.RequestUpdateQuota, wire.UpdateQuotaRequestHeader{Subject: "User:ada", ProduceBytes: new(int64(1 << 20))}, "")
	b.Click("Users", "Allow Get on Cluster:DefaultCluster", "super", "1 MiB/s")
	b.Look("users")
}

func TestMessagesAndLiteTopicsInBrowser(t *testing.T) {
	s := startServer(t)
	b := browser.Start(t, s.url)
	const stored = `{"id":9007199254740993,"note":"a, {b}: \"c\"","items":[],"to":{"city":"Oslo"}}`
	s.send("orders", 0, "other")
	s.send("orders", 0, stored, "UNIQ_KEY", "7F0000010A2B", "TAGS", "paid", "region", "eu")
	b.Open("messages?topic=orders")
	b.Type("[name=text]", "OSLO")
	b.Click("Find", "1 message", "2 searched")
	b.Eval(`document.querySelector("summary").click()`)
	b.AwaitTextIn("pre", "{\n  \"id\": 9007199254740993,\n  \"note\": \"a, {b}: \\\"c\\\"\",\n  \"items\": [],\n"+
		"  \"to\": {\n    \"city\": \"Oslo\"\n  }\n}")
	b.Await(`/Message id\s+7F0000010A2B\s+Tag\s+paid[^]*Properties\s+region\s+eu\s+Internal properties\s+{/.test(document.body.innerText)`)
	b.Look("message")
	b.Eval(`document.querySelector(".message [type=checkbox]").click()`)
	b.AwaitTextIn("pre", stored)

	s.sendKeyedBatch("orders", 0, 45)
	s.awaitIndexed(s)
	b.Choose("select", "key")
	b.Type("[name=key]", "k")
	b.Type("[name=since]", "2020-02-29 08:00")
	b.Click("Find", "20 messages")
	b.Look("key")
	b.Click("Older", "queue 0 · 26")
	b.Click("Older", "5 messages")
	b.Click("Newest", "20 messages")
	b.Type("[name=since]", "2020-02-31 08:00")
	b.Click("Find", `invalid time "2020-02-31 08:00"`)
	b.Choose("select", "newest")
	for range 3 {
		s.sendCompressed("orders", 1, make([]byte, 9<<20))
		s.sendCompressed("orders", 1, make([]byte, 9<<20))
	}
	b.Type("[name=text]", "absent")
	b.Click("Find", "The search is not finished")
	b.Choose("select", "from")
	b.Type("[name=from]", "2027-02-31")
	b.Click("Find", "invalid start")

	s.addLiteTopics("chat", "room-1", "room-2")
	b.Open("topics?name=chat", "Lite topics", "room-2")
	b.Look("lite")

	b.Eval(`import("./console/format.js").then(f => { window.ages = [999, 5400, 185000, 7200000, 90061000].map(f.age).join() })`)
	b.Await(`window.ages === "999 ms,5 s,3 min 5 s,2 h,1 day 1 h"`)
}

// Each of two brokers has a lag of 2 for the group of red, and one of 4 for that of blue.
func TestATeamsChartsInBrowser(t *testing.T) {
	a, other := startTeams(t)
	b := browser.Start(t, a.url)
	b.LogIn("red", "hunter2")
	awaitLag := func(want string) {
		t.Helper()
		b.Await(`document.querySelector(".key.amber b").textContent === "` + want + `"`)
	}
	look := func(name string) {
		t.Helper()
		b.Look(name)
		for _, unwanted := range []string{"blue", "permission", "Pending"} {
			if text := b.Text(); strings.Contains(text, unwanted) {
				t.Errorf("%s shows %q:\n%s", name, unwanted, text)
			}
		}
	}
	b.Open("overview", "Your topics and groups", "red-topic", "red-group", "ready")
	awaitLag("4")
	look("team-overview")
	b.Click("red-group", "red-client", "Next message")
	awaitLag("4")
	look("team-group")
	b.Click("red-topic", "Lag of its groups", "First offset")
	awaitLag("4")
	look("team-topic")
	b.Click("Newest messages", "4 messages", "red-body")

	for _, s := range []*testServer{a, other} {
		s.call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "newcomer"}, `{"password":"hunter2"}`)
	}
	b.LogIn("newcomer", "hunter2")
	b.Open("topics", "No topics are visible to this user")

	b.LogIn("root", "hunter2")
	b.Open("topics?name=red-topic", "blue-group", "Pending")
	awaitLag("8")
	b.Click("blue-group", "blue-client")
	awaitLag("8")
}

func TestConsoleShowsHostileStringsAsText(t *testing.T) {
	hostile := func(where string) string { return `"'><img src=x onerror=alert(1) class=injected>` + where }
	// Clients cannot create a topic with such a name, but the broker names one after itself.
	topic := hostile("topic")
	s := startServer(t, "brokerName="+topic, "channelExpiredTimeout=3600000")
	b := browser.Start(t, s.url)
	const body = `</pre><script class=injected>alert(1)</script>`
	id := s.send("a|%41", 0, body, "TAGS", hostile("tag"), hostile("name"), hostile("value"), "KEYS", "k")
	s.join(hostile("client")+strings.Repeat("w", 200), "g", "a|%41", hostile("filter"))
	s.join("second", "g", "a|%41", `"peregrine `+hostile("command"))
	s.commit("g", "a|%41", 0, 0)
	s.commit("g", topic, 0, 0)
	s.beginTransaction("a|%41", hostile("id"))

	for _, view := range [][]string{
		{"overview", "DefaultCluster / " + topic, "a|%41"},
		{"groups?name=g", topic, hostile("client"), hostile("filter"), "Members subscribe differently"},
		{"stack?group=g&member=" + url.QueryEscape(hostile("member")), hostile("member"), "has no member"},
		{"connections", hostile("client")},
		{"topics?name=" + url.QueryEscape(topic), "Topics / " + topic, "First offset"},
		{"topics?name=" + url.QueryEscape(hostile("address")), "there is no topic"},
		{"messages?id=" + id, body, hostile("tag"), hostile("name"), hostile("value"), "Internal properties"},
		{"messages?id=" + s.send("T", 0, "\x00<b>\xff"), "00 3c 62 3e ff"},
		{"messages?key=k&topic=" + url.QueryEscape(hostile("address")), "invalid topic name"},
		{"brokers", topic, "this node"},
		{"pending", hostile("id")},
		{"__proto__", "Busiest topics"},
	} {
		b.Open(view[0], view[1:]...)
		if b.Look("hostile-" + view[0][:5]); b.Eval(`document.querySelector(".injected")`) != "<nil>" {
			t.Errorf("%s: a string became markup", view[0])
		}
	}
	b.Click("a|%41", "Topics / a|%41", "First offset")

	// The policy is the second line of defense.
	for _, problem := range b.TakeProblems() {
		t.Error(problem)
	}
	if got := b.Eval(`try { document.body.innerHTML = "<b>"; } catch (e) { e.name }`); got != "TypeError" {
		t.Errorf("assigning markup: %s", got)
	}
	b.Await("true")
	b.TakeProblems() // the violation has been reported by now
}
