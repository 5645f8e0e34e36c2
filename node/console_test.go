package node

import (
	"bytes"
	"compress/zlib"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/node/console"
	"peregrine/perf"
	"peregrine/wire"
	"peregrine/wire/client"
)

// api returns the given fields of each item of a resource, as "a b, a b". If there are no items,
// the fields are those of the response.
func (s *testServer) api(resource string, fields ...string) string {
	s.t.Helper()
	response, body := s.get("/api/" + resource)
	var doc map[string]any
	decoder := json.NewDecoder(strings.NewReader(body))
	decoder.UseNumber()
	if s.check(decoder.Decode(&doc)); response.StatusCode != http.StatusOK {
		return fmt.Sprint(response.StatusCode, " ", doc["error"])
	}
	items, _ := doc["items"].([]any)
	if _, top := doc[fields[0]]; top {
		items = []any{doc}
	}
	var lines []string
	for _, item := range items {
		var values []string
		for _, field := range fields {
			values = append(values, fmt.Sprint(item.(map[string]any)[field]))
		}
		lines = append(lines, strings.Join(values, " "))
	}
	return strings.Join(lines, ", ")
}

// awaitAPI waits until api returns want. fields are separated by spaces. If fields[0] is one of the
// response, they are all taken from there.
func (s *testServer) awaitAPI(resource, fields, want string) {
	s.t.Helper()
	for deadline := time.Now().Add(20 * time.Second); ; time.Sleep(5 * time.Millisecond) {
		if got := s.api(resource, strings.Fields(fields)...); got == want {
			return
		} else if time.Now().After(deadline) {
			s.t.Fatalf("%s: %s: %.300s, want %.300s", resource, fields, got, want)
		}
	}
}

func TestConsoleLists(t *testing.T) {
	s := startServer(t)
	s.createTopics("A", "B", "Other")
	for range 3 {
		s.send("B", 1, "x")
	}
	s.join("one", "busy", "B", "red || blue")
	s.commit("busy", "B", 1, 0)
	s.awaitAPI("subscriptions?group=busy", "topic lag", "B 3")
	s.do(s.conn, pullRequest("busy", "B", 1, 0, 2))
	s.commit("busy", "B", 1, 1)
	s.createGroup("away")
	s.commit("away", "B", 1, 3)
	s.grpcRoundTrip("two", "grpcers", "A")

	for _, c := range [][3]string{
		{"overview", "broker messagesIn messagesOut", "broker-a 4 3"},
		{"topics", "name queues retained messagesIn messagesOut", "A 4 1 1 1, B 4 3 3 2, Other 4 0 0 0"},
		{"topics?sort=retained&limit=2", "name", "B, A"},
		{"topics?offset=2&limit=2", "name", "Other"},
		{"topics?offset=9", "total offset items", "3 3 []"},
		{"topics?q=oTH", "name", "Other"},
		{"topics?q=TBW", "name", ""},
		{"topics?q=TBW&system=true", "name", "TBW102"},
		{"queues?topic=B&offset=1&limit=2", "id first end", "1 0 3, 2 0 0"},
		{"groups?sort=lag", "name mode members topics inFlight", "busy push 1 1 1, grpcers pull 1 1 1, away  0 1 0"},
		{"groups?limit=1", "lag total", "3 3"},
		{"groups?q=away", "lagAge", "0"},
		{"subscriptions?topic=B", "group filter lag messagesOut", "away  0 0, busy red || blue 2 2"},
		{"offsets?group=busy", "topic queue committed delivered end lag", "B 1 1 2 3 2"},
		{"connections", "clientId protocol language version consumers", "one remoting GO 5.5.0 [busy], two grpc JAVA 5.0.7 [grpcers]"},
		{"connections?group=grpcers", "clientId", "two"},
		{"topics?limit=501", "name", "400 limit must be a number from 0 to 500"},
		{"groups?offset=-1", "name", "400 offset must be a number from 0 to 2147483647"},
		{"groups?sort=x", "name", "400 sort must be one of [deadLetters lag urgency]"},
		{"queues?topic=Nope", "id", `404 there is no topic "Nope"`},
		{"offsets", "id", "400 group is required"},
	} {
		s.awaitAPI(c[0], c[1], c[2])
	}

	var overview struct {
		Log struct{ Appended, Dispatched, Flushed int64 }
	}
	_, body := s.get("/api/overview")
	if s.check(json.Unmarshal([]byte(body), &overview)); overview.Log.Dispatched == 0 || overview.Log.Dispatched > overview.Log.Appended {
		t.Errorf("%+v", overview)
	}
	s.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "B"}, "")
	s.awaitAPI("subscriptions", "group", "grpcers")
}

func (s *testServer) sendCompressed(topic string, queue int32, body []byte) string {
	h := sendHeaderOf(topic, queue)
	h.SysFlag = message.SysFlagCompressed | message.SysFlagCompressionZLIB
	var packed bytes.Buffer
	w := zlib.NewWriter(&packed)
	_, _ = w.Write(body)
	s.check(w.Close())
	id, _ := s.do(s.conn, client.Send(h, packed.Bytes())).GetExt("msgId")
	return string(id)
}

func TestConsoleFindsMessages(t *testing.T) {
	s := startServer(t)
	var ids []string
	for i := range 25 {
		ids = append(ids, s.send("T", 0, fmt.Sprint("m", i), "KEYS", fmt.Sprint("all k", i), "UNIQ_KEY", fmt.Sprintf("%032X", i)))
	}
	long := s.send("T", 1, "x"+strings.Repeat("é", 40_000))
	binary := s.send("T", 1, "\x00\xff")
	packed := s.sendCompressed("T", 1, []byte("unpacked"))
	var bomb string
	for range 3 {
		bomb = s.sendCompressed("T", 2, make([]byte, 9<<20))
	}
	inside := fmt.Sprintf("%s%016X", ids[1][:16], s.position(ids[1])+4)
	const noID = "404 no message has this offset id; for an id that a client generated, also give the topic"
	for _, c := range [][3]string{
		{"id=" + ids[3], "text offset topic offsetId", "m3 3 T " + ids[3]},
		{"topic=T&key=k7", "text", "m7"},
		{"topic=T&id=" + fmt.Sprintf("%032X", 0), "text", "m0"},
		{"id=" + fmt.Sprintf("%032X", 0), "text", noID}, // its last half is the position of a message
		{"id=" + inside, "text", noID},
		{"id=" + ids[0][:16] + "FFFFFFFFFFFFFFFF", "text", noID},
		{"topic=T&key=all", "hasOlder", "true"},
		{"topic=T&key=missing", "items", "[]"},
		{"topic=T&queue=0", "older hasOlder hasNewer", "broker-a=0-5. true false"},
		{"topic=T&queue=0&from=0", "newer hasOlder hasNewer", "broker-a=0-20. false true"},
		{"topic=T&queue=0&from=23", "text", "m23, m24"},
		{"topic=T&queue=0&from=9223372036854775807", "items", "[]"},
		{"topic=T&queue=3", "items", "[]"},
		{"topic=T&queue=4", "text", `422 topic T has no such queue to read; see "peregrine topic describe T"`},
		{"topic=T&before=x", "text", "400 the parameters before and after must come from an earlier result of the same search"},
		{"id=" + long, "truncated bodyBytes text", "true 80001 x" + strings.Repeat("é", 32767)},
		{"id=" + binary, "binary", "AP8="},
		{"id=" + packed, "text", "unpacked"},
		{"id=" + bomb, "compressed", "true"},
		{"topic=T&queue=2", "older", "broker-a=2-1."}, // two bombs use up the work of a request
		{"key=k1", "text", "400 topic is required"},
		{"", "text", "400 topic is required"},
	} {
		s.awaitAPI("messages?"+c[0], c[1], c[2])
	}
	if got := s.scrape(); got["peregrine_index_query_seconds_count"] < 4 || got["peregrine_index_items_walked_total"] < 22 {
		t.Errorf("%v queries walked %v items", got["peregrine_index_query_seconds_count"], got["peregrine_index_items_walked_total"])
	}
}

func TestConsoleServesMessagesOnlyToThisMachine(t *testing.T) {
	for setting, want := range map[string][2]bool{"local": {true, false}, "all": {true, true}, "off": {false, false}} {
		s := &Node{cfg: &config.Config{}}
		s.cfg.ConsoleMessages = setting
		for i, peer := range []string{"127.0.0.1:1", "192.0.2.1:1"} {
			r := httptest.NewRequest(http.MethodGet, "http://localhost/api/messages", nil)
			if r.RemoteAddr = peer; (s.mayReadMessages(r) == nil) != want[i] {
				t.Errorf("%s, from %s: %v", setting, peer, s.mayReadMessages(r))
			}
		}
	}

	s := startServer(t, "peregrine.httpHosts=rebound.example")
	if response, _ := s.get("/api/topics", "Host", "unlisted.example"); response.StatusCode != http.StatusForbidden {
		t.Errorf("an unlisted name: %s", response.Status)
	}
	path := "/api/messages?id=" + s.send("T", 0, "<script>secret</script>", "KEYS", "secret")
	if response, body := s.get(path); response.StatusCode != http.StatusOK || !strings.Contains(body, `\u003cscript\u003esecret`) ||
		response.Header.Get("X-Content-Type-Options") != "nosniff" {
		t.Errorf("%s %v %s", response.Status, response.Header, body)
	}
	for _, header := range [][]string{{"Host", "rebound.example:10920"}, {"X-Forwarded-For", "192.0.2.1"}} {
		response, body := s.get(path, header...)
		if response.StatusCode != http.StatusForbidden || !strings.Contains(body, "consoleMessages") {
			t.Errorf("%v: %s %s", header, response.Status, body)
		}
		if response, _ := s.get("/debug/pprof/symbol", header...); response.StatusCode != http.StatusForbidden {
			t.Errorf("%v: profiles have status %s", header, response.Status)
		}
		for _, route := range (&Node{cfg: &config.Config{}}).endpoints().routes() {
			_, body := s.get(strings.NewReplacer("{$}", "", "{file}", "x").Replace(route.Path)+"?topic=T&queue=0&key=secret", header...)
			if strings.Contains(body, "secret") {
				t.Errorf("%s shows the message: %s", route.Path, body)
			}
		}
	}
}

func TestConsolePageIsSelfContained(t *testing.T) {
	s := startServer(t)
	files, err := os.ReadDir("console/assets")
	s.check(err)
	paths := []string{"/", "/console/uplot.js", "/console/uplot.css"}
	for _, file := range files {
		paths = append(paths, "/console/"+file.Name())
	}
	for _, path := range paths {
		response, body := s.get(path)
		policy := response.Header.Get("Content-Security-Policy")
		if response.StatusCode != http.StatusOK || !strings.HasPrefix(policy, "default-src 'none'") || strings.Contains(policy, "unsafe") {
			t.Errorf("%s: %s, policy %q", path, response.Status, policy)
		}
		for _, forbidden := range []string{"innerHTML", "outerHTML", "insertAdjacentHTML", "eval(", `"http`, "url(http"} {
			if strings.Contains(body, forbidden) && !strings.HasSuffix(path, ".svg") {
				t.Errorf("%s contains %s", path, forbidden)
			}
		}
	}
	for _, path := range []string{"/console/missing", "/console/" + url.PathEscape("../console.go")} {
		if response, _ := s.get(path); response.StatusCode/100 != 4 {
			t.Errorf("%s: %s", path, response.Status)
		}
	}
}

func TestConsoleExplainsThatTheBrokerIsStarting(t *testing.T) {
	s := &Node{cfg: &config.Config{}}
	s.state.Store(&perf.Readiness{Reason: "recovering the CommitLog"})
	w := httptest.NewRecorder()
	s.endpoints().console.Listing(console.Topics)(w, httptest.NewRequest(http.MethodGet, "/api/topics", nil))
	if w.Code != http.StatusServiceUnavailable || !strings.Contains(w.Body.String(), "the broker is recovering the CommitLog") {
		t.Errorf("%d %s", w.Code, w.Body)
	}
}

func TestConsoleFindsPendingMessages(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.send("T", 0, "m", "UNIQ_KEY", "TIMER", "KEYS", "a both", "TIMER_DELAY_SEC", "3600")
	s.send("T", 0, "m", "UNIQ_KEY", "LATE", "KEYS", "b both", "DELAY", "18")
	s.send("T", 0, "m", "UNIQ_KEY", "SOON", "DELAY", "14")
	s.send("Other", 0, "m", "UNIQ_KEY", "OTHER", "KEYS", "both", "DELAY", "17")
	s.beginTransaction("T", "HALF")
	s.awaitAPI("timers?topic=T&delayed=true", "id level", "SOON 14, TIMER <nil>, LATE 18")
	s.awaitAPI("timers?topic=T", "id", "TIMER")
	s.awaitAPI("timers?delayed=true&key=b", "id", "LATE")
	s.awaitAPI("transactions?key=HALF", "id", "HALF")
	s.awaitAPI("transactions?key=b", "total", "0")
	for query, want := range map[string]string{"id=TIMER": "TIMER", "id=LATE": "LATE", "id=HALF": "HALF", "key=a": "TIMER",
		"key=both": "TIMER LATE", "key=bo": ""} {
		testutil.Eventually(t, query, func() bool {
			var ids []string
			for _, m := range s.search("topic=T&" + query).Waiting.Items {
				ids = append(ids, m.ID)
			}
			return strings.Join(ids, " ") == want
		})
	}
	testutil.Contains(t, "an unknown id", s.api("messages?topic=T&id=NONE", "items"), "404 topic T has no message")
}

func TestConsolePagesThroughTheWaitingMessagesOfAKey(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	const timers, total = wire.PendingMax + 100, wire.PendingMax + 102
	s.send("T", 0, "stored", "KEYS", "k")
	for i := range timers {
		s.send("T", 0, "m", "UNIQ_KEY", fmt.Sprint("TIMER", i), "KEYS", "k", "TIMER_DELAY_SEC", "7200")
	}
	s.send("T", 0, "m", "UNIQ_KEY", "LATE", "KEYS", "k", "DELAY", "18")
	s.send("T", 0, "m", "UNIQ_KEY", "SOON", "KEYS", "k", "DELAY", "17")
	testutil.Eventually(t, "the stored message and all waiting messages", func() bool {
		page := s.search("topic=T&key=k")
		return len(page.Items) == 1 && page.Waiting.Total == total
	})
	ids := map[string]bool{}
	for offset := 0; offset < total; offset += 500 {
		for _, m := range s.search(fmt.Sprint("topic=T&key=k&limit=500&offset=", offset)).Waiting.Items {
			ids[m.ID] = true
		}
	}
	testutil.Equal(t, "the different messages on all pages", len(ids), total)

	// All were sent in the last hour, and none is due in the next half hour.
	soon := time.Now().Add(30 * time.Minute).UTC().Format(time.RFC3339)
	for bounds, want := range map[string]int{"since=1h&until=" + soon: total, "until=1h": 0, "since=" + soon: 0} {
		testutil.Equal(t, bounds, s.search("topic=T&key=k&"+bounds).Waiting.Total, want)
	}
}

func TestATailOutlastsItsTopic(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	var page searchPage
	// The new topic has fewer messages than the old topic, then as many, and then more.
	for _, texts := range []string{"c, b, a", "e, d", "g, f", "j, i, h"} {
		s.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "T"}, "")
		time.Sleep(2 * time.Millisecond) // store times are in whole milliseconds
		for _, text := range slices.Backward(strings.Split(texts, ", ")) {
			s.send("T", 0, text)
		}
		tail := func() string {
			return url.Values{"topic": {"T"}, "tail": {"true"}, "after": {page.Newer}, "stored": {page.Stored}}.Encode()
		}
		s.awaitAPI("messages?"+tail(), "text", texts)
		page = s.search(tail())
		testutil.Equal(t, "repeated messages", len(s.search(tail()).Items), 0)
	}
}

func TestConsoleListsAClientOnce(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	for _, group := range []string{"shop", "mail"} {
		s.do(s.dial(), client.Request{Code: wire.RequestHeartBeat,
			Body: fmt.Appendf(nil, `{"clientID":"app@1","producerDataSet":[{"groupName":%q}]}`, group)})
	}
	s.awaitAPI("connections", "clientId producers", "app@1 [mail shop]")
	s.awaitAPI("connections?q=SHOP", "clientId", "app@1")
}
