//go:build full

package node

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/internal/testutil/browser"
	"peregrine/wire"
)

// `make browser`, and so CI, runs the tests of this file. Keep them quick.

// leastContrast is the lowest ratio of luminances, as WCAG defines it, of a badge in any tone.
const leastContrast = `(() => {
	const canvas = new OffscreenCanvas(1, 1).getContext("2d", {willReadFrequently: true});
	const luminance = (...layers) => {
		for (const color of layers) { canvas.fillStyle = color; canvas.fillRect(0, 0, 1, 1); }
		const [r, g, b] = [...canvas.getImageData(0, 0, 1, 1).data].map(v => ((v / 255 + 0.055) / 1.055) ** 2.4);
		return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
	};
	const badge = document.querySelector("#state"), page = getComputedStyle(document.body).backgroundColor;
	return Math.min(...["", "good", "bad", "warn", "blue", "violet"].map(tone => {
		badge.className = "badge " + tone;
		const {color, backgroundColor} = getComputedStyle(badge), ratio = luminance(color) / luminance(page, backgroundColor);
		return Math.max(ratio, 1 / ratio);
	}));
})()`

const focused = "document.activeElement.textContent"

func TestEveryPageInBrowser(t *testing.T) {
	t.Parallel()
	s := startServer(t, "channelExpiredTimeout=3600000")
	id := s.send("orders", 0, "first order")
	s.send("orders", 0, "later", "UNIQ_KEY", "7F0000010A2B", "TIMER_DELAY_SEC", "3600")
	s.send("orders", 0, "later", "UNIQ_KEY", "7F0000010A2C", "DELAY", "18")
	s.beginTransaction("orders", "7F0000010A2D")
	s.join("app@1", "billing", "orders", "*")
	s.join("10.0.5.21@4711#1736498712345678901", "billing-of-the-european-shops", "orders", "*") // crowds the tables
	s.commit("billing", "orders", 0, 0)
	b := browser.Start(t, s.url)
	var opened []string
	for _, page := range [][]string{
		{"overview", "ready", "Commit log offsets", "orders", "billing"},
		{"brokers", "this node", "Name servers"},
		{"topics", "Bytes in/s", "orders"},
		{"topics?name=orders", "read and write", "billing", "ago"},
		{"groups", "Rebalances", "1 online"},
		{"groups?name=billing", "Diagnosis", "app@1", "Next message"},
		{"stack?group=billing&member=absent", "has no member"},
		{"connections", "Producer for", "app@1"},
		{"messages", "Choose a topic"},
		{"messages?id=" + id, "first order", "Internal properties", "History", "billing"},
		{"messages?topic=orders&tail=true", "Pause", "first order"},
		{"messages?topic=orders&id=7F0000010A2B", "7F0000010A2B on broker-a is waiting until 20"},
		{"pending", "Delay level", "7F0000010A2B", "7F0000010A2C", "7F0000010A2D"},
		{"users", "No users", "No quotas"},
	} {
		b.Open(page[0], page[1:]...)
		view, _, _ := strings.Cut(page[0], "?")
		b.Look(fmt.Sprintf("page-%02d-%s", len(opened), view))
		opened = append(opened, "#"+view)
	}
	for link := range strings.FieldsSeq(b.Eval(`[...document.querySelectorAll("nav a")].map(a => a.hash).join(" ")`)) {
		testutil.Contains(t, "the pages that were opened", strings.Join(opened, " "), link)
	}
	b.Await(leastContrast + " >= 4.5")
}

// relay passes requests on to a console, unless it plays a broker that is dead or frozen.
type relay struct {
	url    string
	isDead atomic.Bool
	freeze sync.RWMutex // requests wait while it is locked
}

func startRelay(t *testing.T, s *testServer) *relay {
	target, err := url.Parse(s.url)
	s.check(err)
	g, proxy := &relay{}, &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(target) }}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		g.freeze.RLock()
		defer g.freeze.RUnlock()
		if g.isDead.Load() {
			panic(http.ErrAbortHandler)
		}
		proxy.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	g.url = server.URL
	return g
}

func TestOldFiguresLookOldInBrowser(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createTopics("orders")
	g := startRelay(t, s)
	b := browser.Start(t, g.url)
	const isGrey = `getComputedStyle(document.querySelector("main")).filter === "grayscale(1)"`
	awaitWarning := func() {
		t.Helper()
		b.AwaitTextIn("#problem", "Not updating: the broker does not respond. This page shows the state of 20")
		b.AwaitTextIn("#state", "unavailable")
		b.Await(isGrey)
	}
	b.Open("topics?name=orders", "ready", "First offset", "read and write")
	g.isDead.Store(true)
	awaitWarning()
	b.Look("dead")
	b.Await(`scrollTo(0, 9999), scrollY > 100 && document.querySelector("#problem").getBoundingClientRect().top === 0`)
	g.isDead.Store(false)
	b.Await("!(" + isGrey + `) && document.querySelector("#problem").hidden`)

	// The warning must not wait for a request to fail, so let none time out.
	b.Eval("AbortSignal.timeout = () => undefined")
	func() {
		g.freeze.Lock()
		defer g.freeze.Unlock()
		awaitWarning()
	}()
	b.Await("!(" + isGrey + ")")

	s.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "orders"}, "")
	b.Await(`/^Topics \/ orders\s+there is no topic "orders"$/.test(document.querySelector("main").innerText)`)
	b.Look("deleted")
	s.createTopics("orders")
	b.AwaitText("First offset", "read and write")

	// The first chart of the overview gets samples from before and after an outage of 40 s.
	b.Eval(`import("./console/views.js").then(({overview}) => {
		const samples = [0, 2, 4, 44, 46, 48].map(second => ({time: 1.8e12 + 1000 * second, in: 5}));
		const [chart] = overview({}, {samples}).find(Array.isArray);
		document.querySelector("main").replaceChildren(chart.node);
		chart.update();
	})`)
	const hasLineAt = `(share => {
		const canvas = document.querySelector("canvas"), copy = new OffscreenCanvas(canvas.width, canvas.height).getContext("2d");
		const plot = document.querySelector(".u-over");
		copy.drawImage(canvas, 0, 0);
		const {data} = copy.getImageData(plot.offsetLeft + share * plot.offsetWidth, 0, 1, canvas.height);
		return data.some((red, i) => i % 4 === 0 && red < 80 && data[i + 2] > 200 && data[i + 3] > 120);
	})`
	b.Await(hasLineAt + "(0.05) && " + hasLineAt + "(0.95) && !" + hasLineAt + "(0.5)")
}

func TestTheViewIsKeptInBrowser(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.dev=true")
	for i := range 45 {
		s.createTopics(fmt.Sprintf("zone-%02d", i))
		s.send("orders", 0, fmt.Sprintf("order %02d", i))
	}
	b := browser.Start(t, s.url)
	b.Open("topics", "1–25 of 46")
	b.Type("[type=search]", "zone")
	b.Click("Retained", "1–25 of 45")
	testutil.Equal(t, "the focus after sorting", b.Eval(focused), "Retained")
	b.Click("Next", "26–45 of 45")
	testutil.Equal(t, "the focus on the last page", b.Eval(focused), "Next")
	b.Click("zone-44", "First offset")
	b.Eval("history.back()")
	b.AwaitText("26–45 of 45")
	b.Reload("26–45 of 45")
	b.AwaitTextIn("th[aria-sort]", "Retained")
	testutil.Equal(t, "the filter", b.Eval(`document.querySelector("[type=search]").value`), "zone")

	turn := func(button, first string) {
		t.Helper()
		b.Click(button)
		b.Await(`document.querySelector(".item").innerText.includes("` + first + `") && ` + focused + ` === "` + button + `"`)
	}
	b.Open("messages?topic=orders", "order 44")
	turn("Older", "order 24")
	turn("Newer", "order 44")
	b.SetTimeZone("Asia/Shanghai")
	b.Choose("select", "from")
	b.Type("[name=from]", "2020-01-31 08:00")
	b.Click("Find", "oldest first")
	testutil.Contains(t, "the address", b.Eval("location.hash"), "2020-01-31T00")
	testutil.Equal(t, "the typed time", b.Eval(`document.querySelector("[name=from]").value`), "2020-01-31 08:00")
	turn("Newer", "order 20")
	turn("Older", "order 00")
	turn("Newer", "order 20")
	testutil.Equal(t, "the time on a later page", b.Eval(`document.querySelector("[name=from]").value`), "2020-01-31 08:00")
	b.Look("later-page")
	b.Click("Find", "order 00", "oldest first")

	b.Click("Send a message")
	b.Type("dialog [name=topic]", "ordres")
	b.Type("dialog [name=body]", "a long text")
	b.Click("Continue", "to topic ordres, and so create that topic, which does not exist yet")
	b.Click("Back", "Continue")
	b.Type("dialog [name=topic]", "orders")
	b.Click("Continue", "This will send a message of 11 bytes to topic orders.")
	b.Click("Confirm", "Done.")
	b.Look("sent")
	testutil.Equal(t, "the focus after the change", b.Eval(focused), "Close")
	b.Click("Show the message", "Internal properties", "a long text")
	b.Click("Send a message")
	b.Click("Cancel")
	b.Await(focused + ` === "Send a message"`)

	body := strings.Repeat("é0123456789", 100_000)
	b.Open("messages?id="+s.sendCompressed("orders", 1, []byte(body)), "Only the start of the body is shown")
	if got := string(b.Download("Download the body")); got != body {
		t.Errorf("the download has %d bytes, and differs from the %d that were sent", len(got), len(body))
	}
}

func TestTimesAreInTheZoneOfTheBrowserInBrowser(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.send("orders", 0, "first order", "KEYS", "k")
	s.awaitIndexed(s)
	b := browser.Start(t, s.url)
	b.SetTimeZone("Asia/Shanghai")
	b.Open("messages?topic=orders", "first order")
	b.Choose("select", "from")
	for typed, want := range map[string]string{
		"2020-01-10 1:32":        "2020-01-09T17:32:00.000Z",
		"2020-01-10T1:32:05,5":   "2020-01-09T17:32:05.500Z",
		"2020-01-10":             "2020-01-09T16:00:00.000Z",
		"2020-01-10T01:32:00Z":   "2020-01-10T01:32:00.000Z",
		"2020-01-10 01:32+01:00": "2020-01-10T00:32:00.000Z",
	} {
		b.Type("[name=from]", typed)
		b.Click("Find")
		b.AwaitText("oldest first")
		testutil.Equal(t, typed, b.Eval(`new URLSearchParams(location.hash).get("from")`), want)
	}

	// Both ends of the range are the day on which the message was stored.
	day := b.Eval(`document.querySelector(".item").innerText.match(/\d{4}-\d\d-\d\d/)[0]`)
	b.Choose("select", "key")
	b.Type("[name=key]", "k")
	b.Type("[name=since]", day)
	b.Type("[name=until]", day)
	b.Click("Find", "Internal properties", "first order")
	testutil.Equal(t, "the field To", b.Eval(`document.querySelector("[name=until]").value`), day)
	b.Look("one-day")
}

func TestAttributesAreTrimmedInBrowser(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.dev=true")
	s.createTopics("orders")
	s.change("update-topic", `{"topic":"orders","attributes":"reserve.time=48","confirmed":true}`, 200, "updated")
	b := browser.Start(t, s.url)
	b.Open("topics?name=orders", "reserve.time=48")
	b.Click("Edit the topic", "Queues on each broker")
	// The page must not take the name with its space for another attribute, and remove this one.
	b.Type("dialog [name=attributes]", "reserve.time = 24")
	b.Click("Continue", "This will change topic orders: reserve.time = 24, and so")
	b.Look("trimmed")
	b.Click("Confirm", "Done.", "reserve.time=24")
}

func TestABrokerThatIsDownInBrowser(t *testing.T) {
	t.Parallel()
	a := startServer(t)
	b := browser.Start(t, a.url)
	t.Run("while broker-b runs", func(t *testing.T) {
		other := startServer(t, "peregrine.namesrvListen=off", "namesrvAddr="+a.nameServer, "brokerName=broker-b", "peregrine.graceMs=0")
		for _, s := range []*testServer{a, other} {
			s.send("orders", 0, "m")
			s.createGroup("billing")
			s.commit("billing", "orders", 0, 0)
		}
		b.Open("overview")
		b.Await(`/Consumer lag\s+2\s+1 group, all brokers/.test(document.body.innerText)`)
		b.Open("brokers")
		b.Click(other.addr, "DefaultCluster / broker-b")
	})
	b.AwaitTextIn("#problem", "Not updating: node 127.0.0.1:", "of broker-b is down. This page shows the state of 20")
	b.Look("node-down")
	b.Reload("of broker-b is down.")
	b.Open("overview")
	b.Await(`/Consumer lag\s+1\s+1 group, without broker-b/.test(document.body.innerText)`)
	b.Look("lag-without-broker")
	b.Open("groups?name=billing", "the charts lack broker-b for the whole hour")
	b.Look("chart-without-broker")
}

func TestWaitingMessagesInBrowser(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.send("orders", 0, "first order", "KEYS", "k")
	for i := range 600 {
		s.send("orders", 0, "m", "UNIQ_KEY", fmt.Sprintf("EARLY%03d", i), "KEYS", "k", "TIMER_DELAY_SEC", "3600")
	}
	s.send("orders", 0, "m", "UNIQ_KEY", "MINE", "KEYS", "order-7", "TIMER_DELAY_SEC", "7200")
	testutil.Eventually(t, "the last timer", func() bool { return s.search("topic=orders&key=order-7").Waiting.Total == 1 })
	s.awaitIndexed(s)
	b := browser.Start(t, s.url)
	b.Open("messages?topic=orders&key=k", "first order", "600 messages waiting", "EARLY019")
	b.Click("Later", "21–40", "EARLY039")
	b.Look("waiting")
	b.Click("Earlier", "1–20", "EARLY000")

	b.Open("pending", "1–10 of 500", "there may be more")
	for _, wanted := range []string{"order-7", "MINE"} {
		b.Type("[name=key]", "absent")
		b.Click("Find", "No timer message or delayed message has this key or id.")
		b.Type("[name=key]", wanted)
		b.Click("Find")
		b.AwaitTextIn("tbody", "MINE")
		testutil.Equal(t, "the rows for "+wanted, b.Eval(`document.querySelectorAll("tbody tr").length`), "1")
	}
	b.Look("pending-search")
}

func TestAChangeIsRejectedBeforeItsQuestionInBrowser(t *testing.T) {
	t.Parallel()
	a, _ := startTeams(t)
	b := browser.Start(t, a.url)
	b.LogIn("red", "hunter2")
	b.Open("groups?name=red-group", "red-client")
	b.Click("Reset offsets")
	b.Type("dialog [name=to]", "end")
	b.Click("Continue", "it lacks Update on Group:red-group")
	b.Look("no-permission")

	b.LogIn("root", "hunter2")
	b.Open("topics", "Pending", "blue-topic") // the page is rebuilt for the new user, which would close a dialog
	b.Click("Create a topic")
	b.Type("dialog [name=topic]", "red-topic")
	b.Click("Continue", "topic red-topic already exists")
	b.Look("topic-exists")
}

func TestALinkKeepsTheFocusInBrowser(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	for range 3 {
		s.send("orders", 0, "m")
	}
	for _, group := range []string{"billing", "shipping"} {
		s.createGroup(group)
	}
	s.commit("billing", "orders", 0, 0)
	s.commit("shipping", "orders", 0, 1)
	b := browser.Start(t, s.url)
	focus := func(text string) {
		t.Helper()
		b.Eval(`[...document.querySelectorAll("td a")].find(a => a.textContent === ` + browser.Quote(text) + `).focus()`)
	}

	// The row of the link moves, because the list is ordered by lag.
	b.Open("groups", "shipping")
	focus("billing")
	s.commit("billing", "orders", 0, 2)
	b.Await(`document.querySelector("td a").textContent === "shipping"`)
	testutil.Equal(t, "the focus after the rows have moved", b.Eval(focused), "billing")

	// The target of the link changes with the offset.
	b.Open("groups?name=shipping", "Next message")
	focus("Next message")
	s.commit("shipping", "orders", 0, 2)
	b.Await(`document.querySelector("td a[href$='from=2']")`)
	testutil.Equal(t, "the focus after the offset has moved", b.Eval(focused), "Next message")
}
