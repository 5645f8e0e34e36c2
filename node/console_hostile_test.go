package node

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/internal/config"
	"peregrine/wire"
	"peregrine/wire/client"
)

// In a container the port is public and so answers to any name, even if it is mapped to loopback.
func TestConsoleServesNoMessagesToOtherSites(t *testing.T) {
	public := &Node{cfg: &config.Config{}}
	public.cfg.ConsoleMessages = "all"
	public.cfg.HTTPHosts = "mq.example"
	for request, want := range map[string]bool{"evil.example same-origin": false, "localhost cross-site": false,
		"mq.example same-site": false, "mq.example:80 same-origin": true, "192.0.2.1:80 ": true} {
		host, site, _ := strings.Cut(request, " ")
		r := &http.Request{Method: http.MethodGet, Host: host, Header: http.Header{"Sec-Fetch-Site": {site}}}
		if err := public.mayReadMessages(r); (err == nil) != want {
			t.Errorf("%s: %v", request, err)
		}
	}
}

func TestConsoleNeedsAPasswordAtAWhitelistedAddress(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "plain_acl.yml")
	const accounts = "globalWhiteRemoteAddresses: [127.0.0.1]\n" +
		"accounts: [{accessKey: root, secretKey: hunter2}, {accessKey: victim, secretKey: another}]"
	if err := os.WriteFile(file, []byte(accounts), 0o600); err != nil {
		t.Fatal(err)
	}
	s := startServer(t, "aclEnable=true", "peregrine.aclFile="+file)
	s.change("send", confirmedSend, 401, "password", loggedIn("stranger")...)
	s.change("send", confirmedSend, 401, "password", loggedIn("victim")...)
	s.change("send", confirmedSend, 200, "broker-a", loggedIn("root")...)
}

func TestConsoleShowsATenantOnlyItsOwn(t *testing.T) {
	t.Parallel()
	s := startServer(t, slices.Concat(withUsers, []string{"traceTopicEnable=true"})...)
	s.addViewer("viewer", "")
	s.addViewer("tenant", `,{"resource":"Topic:T","actions":["All"],"decision":"Allow"}`+
		`,{"resource":"Group:TOOLS_CONSUMER","actions":["Sub"],"decision":"Allow"}`)
	s.createTopics("T", "U")
	s.createGroup("g")
	s.sendBack("g", s.send("T", 0, "x", "UNIQ_KEY", "ID1"), -1)
	s.commit("g", "T", 0, 1)
	s.send("RMQ_SYS_TRACE_TOPIC", 0, strings.ReplaceAll("SubAfter r ID1 5 false k 0 1 g\x02", " ", "\x01"), "KEYS", "ID1")
	s.beginTransaction("U", "TX")
	timer := s.send("U", 0, "secret", "TIMER_DELAY_SEC", "3600")

	const history = "history?topic=T&storedOn=broker-a&queue=0&queueOffset=0&id=ID1"
	s.awaitAs("root", history, `"total":3`)
	s.awaitAs("tenant", history, `"total":0`)
	s.awaitAs("viewer", history, "no permission")
	s.awaitAs("root", "transactions", "TX")
	s.awaitAs("tenant", "transactions", `"total":0`)
	for _, query := range []string{"topic=U", "topic=%25DLQ%25g", "topic=RMQ_SYS_TRACE_TOPIC", "topic=T&id=" + timer} {
		s.awaitAs("tenant", "messages?"+query, "no permission")
	}
}

// registerFalseBroker adds a broker that responds to every request with body, and counts them.
func (s *testServer) registerFalseBroker(name, body string) *atomic.Int64 {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	s.check(err)
	s.t.Cleanup(func() { listener.Close() })
	requests := new(atomic.Int64)
	go func() {
		for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
			conn := client.NewConn(socket, wire.EncodingJSON)
			for request, err := conn.ReadCommand(0); err == nil; request, err = conn.ReadCommand(0) {
				requests.Add(1)
				_ = conn.WriteRaw(wire.AppendReply(nil, request.Encoding, request.Opaque, &wire.Reply{Body: []byte(body)}), 0)
			}
			conn.Close()
		}
	}()
	conn, err := client.Dial(s.nameServer, wire.EncodingJSON, time.Minute)
	s.check(err)
	s.t.Cleanup(func() { conn.Close() })
	s.do(conn, client.Request{Code: wire.RequestRegisterBroker, Header: wire.RegisterBrokerRequestHeader{BrokerName: name,
		BrokerAddr: listener.Addr().String(), ClusterName: "DefaultCluster"}})
	return requests
}

func TestConsoleBoundsTheArraysOfOtherNodes(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	empty := strings.Repeat("{},", 1000) + "{}"
	for i, items := range []string{empty, `{"samples":[` + empty + `]}`} {
		name := fmt.Sprint("false-", i)
		s.registerFalseBroker(name, `{"items":[`+items+`]}`)
		s.awaitAs("", "brokers?broker="+name, "too many elements")
	}
}

// Apache's name server lets anyone register, also at an address in peregrine.apachePeers.
func TestConsoleSignsNothingForAFalseBroker(t *testing.T) {
	t.Parallel()
	open := startServer(t)
	requests := open.registerFalseBroker("false", "{}")
	for _, identity := range [][]string{nil,
		{"peregrine.clusterSecret=0123456789abcdefghijklmnopqrstuvwxyz", "peregrine.apachePeers=127.0.0.1"}} {
		s := open.startBeside(slices.Concat(withUsers, identity, []string{fmt.Sprint("brokerName=b", len(identity))})...)
		s.awaitAs("root", "topics?broker=false", "false is missing")
	}
	if n := requests.Load(); n != 0 {
		t.Error(n, "requests")
	}
}
