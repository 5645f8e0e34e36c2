package node

import (
	"context"
	"encoding/base64"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"peregrine/broker/tables/acl"
	"peregrine/internal/testutil"
	"peregrine/node/console"
	"peregrine/perf"
	"peregrine/wire"
	"peregrine/wire/client"
)

func TestHTTPAccessMatrix(t *testing.T) {
	s := startServer(t, "authenticationEnabled=true", "authorizationEnabled=true", "bindAddress=0.0.0.0",
		`initAuthenticationUser={"username":"root","password":"hunter2"}`)
	root, err := client.Security{Credentials: wire.Credentials{AccessKey: "root", SecretKey: "hunter2"}}.
		Dial(context.Background(), s.addr, wire.EncodingJSON)
	s.check(err)
	defer root.Close()
	s.conn = root
	s.call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "none"}, `{"password":"hunter2"}`)
	s.call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: "viewer"}, `{"password":"hunter2"}`)
	s.call(wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:viewer"},
		`{"policies":[{"entries":[{"resource":"Cluster:DefaultCluster","actions":["Get"],"decision":"Allow"}]}]}`)
	for _, e := range []endpoints{{metrics: perf.NewRegistry()}, {metrics: perf.NewRegistry(), console: new(console.Console)}} {
		for _, r := range e.table() {
			if !acl.ValidNeed(r.need) {
				t.Errorf("%s needs %q", r.path, r.need)
			}
			if r.path == changesPath { // see TestConsoleActsOnlyAsItsUser
				continue
			}
			path := strings.NewReplacer("{$}", "", "{file}", "uplot.js").Replace(r.path)
			callers := map[string]int{"": 401, "root:wrong": 401, "unknown:hunter2": 401, "none:hunter2": 403, "viewer:hunter2": 0,
				"root:hunter2": 0}
			if strings.HasPrefix(path, "/debug/") {
				callers["viewer:hunter2"] = http.StatusForbidden
			}
			if r.need == console.Need || path == "/" { // see TestConsoleShowsATeamItsOwnWithoutTheCluster
				callers["none:hunter2"] = 0
			}
			for caller, want := range callers {
				response, body := s.get(path, "Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte(caller)))
				got := response.StatusCode
				if got != http.StatusUnauthorized && got != http.StatusForbidden {
					got = 0
				}
				if path == "/livez" || path == "/readyz" {
					want = 0
				}
				if got != want || (got == 401) != (response.Header.Get("WWW-Authenticate") != "") || strings.Contains(body, "hunter2") {
					t.Errorf("%s as %q: %s %.100s", path, caller, response.Status, body)
				}
			}
		}
	}
	header := "Basic " + base64.StdEncoding.EncodeToString([]byte("root:hunter2"))
	if response, _ := s.get("/debug/pprof/cmdline", "Authorization", header); response.StatusCode != http.StatusNotFound {
		t.Errorf("the command line: %s", response.Status)
	}
	if s.log.Count("hunter2")+s.log.Count("without authentication") > 0 || acl.AuditMessage != perf.AuditMessage {
		t.Error("the log is wrong")
	}
}

func TestHTTPShowsAccountsAndLimitsGuesses(t *testing.T) {
	s := startServer(t, "authenticationEnabled=true", `initAuthenticationUser={"username":"root","password":"hunter2"}`)
	get := func(caller string) (*http.Response, string) {
		return s.get("/metrics", "Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte(caller)))
	}
	conn, err := client.Dial(s.addr, wire.EncodingJSON, 0)
	s.check(err)
	defer conn.Close()
	testutil.Eventually(t, "the connection's series", func() bool {
		_, page := get("root:hunter2")
		return strings.Contains(page, `peregrine_account_held{limit="connections",account="address 127.0.0.1"}`)
	})
	for range 2000 {
		if response, _ := get("root:wrong"); response.StatusCode == http.StatusTooManyRequests {
			return
		}
	}
	t.Error("all guesses were checked")
}

// The topics of greedy come first, both by name and by age.
func TestOneUsersLabelSetsLeaveRoomForAnothers(t *testing.T) {
	s := startServer(t, "authenticationEnabled=true", "authorizationEnabled=true", "metricsOtelCardinalityLimit=4",
		`initAuthenticationUser={"username":"root","password":"hunter2"}`)
	login := func(user string) {
		conn, err := client.Security{Credentials: wire.Credentials{AccessKey: user, SecretKey: "hunter2"}}.
			Dial(t.Context(), s.addr, wire.EncodingJSON)
		s.check(err)
		t.Cleanup(func() { conn.Close() })
		s.conn = conn
	}
	sendAs := func(user, suffixes string) {
		login("root")
		s.call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: user}, `{"password":"hunter2"}`)
		s.call(wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:" + user},
			`{"policies":[{"entries":[{"resource":"Topic:`+user+`*","actions":["Pub"],"decision":"Allow"}]}]}`)
		login(user)
		for _, suffix := range suffixes {
			s.send(user+string(suffix), 0, "x")
		}
	}
	sendAs("greedy", "ABCDEFGH")
	sendAs("modest", "AB")
	_, page := s.get("/metrics", "Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte("root:hunter2")))
	series := strings.Join(regexp.MustCompile(`(?m)^rocketmq_messages_in_total.*`).FindAllString(page, -1), "\n")
	if strings.Count(series, "greedy") != 2 || strings.Count(series, "modest") != 2 {
		t.Errorf("want two topics of each user:\n%s", series)
	}
}
