//go:build full

package node

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

var screenshots = flag.String("screenshots", "", "write screenshots of the console to this directory")

// browser is a tab of headless Chromium, driven by the DevTools protocol over a pipe.
type browser struct {
	t        *testing.T
	base     string
	commands *os.File
	events   *bufio.Reader
	session  string
	lastID   int
	problems []string // exceptions, policy violations, failed and foreign requests
}

func startBrowser(t *testing.T, base string) *browser {
	args := strings.Fields("--headless --remote-debugging-pipe --disable-gpu --disable-quic --no-first-run --disable-sync " +
		"--disable-background-networking --disable-component-update --hide-scrollbars --user-data-dir=" + t.TempDir())
	if os.Geteuid() == 0 {
		args = append(args, "--no-sandbox") // Chromium does not start as root without it
	}
	cmd := exec.Command(program(t, "chromium", "chromium"), args...)
	in, commands, err := os.Pipe()
	events, out, err2 := os.Pipe()
	if err != nil || err2 != nil {
		t.Fatal(err, err2)
	}
	cmd.ExtraFiles, cmd.SysProcAttr = []*os.File{in, out}, &syscall.SysProcAttr{Setpgid: true}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	in.Close()
	out.Close()
	_ = events.SetReadDeadline(time.Now().Add(10 * time.Minute))
	b := &browser{t: t, base: base, commands: commands, events: bufio.NewReader(events)}
	t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
		_ = cmd.Wait()
		commands.Close()
		events.Close()
		for _, problem := range b.problems {
			t.Error(problem)
		}
	})
	var target struct{ TargetID, SessionID string }
	b.call("Target.createTarget", `{"url":"about:blank"}`, &target)
	b.call("Target.attachToTarget", fmt.Sprintf(`{"targetId":%q,"flatten":true}`, target.TargetID), &target)
	b.session = target.SessionID
	for _, domain := range []string{"Runtime", "Log", "Network", "Page"} {
		b.call(domain+".enable", `{}`, nil)
	}
	b.resize(1280, 840)
	return b
}

func (b *browser) call(method, params string, result any) {
	b.t.Helper()
	b.lastID++
	fmt.Fprintf(b.commands, `{"id":%d,"sessionId":%q,"method":%q,"params":%s}`+"\x00", b.lastID, b.session, method, params)
	for {
		text, err := b.events.ReadBytes(0)
		var m struct {
			ID            int
			Method        string
			Result, Error json.RawMessage
			Params        struct {
				Request struct{ URL string }
				Entry   struct{ Source string }
			}
		}
		if err == nil {
			err = json.Unmarshal(text[:len(text)-1], &m)
		}
		switch {
		case err != nil || m.Error != nil:
			b.t.Fatalf("%s: %v %s", method, err, m.Error)
		case m.ID == b.lastID:
			if result != nil {
				if err := json.Unmarshal(m.Result, result); err != nil {
					b.t.Fatal(err)
				}
			}
			return
		case m.Method == "Runtime.exceptionThrown", m.Method == "Page.javascriptDialogOpening",
			m.Method == "Log.entryAdded" && (m.Params.Entry.Source != "network" || !strings.Contains(string(text), "/api/")),
			m.Method == "Network.requestWillBeSent" && !strings.HasPrefix(m.Params.Request.URL, b.base):
			b.problems = append(b.problems, string(text))
		}
	}
}

func quote(s string) string {
	text, _ := json.Marshal(s)
	return string(text)
}

// eval returns the value of a JavaScript expression as text.
func (b *browser) eval(expression string) string {
	b.t.Helper()
	var out struct{ Result struct{ Value any } }
	b.call("Runtime.evaluate", `{"returnByValue":true,"expression":`+quote(expression)+`}`, &out)
	return fmt.Sprint(out.Result.Value)
}

func (b *browser) await(condition string) {
	b.t.Helper()
	for deadline := time.Now().Add(time.Minute); b.eval("Boolean("+condition+")") != "true"; time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			b.t.Fatalf("timed out waiting for %s; the page shows:\n%s", condition, b.eval("document.body.innerText"))
		}
	}
}

// awaitText waits until the page shows all texts.
func (b *browser) awaitText(texts ...string) {
	b.t.Helper()
	for _, text := range texts {
		b.await("document.body?.innerText.includes(" + quote(text) + ")")
	}
}

func (b *browser) open(fragment string, texts ...string) {
	b.t.Helper()
	b.call("Page.navigate", `{"url":`+quote(b.base+"/#"+fragment)+`}`, nil)
	b.awaitText(texts...)
}

// click clicks the link or button that has a text.
func (b *browser) click(text string, texts ...string) {
	b.t.Helper()
	b.await(`[...document.querySelectorAll("a, button")].filter(e => e.textContent === ` + quote(text) + `)` +
		`.slice(0, 1).map(e => e.click()).length`)
	b.awaitText(texts...)
}

func (b *browser) typeInto(selector, text string) {
	b.t.Helper()
	b.eval("document.querySelector(" + quote(selector) + ").select()")
	b.call("Input.insertText", `{"text":`+quote(text)+`}`, nil)
}

// choose selects how messages are found.
func (b *browser) choose(way string) {
	b.eval(`Object.assign(document.querySelector("select"), {value: ` + quote(way) + `}).onchange()`)
}

func (b *browser) resize(width, height int) {
	b.call("Emulation.setDeviceMetricsOverride",
		fmt.Sprintf(`{"width":%d,"height":%d,"deviceScaleFactor":1,"mobile":false}`, width, height), nil)
}

// look checks that the page fits its window and, with -screenshots, saves it in both color schemes.
func (b *browser) look(name string) {
	b.t.Helper()
	b.await("document.documentElement.scrollWidth <= innerWidth")
	for _, scheme := range []string{"dark", "light"} {
		b.call("Emulation.setEmulatedMedia", `{"features":[{"name":"prefers-color-scheme","value":"`+scheme+`"}]}`, nil)
		if *screenshots != "" {
			time.Sleep(700 * time.Millisecond) // for rates to appear
			var shot struct{ Data []byte }
			b.call("Page.captureScreenshot", `{}`, &shot)
			if err := os.WriteFile(filepath.Join(*screenshots, name+"-"+scheme+".png"), shot.Data, 0o644); err != nil {
				b.t.Fatal(err)
			}
		}
	}
}

func TestConsoleInBrowser(t *testing.T) {
	s := startServer(t, "mappedFileSizeCommitLog=268435456", "mappedFileSizeConsumeQueue=6000000", "maxIndexNum=2000000",
		"maxHashSlotNum=500000", "channelExpiredTimeout=3600000")
	b := startBrowser(t, s.url)
	b.open("", "ready", "No topics yet", "No consumer groups yet")
	b.look("empty")

	s.load()
	s.grpcRoundTrip("mailer@4711@0@x1", "mailer", "emails")
	b.awaitText("orders", "analytics", "2 online", "offline", "Flushed to the disk")
	b.await(`/Messages in\s+[1-9].*\s[^]*Messages out\s+[1-9][^]*append\s*[\d.]+ [µm]s/.test(document.body.innerText)`)
	if *screenshots != "" {
		time.Sleep(40 * time.Second) // fills the charts
	}
	b.call("Page.reload", `{}`, nil) // the charts must not need an open page
	b.awaitText("orders", "2 online")
	b.look("overview")
	b.resize(390, 800)
	b.look("narrow")
	b.resize(1280, 840)

	b.click("Groups", "Rebalances", "fraud-check")
	b.look("groups")
	b.click("analytics", "10.0.5.21@analytics", "Next message")
	b.look("group")
	b.click("Next message", `{"order":`, "Offset id")
	b.look("messages")
	s.grpcRoundTrip("mailer@4711@0@x1", "mailer", "emails") // its session may have expired
	b.click("Connections", "gRPC", "Remoting", "5.0.7")
	b.look("connections")
	b.click("Topics", "Bytes in/s", "shipments")
	b.look("topics")
	b.click("orders", "First offset", "billing")
	b.look("topic")

	b.click("Messages", "Choose a topic")
	b.choose("key")
	b.typeInto("[name=topic]", "payments")
	b.typeInto("[name=key]", "order-70003")
	b.click("Find", "1 message", `{"order":70003,`)

	b.open("messages?topic=orders&tail=true", "to keep up")
	b.look("tail")
	b.click("Send a message", "This console is read-only")
	b.click("Close")

	var many []string
	for i := range 30 {
		many = append(many, fmt.Sprintf("zone-%02d", i))
	}
	s.createTopics(many...)
	b.click("Topics", "1–25 of 35")
	b.click("Next", "26–35 of 35", "zone-29")
	b.typeInto("[type=search]", "zone-07")
	b.await(`document.querySelector("tbody").innerText.startsWith("zone-07") && document.querySelectorAll("tbody tr").length === 1`)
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
	b := startBrowser(t, slave.url)
	b.call("Network.setExtraHTTPHeaders", `{"headers":{"Authorization":`+quote(loggedIn("ada")[1])+`}}`, nil)
	b.open("brokers", "broker-b", "slave", "2 of 2 in sync", "· ada")
	b.look("brokers")
	b.click(other.addr, "DefaultCluster / broker-b")

	confirm := func(name, question, result string) {
		t.Helper()
		b.look(name + "-form")
		b.click("Continue", question)
		b.look(name + "-question")
		b.click("Confirm", "Done.", result)
		b.look(name + "-done")
		b.click("Close")
		b.await(`!document.querySelector("dialog")`)
	}
	b.click("Topics")
	b.click("Create a topic")
	b.typeInto("dialog [name=topic]", "orders")
	b.typeInto("dialog [name=queues]", "2")
	confirm("create", "This will create topic orders", "on broker-a, broker-b")
	slave.awaitAs("ada", "messages?topic=orders", "broker-b=")
	b.click("orders", "Settings", "read and write")
	b.click("Live tail", "Waiting for messages")
	b.click("Send a message")
	b.typeInto("dialog [name=body]", "from the browser")
	b.typeInto("dialog [name=properties]", "region=eu")
	confirm("send", "This will send a message of 16 bytes", "OFFSET")
	b.awaitText("from the browser")

	id := s.send("orders", 0, "cannot be billed", "UNIQ_KEY", "7F0000010A2B")
	for i := range 30 {
		[]*testServer{s, other}[i%2].send("orders", int32(i/2%2), fmt.Sprint("order ", i), "TAGS", "paid")
	}
	b.choose("newest")
	b.click("Find", "20 messages", "order 29")
	b.look("newest")
	b.click("Older", "12 messages")
	b.choose("from")
	b.typeInto("[name=from]", "2020-01-31 08:00")
	b.typeInto("[name=sql]", "region = 'eu'")
	b.click("Find", "1 message", "32 searched", "from the browser")

	s.sendBack("billing", id, 1)
	s.commit("billing", "%RETRY%billing", 0, 0)
	slave.awaitAs("ada", "messages?topic=%25RETRY%25billing", "cannot be billed")
	s.sendBack("billing", id, -1)
	b.open("groups?name=billing")
	b.click("Move the group")
	b.typeInto("dialog [name=topic]", "orders")
	b.typeInto("dialog [name=to]", "nowhere")
	b.click("Continue", "expected beginning")
	b.typeInto("dialog [name=to]", "end")
	confirm("seek", "This will make group billing skip 32 messages", "broker-b")
	b.click("Dead letters", "cannot be billed")
	b.eval(`document.querySelector("summary").click()`)
	b.click("Redrive this letter")
	confirm("redrive", "This will deliver 1 dead letter", "sent")
	slave.awaitAs("ada", "messages?topic=%25RETRY%25billing&id=7F0000010A2B", "REDRIVEN")
	b.open("messages?id="+id, "passed", "only to Super users", "after 1 attempt", "dead letter", "redriven")
	b.look("history")

	other.send("orders", 0, "x", "UNIQ_KEY", "7F0000010A2C", "TIMER_DELAY_SEC", "3600")
	s.beginTransaction("orders", "7F0000010A2D")
	b.click("Pending", "7F0000010A2C", "7F0000010A2D")
	b.look("pending")
}

func TestConsoleShowsHostileStringsAsText(t *testing.T) {
	hostile := func(where string) string { return `"'><img src=x onerror=alert(1) class=injected>` + where }
	// Clients cannot create a topic with such a name, but the broker names one after itself.
	topic := hostile("topic")
	s := startServer(t, "brokerName="+topic, "channelExpiredTimeout=3600000")
	b := startBrowser(t, s.url)
	const body = `</pre><script class=injected>alert(1)</script>`
	id := s.send("a|%41", 0, body, "TAGS", hostile("tag"), hostile("name"), hostile("value"), "KEYS", "k")
	s.join(hostile("client")+strings.Repeat("w", 200), "g", "a|%41", hostile("filter"))
	s.commit("g", "a|%41", 0, 0)
	s.commit("g", topic, 0, 0)
	s.beginTransaction("a|%41", hostile("id"))

	for _, view := range [][]string{
		{"overview", "DefaultCluster / " + topic, "a|%41"},
		{"groups?name=g", topic, hostile("client"), hostile("filter")},
		{"connections", hostile("client")},
		{"topics?name=" + url.QueryEscape(topic), "Topics / " + topic, "First offset"},
		{"topics?name=" + url.QueryEscape(hostile("address")), "there is no topic"},
		{"messages?id=" + id, body, hostile("tag"), hostile("name"), hostile("value")},
		{"messages?id=" + s.send("T", 0, "\x00<b>\xff"), "00 3c 62 3e ff"},
		{"messages?key=k&topic=" + url.QueryEscape(hostile("address")), "invalid topic name"},
		{"brokers", topic, "this node"},
		{"pending", hostile("id")},
		{"__proto__", "Busiest topics"},
	} {
		b.open(view[0], view[1:]...)
		if b.look("hostile-" + view[0][:5]); b.eval(`document.querySelector(".injected")`) != "<nil>" {
			t.Errorf("%s: a string became markup", view[0])
		}
	}
	b.click("a|%41", "Topics / a|%41", "First offset")

	// The policy is the second line of defense.
	problems := len(b.problems)
	if got := b.eval(`try { document.body.innerHTML = "<b>"; } catch (e) { e.name }`); got != "TypeError" {
		t.Errorf("assigning markup: %s", got)
	}
	b.await("true")
	b.problems = b.problems[:problems]
}
