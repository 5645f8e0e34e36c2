package node

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/cli/commands"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/perf"
	"peregrine/wire"
	"peregrine/wire/client"
)

// change posts to an action with alternating header names and values, and expects a status and a
// part of the response.
func (s *testServer) change(action, body string, status int, want string, header ...string) {
	s.t.Helper()
	r, err := http.NewRequest(http.MethodPost, s.url+"/api/changes/"+action, strings.NewReader(body))
	s.check(err)
	r.Header.Set("Content-Type", "application/json")
	for pair := range slices.Chunk(header, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	r.Host = r.Header.Get("Host")
	r.Close = true
	response, err := http.DefaultClient.Do(r)
	s.check(err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if s.check(err); response.StatusCode != status || !strings.Contains(string(text), want) {
		s.t.Fatalf("%s %.200s %v: %s %s, want %d %s", action, body, header, response.Status, text, status, want)
	}
}

// command runs an admin command, and returns its output.
func (s *testServer) command(line string) (string, error) {
	var out strings.Builder
	root := &cobra.Command{}
	root.AddCommand(commands.Commands()...)
	root.SetOut(&out)
	root.SetErr(&out)
	root.SetArgs(append(strings.Fields(line), "-n", s.nameServer))
	err := root.Execute()
	return out.String(), err
}

func (s *testServer) awaitCommand(line string, want ...string) {
	s.t.Helper()
	testutil.Eventually(s.t, fmt.Sprint(line, want), func() bool {
		out, err := s.command(line)
		return err == nil && !slices.ContainsFunc(want, func(text string) bool { return !strings.Contains(out, text) })
	})
}

// sendBack returns a message as a push consumer does. Level -1 makes it a dead letter.
func (s *testServer) sendBack(group, offsetID string, level int32) {
	s.call(wire.RequestConsumerSendMsgBack,
		&wire.ConsumerSendMsgBackRequestHeader{Group: group, Offset: int64(s.position(offsetID)), DelayLevel: level}, "")
}

func (s *testServer) beginTransaction(topic, id string) (rollBack func()) {
	r := sendRequest(topic, 0, "half", "TRAN_MSG", "true", "PGROUP", "producers", "UNIQ_KEY", id)
	r.Header.(*wire.SendMessageHeader).SysFlag = message.SysFlagTransactionPrepared
	var sent wire.SendMessageResponseHeader
	s.check(wire.DecodeHeader(s.do(s.conn, r), &sent))
	return func() {
		s.call(wire.RequestEndTransaction, &wire.EndTransactionRequestHeader{ProducerGroup: "producers", MsgID: id,
			TranStateTableOffset: sent.QueueOffset, CommitLogOffset: int64(s.position(sent.MsgID)),
			CommitOrRollback: message.SysFlagTransactionRollback}, "")
	}
}

// startBeside starts another node that registers with the name server of s.
func (s *testServer) startBeside(settings ...string) *testServer {
	return startServer(s.t, append([]string{"peregrine.namesrvListen=off", "namesrvAddr=" + s.nameServer}, settings...)...)
}

type searchPage struct {
	Items   []struct{ Text string }
	Waiting struct {
		Total int
		Items []admin.PendingMessage
	}
	admin.SearchResult
}

func (s *testServer) search(query string) (page searchPage) {
	s.t.Helper()
	response, body := s.get("/api/messages?" + query)
	if response.StatusCode != http.StatusOK {
		s.t.Fatalf("%s: %s %s", query, response.Status, body)
	}
	s.check(json.Unmarshal([]byte(body), &page))
	return page
}

// pageThrough returns the numbers in the bodies of all pages, sorted.
func (s *testServer) pageThrough(query string, forwards bool) (numbers []int) {
	bound := map[bool]string{true: "&from=1h"}[forwards]
	for more := true; more; {
		page := s.search(query + bound)
		for _, m := range page.Items {
			n, _ := strconv.Atoi(m.Text)
			numbers = append(numbers, n)
		}
		more, bound = page.HasOlder, "&before="+url.QueryEscape(page.Older)
		if forwards {
			more, bound = page.HasNewer, "&after="+url.QueryEscape(page.Newer)
		}
	}
	slices.Sort(numbers)
	return numbers
}

func TestConsoleShowsAllBrokers(t *testing.T) {
	t.Parallel()
	a := startServer(t, "enablePropertyFilter=true")
	b := a.startBeside("brokerName=broker-b", "enablePropertyFilter=true")
	both := []*testServer{a, b}
	var all, odd []int
	for i := range 50 {
		both[i%3%2].send("T", int32(i%5%2), fmt.Sprint(i), "TAGS", fmt.Sprint("t", i%2), "n", fmt.Sprint(i))
		if all = append(all, i); i%2 == 1 {
			odd = append(odd, i)
		}
	}
	for _, s := range both {
		s.createGroup("g")
		s.commit("g", "T", 0, 1)
		s.commit("g", "T", 1, 0)
	}
	for _, s := range both {
		s.awaitAPI("brokers", "broker self error", fmt.Sprintf("broker-a %v <nil>, broker-b %v <nil>", s == a, s == b))
		s.awaitAPI("topics", "name brokers queues retained", "T 2 8 50")
		s.awaitAPI("groups", "name topics lag", "g 1 48")
		s.awaitAPI("subscriptions", "group lag", "g 48")
		s.awaitAPI("settings?topic=T", "broker readQueues", "broker-a 4, broker-b 4")
		s.awaitAPI("overview?node="+b.addr, "broker messagesIn", "broker-b 17")
	}
	a.awaitAPI("overview?node=127.0.0.1:1", "broker", `404 no node is registered at "127.0.0.1:1"`)
	a.awaitAPI("messages?topic=T&tag=none", "examined", "50")
	for filter, want := range map[string][]int{"": all, "&tag=t1": odd, "&sql=n<25": all[:25]} {
		for _, forwards := range []bool{true, false} {
			if got := b.pageThrough("topic=T"+filter, forwards); !slices.Equal(got, want) {
				t.Errorf("%q, forwards %v: %v", filter, forwards, got)
			}
		}
	}

	tail := "messages?topic=T&tail=true&after=" + url.QueryEscape(a.search("topic=T&tail=true").Newer)
	a.awaitAPI(tail, "items", "[]")
	b.send("T", 3, "first")
	b.send("T", 2, "second")
	a.awaitAPI(tail, "text", "second, first")
	for range 25 {
		a.send("T", 0, "x")
	}
	a.awaitAPI(tail, "skipped", "7")

	// A registered broker that does not respond must not hide the others, or go unmentioned.
	conn, err := client.Dial(a.nameServer, wire.EncodingJSON, time.Minute)
	a.check(err)
	defer conn.Close()
	a.do(conn, client.Request{Code: wire.RequestRegisterBroker, Header: wire.RegisterBrokerRequestHeader{BrokerName: "broker-c",
		BrokerAddr: "127.0.0.1:1", ClusterName: "DefaultCluster"}})
	a.awaitAPI("topics", "total notes", "1 [broker-c is missing: cannot connect to broker broker-c at 127.0.0.1:1: connection refused]")
	a.awaitAPI("groups", "missing lag", "[broker-c] 75")
}

func TestConsoleMergesTheDiagnosesOfAllBrokers(t *testing.T) {
	t.Parallel()
	a := startServer(t)
	b := a.startBeside("brokerName=broker-b")
	for _, s := range []*testServer{a, b} {
		s.createTopics("T")
		s.createGroup("g")
		s.join("one", "g", "T", "paid")
	}
	a.awaitAs("", "diagnosis?group=g", `"findings":[],"summary":"Cannot tell`)
	b.join("two", "g", "T", "refund")
	a.awaitAPI("groups", "name problems", "g [map[advice:false title:Members subscribe differently]]")
	a.awaitAs("", "diagnosis?group=g", `"broker":"broker-b","subscriptions":[{"member":"one","subscription":"T:paid"},`)
	a.awaitAPI("connections?group=g&broker=broker-b", "clientId subscription", "one T:paid, two T:refund")
	a.awaitAs("", "diagnosis?group=g", `{"topic":"T","broker":"broker-b","filter":"paid",`)
	a.createGroup("behind")
	a.send("T", 0, "x")
	a.commit("behind", "T", 0, 0)
	a.commit("g", "T", 0, 1)
	a.awaitAPI("groups?sort=urgency", "name lag", "g 0, behind 1")
	a.awaitAPI("diagnosis?group=absent", "summary", `404 there is no group "absent"`)
}

func TestConsoleKeepsANodeWithoutAControllerAsDown(t *testing.T) {
	t.Parallel()
	a := startServer(t)
	t.Run("while it runs", func(t *testing.T) {
		b := startServer(t, "peregrine.namesrvListen=off", "namesrvAddr="+a.nameServer, "brokerName=broker-b", "peregrine.graceMs=0")
		b.awaitAPI("brokers", "broker down", "broker-a false, broker-b false")
		a.awaitAPI("brokers", "broker down", "broker-a false, broker-b false")
		b.createTopics("onlyOnB")
	})
	a.awaitAPI("brokers", "broker down", "broker-a false, broker-b true")
	a.awaitAs("", "cluster", `"down":true,"lastSeen":1`)
	a.awaitAPI("cluster", "controllers nameServers elections", "[] [map[addr:"+a.nameServer+" state:up]] []")
	a.awaitAPI("groups", "missing", "[broker-b]")
	a.awaitAs("", "trend", "the charts lack broker-b for the whole hour")
	a.awaitAs("", "settings?topic=onlyOnB", "each broker that is down: broker-b")

	// A console that has never seen it learns its name from the name server.
	late := a.startBeside("brokerName=broker-c")
	late.awaitAPI("brokers?broker=broker-b", "broker addr down", "broker-b  true")
}

func TestConsoleSearchGoesOnAfterItsLimit(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.dev=true")
	s.change("create-topic", `{"topic":"T","queues":"64","confirmed":true}`, 200, "created")
	s.send("T", 9, "7", "TAGS", "rare")
	for range 1200 {
		s.send("T", 9, "0", "TAGS", "common")
	}
	s.awaitAPI("messages?topic=T&tag=rare", "incomplete items", "true []")
	if got := s.pageThrough("topic=T&tag=rare", false); !slices.Equal(got, []int{7}) {
		t.Error(got)
	}
}

func TestConsoleChangesAndHistory(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.dev=true", "traceTopicEnable=true")
	s.change("create-topic", `{"topic":"T"}`, 200, `"question":"create topic T`)
	s.change("send", `{"topic":"T","body":"x"}`, 200, `to topic T, and so create that topic`)
	s.awaitAPI("messages?topic=T", "items", `404 topic T does not exist; see "peregrine topic list"`)
	s.change("create-topic", `{"topic":"T","queues":"1","type":"FIFO","confirmed":true}`, 200, "created topic T")
	s.awaitAPI("settings?topic=T", "readQueues attributes", "1 map[message.type:FIFO]")
	id := s.send("T", 0, "fails", "UNIQ_KEY", "ID1")
	s.change("send", `{"topic":"T","body":"--file=/x\n{n}","tag":"--help","keys":"a b","properties":"n=1","confirmed":true}`,
		200, "broker-a")
	s.awaitAPI("messages?topic=T&key=b", "text", "--file=/x\n{n}")
	s.change("send", `{"topic":"--file=/etc/passwd","body":"x","confirmed":true}`, 400, "invalid topic name")

	s.join("one", "g", "T", "*")
	const history = "history?topic=T&storedOn=broker-a&queue=0&queueOffset=0&id=ID1"
	s.awaitAPI(history, "group event", "g unknown")
	s.commit("g", "T", 0, 0)
	s.commit("g", "%RETRY%g", 0, 0)
	s.change("seek", `{"group":"g","to":"end"}`, 200, `"question":"make group g skip 2 messages and repeat 0"`)
	s.awaitAPI(history, "group event", "g waiting")
	s.change("seek", `{"group":"g","to":"1","confirmed":true}`, 200, "will skip 1 message")
	s.awaitAPI(history, "group event", "g passed")

	s.sendBack("g", id, -1)
	s.awaitAPI("messages?topic=%25DLQ%25g", "text", "fails")
	s.awaitAPI("groups?q=g", "name deadLetters", "g 1")
	s.change("redrive", `{"group":"g"}`, 200, `"question":"deliver 1 dead letter`)
	s.awaitAPI(history, "event", "passed, dead letter")
	s.change("redrive", `{"group":"g","confirmed":true}`, 200, "sent")
	s.change("redrive", `{"group":"g","confirmed":true}`, 200, "no pending dead letters")
	s.awaitAPI("groups?q=g", "name deadLetters", "g 0")
	s.awaitAPI("messages?topic=%25RETRY%25g", "text", "fails")
	s.sendBack("g", id, 18)
	s.send("RMQ_SYS_TRACE_TOPIC", 0, strings.ReplaceAll("SubAfter r ID1 5 false k 0 1700000000000 g\x02", " ", "\x01"), "KEYS", "ID1")
	s.awaitCommand("message history T ID1", "passed", "dead letter", "redriven", "sent back", "consumption failed")
	s.printed(&s.log, `"audit: change" .*request="console (seek)" what=g result=done`)

	s.change("redeliver", `{"group":"g","topic":"T","id":"ID1"}`, 200, `"question":"deliver message ID1 again, only to group g"`)
	s.change("redeliver", `{"group":"g","topic":"T","id":"GONE","confirmed":true}`, 404, "may have expired")
	s.change("redeliver", `{"group":"absent","topic":"T","id":"ID1","confirmed":true}`, 422, "absent")
	s.awaitAPI("messages?topic=%25RETRY%25g", "text", "fails")
	s.change("redeliver", `{"group":"g","topic":"T","id":"ID1","confirmed":true}`, 200, "gets the message again")
	s.awaitAPI("messages?topic=%25RETRY%25g", "text", "fails, fails")

	s.createTopics("P")
	s.grpcRoundTrip("two", "poppers", "P")
	s.awaitCommand("message history P 01ABCDEF", "poppers", "delivered")

	s.send("T", 0, "x", "UNIQ_KEY", "LATER", "TIMER_DELAY_SEC", "7200")
	s.send("U", 0, "x", "UNIQ_KEY", "SOONER", "TIMER_DELAY_SEC", "3600")
	s.awaitAPI("timers", "topic id", "U SOONER, T LATER")
	s.awaitAPI("timers?topic=T", "id", "LATER")
	s.awaitCommand("message timers -c 1", "SOONER", "there may be more")
	rollBack := s.beginTransaction("T", "TX1")
	s.beginTransaction("T", "TX2")
	s.awaitAPI("transactions", "id producerGroup", "TX1 producers, TX2 producers")
	rollBack()
	s.awaitAPI("transactions", "id", "TX2")
	s.awaitCommand("message transactions T", "TX2")
}

const confirmedSend = `{"topic":"T","body":"x","confirmed":true}`

func TestConsoleRejectsChanges(t *testing.T) {
	t.Parallel()
	startServer(t).change("send", confirmedSend, 403, "need a login or development mode")

	s := startServer(t, "peregrine.dev=true")
	s.change("send", confirmedSend, 403, "other sites", "Origin", "http://evil.example")
	s.change("send", confirmedSend, 403, "other sites", "Origin", "null")
	s.change("send", confirmedSend, 403, "other sites", "Sec-Fetch-Site", "same-site")
	s.change("send", confirmedSend, 403, "httpHosts", "Host", "evil.example")
	s.change("send", confirmedSend, 415, "application/json", "Content-Type", "text/plain")
	s.change("send", `{"file":"/etc/passwd"}`, 400, "unknown field")
	s.change("send", `{"body":"`+strings.Repeat("x", 257<<10)+`"}`, 400, "too large")
	s.change("delete", confirmedSend, 404, "no action")
	if response, _ := s.get("/api/changes/send"); response.StatusCode != http.StatusMethodNotAllowed {
		t.Error("GET:", response.Status)
	}
	s.awaitAPI("overview", "messagesIn", "0")

	// A public port serves pages under any name, but no changes.
	public := &Node{cfg: &config.Config{}}
	public.cfg.Dev = true
	public.cfg.HTTPHosts = "mq.example"
	for host, want := range map[string]bool{"evil.example": false, "": false, "mq.example:80": true, "192.0.2.1:80": true} {
		if err := public.mayChange(&http.Request{Method: http.MethodPost, Host: host}); (err == nil) != want {
			t.Errorf("%q: %v", host, err)
		}
	}
}

var withUsers = []string{"authenticationEnabled=true", "authorizationEnabled=true",
	`initAuthenticationUser={"username":"root","password":"hunter2"}`}

func loggedIn(user string) []string {
	return []string{"Authorization", "Basic " + base64.StdEncoding.EncodeToString([]byte(user+":hunter2"))}
}

// addViewer creates a user with Get on the cluster and further entries. s.conn becomes root's.
func (s *testServer) addViewer(name, entries string) {
	s.conn = s.dialAs("root")
	s.call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: name}, `{"password":"hunter2"}`)
	s.call(wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:" + name},
		`{"policies":[{"entries":[{"resource":"Cluster:DefaultCluster","actions":["Get"],"decision":"Allow"}`+entries+`]}]}`)
}

func (s *testServer) awaitAs(user, resource, want string) {
	s.t.Helper()
	testutil.Eventually(s.t, user+" "+resource+" "+want, func() bool {
		_, body := s.get("/api/"+resource, loggedIn(user)...)
		return strings.Contains(body, want)
	})
}

// browseFrom makes the HTTP requests of s come from an address that this machine may not have.
func (s *testServer) browseFrom(addr string) {
	of := s.node
	routes := endpoints{console: of.console, users: of.users(), messages: of.mayReadMessages, changes: of.mayChange}.routes()
	for i, route := range routes {
		routes[i].Access = func(r *http.Request) error {
			r.RemoteAddr = addr
			return route.Access(r)
		}
	}
	web, err := perf.Start(perf.Options{Addr: "127.0.0.1:0", Routes: routes, Connections: 16})
	s.check(err)
	s.t.Cleanup(func() { closeWeb(web) })
	s.url = "http://" + web.Addr()
}

// The same must hold for the node's own broker, and for one that it reaches with its identity.
func TestConsoleActsOnlyAsItsUser(t *testing.T) {
	t.Parallel()
	settings := slices.Concat(withUsers, []string{"peregrine.clusterSecret=0123456789abcdefghijklmnopqrstuvwxyz"})
	a := startServer(t, settings...)
	a.browseFrom("127.0.0.9:1")
	b := a.startBeside(append(settings, "brokerName=broker-b")...)
	for _, s := range []*testServer{a, b} {
		s.addViewer("viewer", "")
		s.addViewer("atNode", `,{"resource":"Topic:*","actions":["All"],"decision":"Allow","sourceIps":["127.0.0.1"]}`)
		s.addViewer("atBrowser", `,{"resource":"Topic:*","actions":["All"],"decision":"Allow","sourceIps":["127.0.0.9"]}`)
		s.createTopics("T")
		s.createGroup("g")
	}
	a.change("send", confirmedSend, 401, "password")
	a.change("send", confirmedSend, 401, "password", loggedIn("stranger")...)
	a.change("send", confirmedSend, 403, "other sites", append(loggedIn("root"), "Origin", "http://evil.example")...)
	for on, s := range map[string]*testServer{"?broker=broker-a": a, "?broker=broker-b": b} {
		id := s.send("T", 0, "secret", "KEYS", "k")
		s.send("T", 0, "x", "UNIQ_KEY", "TIMER", "TIMER_DELAY_SEC", "3600")
		for _, query := range []string{"&topic=T", "&topic=T&key=k", "&id=" + id} {
			a.awaitAs("root", "messages"+on+query, "secret")
			a.awaitAs("viewer", "messages"+on+query, "User:viewer has no permission")
		}
		a.awaitAs("root", "timers"+on, "TIMER")
		a.awaitAs("viewer", "timers"+on, `"total":0`)

		for _, user := range []string{"viewer", "atNode"} {
			a.change("send"+on, confirmedSend, 403, "no permission", loggedIn(user)...)
			a.change("create-topic"+on, `{"topic":"N","confirmed":true}`, 403, "no permission", loggedIn(user)...)
		}
		a.change("seek"+on, `{"group":"g","topic":"T","to":"end","confirmed":true}`, 403, "Group:g", loggedIn("atBrowser")...)
		a.change("send"+on, confirmedSend, 200, "broker-", loggedIn("atBrowser")...)
		a.change("create-topic"+on, `{"topic":"N","confirmed":true}`, 200, "created", loggedIn("atBrowser")...)
		s.printed(&s.log, `"audit: change" user=atBrowser remote=127.0.0.9:1 request=(UPDATE_AND_CREATE_TOPIC)`)
	}
	// Not even a Super user may claim another address, as the console does.
	claimed := netip.MustParseAddrPort("127.0.0.9:1")
	greeting := wire.ForwardConnectionBody{Port: wire.PortConsole, Source: claimed, Remote: claimed}
	response, err := b.conn.Do(client.Request{Code: wire.RequestForwardConnection, Body: greeting.Encode()}, time.Minute)
	if a.check(err); wire.ResponseCode(response.Code) != wire.ResponseNoPermission {
		t.Errorf("a client's greeting: %d %s", response.Code, response.Remark)
	}
	a.addViewer("onlyHere", "")
	a.awaitAs("onlyHere", "topics", "broker-b is missing")
	a.awaitAs("viewer", "topics", `"brokers":2`)
}
