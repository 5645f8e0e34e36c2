package node

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// addTeam creates the user NAME, with Sub and Get on the topic NAME-topic and the group NAME-group
// and no other right. That group has a member and lags by two messages. s.conn must be root's.
func (s *testServer) addTeam(name string) {
	topic, group := name+"-topic", name+"-group"
	s.call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: name}, `{"password":"hunter2"}`)
	s.allow(name, "Topic:"+topic, `"Sub","Get"`)
	s.allow(name, "Group:"+group, `"Sub","Get"`)
	s.createTopics(topic)
	s.createGroup(group)
	for i := range 2 {
		s.send(topic, 0, name+"-body", "UNIQ_KEY", fmt.Sprint("ID", i), "n", fmt.Sprint(i))
	}
	s.commit(group, topic, 0, 0)
	s.do(s.dialAs(name), client.Request{Code: wire.RequestHeartBeat, Body: wire.EncodeBody(wire.HeartbeatData{ClientID: name + "-client",
		ConsumerDataSet: []wire.ConsumerData{{GroupName: group, ConsumeType: wire.ConsumePassively, MessageModel: wire.ModelClustering,
			SubscriptionDataSet: []wire.SubscriptionData{{Topic: topic, SubString: "*", ExpressionType: "TAG"}}}}})})
}

func (s *testServer) allow(user, resource, actions string) {
	s.call(wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:" + user},
		`{"policies":[{"entries":[{"resource":"`+resource+`","actions":[`+actions+`],"decision":"Allow"}]}]}`)
}

func (s *testServer) dialAs(user string) *client.Conn {
	conn, err := client.Security{Credentials: wire.Credentials{AccessKey: user, SecretKey: "hunter2"}}.
		Dial(s.t.Context(), s.addr, wire.EncodingJSON)
	s.check(err)
	s.t.Cleanup(func() { conn.Close() })
	return conn
}

// startTeams starts two brokers that the teams red and blue share. Blue also consumes red's topic.
func startTeams(t *testing.T) (a, b *testServer) {
	settings := slices.Concat(withUsers,
		[]string{"peregrine.clusterSecret=0123456789abcdefghijklmnopqrstuvwxyz", "enablePropertyFilter=true"})
	a = startServer(t, settings...)
	b = a.startBeside(append(settings, "brokerName=broker-b")...)
	for _, s := range []*testServer{a, b} {
		s.conn = s.dialAs("root")
		s.addTeam("red")
		s.addTeam("blue")
		s.commit("blue-group", "red-topic", 0, 0)
		s.do(s.conn, pullRequest("blue-group", "red-topic", 0, 0, 1))
	}
	return a, b
}

func TestConsoleShowsATeamItsOwnWithoutTheCluster(t *testing.T) {
	t.Parallel()
	a, b := startTeams(t)
	for resource, want := range map[string]string{
		"overview":                         `"messagesIn":0,`,
		"overview?node=" + b.addr:          `"messagesIn":0,`,
		"topics?system=true&q=-topic":      `"retained":4,"messagesIn":4,`,
		"topics":                           `"messagesOut":0}]`,
		"groups?system=true":               `"lag":4}`,
		"subscriptions?topic=red-topic":    `"total":1,`,
		"subscriptions":                    `"total":1,`,
		"offsets?group=red-group":          `"total":2,`,
		"queues?topic=red-topic":           `"total":8,`,
		"connections":                      `"total":2,`,
		"diagnosis?group=red-group":        `"group":"red-group","members":1,"lag":4,`,
		"trend":                            `"points":`,
		"messages?topic=red-topic":         "red-body",
		"messages?topic=red-topic&sql=n=1": "red-body",

		"history?topic=red-topic&storedOn=broker-b&queue=0&queueOffset=0&id=ID0": "red-group",
	} {
		a.awaitAs("red", resource, want)
		if _, body := a.get("/api/"+resource, loggedIn("red")...); strings.Contains(body, "blue") {
			t.Errorf("%s shows another team: %s", resource, body)
		}
	}
	for _, resource := range []string{"queues?topic=blue-topic", "settings?topic=blue-topic", "settings?topic=absent",
		"offsets?group=blue-group", "subscriptions?group=blue-group", "connections?group=blue-group", "trend?group=blue-group",
		"trend?topic=blue-topic", "messages?topic=blue-topic", "brokers", "cluster", "timers", "diagnosis?group=blue-group",
		"stack?group=blue-group&member=blue-client"} {
		if response, body := a.get("/api/"+resource, loggedIn("red")...); response.StatusCode != http.StatusForbidden {
			t.Errorf("%s: %s %s", resource, response.Status, body)
		}
	}

	// A client can ask a node for its part directly, past the checks of the page's node.
	red := b.dialAs("red")
	for _, view := range []string{"topics", "settings", "queues", "groups", "subscriptions", "offsets", "connections",
		"group-settings", "lite-topics", "diagnosis"} {
		header := wire.ConsoleViewRequestHeader{View: view, Query: "topic=blue-topic&group=blue-group&q=blue"}
		if body := b.do(red, client.Request{Code: wire.RequestGetConsoleView, Header: header}).Body; string(body) != `{"items":null}` {
			t.Errorf("%s: %s", view, body)
		}
	}
}

func TestToolsGroupNeedsNoPolicyToReadATopicWithGet(t *testing.T) {
	t.Parallel()
	s := startServer(t, withUsers...)
	s.conn = s.dialAs("root")
	s.addTeam("red")
	s.addTeam("blue")
	s.allow("red", "Topic:blue-topic", `"Sub"`)
	red := s.dialAs("red")
	expect := func(what string, r client.Request, want wire.ResponseCode) {
		t.Helper()
		response, err := red.Do(r, time.Minute)
		if s.check(err); wire.ResponseCode(response.Code) != want {
			t.Errorf("%s: %d %s", what, response.Code, response.Remark)
		}
	}
	browsing := pullRequest("TOOLS_CONSUMER", "red-topic", 0, 0, 1)
	expect("with Sub and Get", browsing, wire.ResponseSuccess)
	expect("without Get", pullRequest("TOOLS_CONSUMER", "blue-topic", 0, 0, 1), wire.ResponseNoPermission)
	expect("as another group", pullRequest("blue-group", "red-topic", 0, 0, 1), wire.ResponseNoPermission)
	committing := pullRequest("TOOLS_CONSUMER", "red-topic", 0, 0, 1)
	committing.Header.(*wire.PullMessageHeader).SysFlag |= wire.PullSysFlagCommitOffset
	expect("with a commit", committing, wire.ResponseNoPermission)

	s.call(wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:red"},
		`{"policies":[{"entries":[{"resource":"Group:TOOLS_CONSUMER","actions":["Sub"],"decision":"Deny"}]}]}`)
	expect("against a policy", browsing, wire.ResponseNoPermission)
}

func TestATeamRepairsItsOwnGroupWithoutTheCluster(t *testing.T) {
	t.Parallel()
	a, b := startTeams(t)
	for _, s := range []*testServer{a, b} {
		s.allow("red", "Topic:red-*", `"All"`)
		s.allow("red", "Topic:red-topic", `"All"`)
		s.allow("red", "Group:red-*", `"All"`)
		s.allow("red", "Group:red-group", `"All"`)
	}
	password := filepath.Join(t.TempDir(), "password")
	a.check(os.WriteFile(password, []byte("hunter2"), 0o600))
	asRed := " --access-key red --secret-key-file " + password
	for _, step := range [][2]string{
		{"group lag red-group", "total lag: 4"},
		{"group members red-group", "red-client"},
		{"group update red-group --retries 3", "broker-a, broker-b"},
		{"group describe red-group --template retries={{.retries}}", "retries=3"},
		{"group seek red-group red-topic --broker broker-b --queue 0 --to 1 --yes", "skip 1 message"},
		{"group seek red-group --to end --yes", "skip 3 messages"},
		{"group lag red-group", "total lag: 0"},
		{"dlq list red-group", ""},
	} {
		testutil.Contains(t, step[0], a.run(step[0]+asRed), step[1])
	}
	for group, want := range map[string]string{"red-typo": "does not exist", "blue-group": "no permission"} {
		_, err := a.command("group lag " + group + asRed)
		testutil.Contains(t, "the error for "+group, fmt.Sprint(err), want)
	}

	red := loggedIn("red")
	a.change("seek", `{"group":"red-group","to":"beginning","confirmed":true}`, http.StatusOK, "repeat 4", red...)
	a.change("seek?broker=broker-a", `{"group":"red-group","topic":"red-topic","queue":"0","to":"1","confirmed":true}`,
		http.StatusOK, "skip 1 message", red...)
	a.change("update-group", `{"group":"red-group","paused":true,"confirmed":true}`, http.StatusOK, "broker-a, broker-b", red...)
	a.change("update-topic", `{"topic":"red-topic","queues":"5","confirmed":true}`, http.StatusOK, "broker-a, broker-b", red...)
	a.change("send", `{"topic":"red-topic","body":"m","confirmed":true}`, http.StatusOK, "", red...)
	a.change("update-group", `{"group":"blue-group","paused":true,"confirmed":true}`, http.StatusForbidden, "no permission", red...)
}

// The group of red also consumes the topic of blue, by pull and by POP, and its members disagree.
func TestAGroupDoesNotRevealATopicThatTheUserMayNotSee(t *testing.T) {
	t.Parallel()
	a, b := startTeams(t)
	popRetries := wire.PopRetryTopic("red-group", "blue-topic", 1)
	for _, s := range []*testServer{a, b} {
		s.allow("red", "Group:red-*", `"All"`)
		s.allow("red", "Group:red-group", `"All"`)
		s.allow("red", "Topic:red-topic", `"All"`)
		s.createTopics(popRetries)
		s.commit("red-group", popRetries, 0, 0)
		s.commit("red-group", "blue-topic", 0, 0)
		s.do(s.conn, pullRequest("red-group", "blue-topic", 0, 0, 1))
		s.do(s.dialAs("root"), client.Request{Code: wire.RequestHeartBeat, Body: wire.EncodeBody(wire.HeartbeatData{ClientID: "second",
			ConsumerDataSet: []wire.ConsumerData{{GroupName: "red-group", ConsumeType: wire.ConsumePassively,
				MessageModel: wire.ModelClustering, SubscriptionDataSet: []wire.SubscriptionData{
					{Topic: "red-topic", SubString: "paid", SubVersion: 1}, {Topic: "blue-topic", SubString: "blue-tag"}}}}})})
	}
	expectNoBlue := func(what, text string) {
		t.Helper()
		if strings.Contains(text, "blue") {
			t.Errorf("%s shows the other team: %s", what, text)
		}
	}

	a.awaitAs("root", "groups?q=red", `"lag":8,`)
	for resource, want := range map[string]string{
		"groups":                      `"lag":4,"inFlight":0,`,
		"groups?q=red":                `"messagesOut":0}`,
		"subscriptions":               `"total":1,`,
		"offsets?group=red-group":     `"total":2,`,
		"connections?group=red-group": `"subscription":"red-topic:paid"`,
		"diagnosis?group=red-group":   "topics that this user may not see",

		"history?topic=red-topic&storedOn=broker-b&queue=0&queueOffset=0&id=ID0": "are left out",
	} {
		a.awaitAs("red", resource, want)
		_, body := a.get("/api/"+resource, loggedIn("red")...)
		expectNoBlue(resource, body)
	}

	password := filepath.Join(t.TempDir(), "password")
	a.check(os.WriteFile(password, []byte("hunter2"), 0o600))
	asRed := " --access-key red --secret-key-file " + password
	for line, want := range map[string]string{
		"group lag red-group":           "total lag: 4",
		"group members red-group":       "red-topic=paid",
		"group why red-group":           "a lag of 4",
		"topic describe red-topic":      "red-group",
		"message history red-topic ID0": "red-group",
	} {
		out := a.run(line + asRed)
		testutil.Contains(t, line, out, want)
		testutil.Contains(t, line, out, "warning: "+wire.RemarkHidden)
		expectNoBlue(line, out)
	}
	for line, want := range map[string]string{
		"group stack red-group second":        "needs Get on all topics",
		"group seek red-group --to end --yes": "name the topics",
	} {
		_, err := a.command(line + asRed)
		testutil.Contains(t, line, fmt.Sprint(err), want)
	}
	byConsumer := client.Request{Code: wire.RequestQueryTopicsByConsumer, Header: wire.GroupRequestHeader{Group: "red-group"}}
	testutil.Contains(t, "the group's topics", string(a.do(a.dialAs("red"), byConsumer).Body), `["red-topic"]`)

	// The retry topic for pulls also has the retries of the hidden topic, so the seek must keep it.
	a.sendBack("red-group", a.send("blue-topic", 0, "fails"), 10)
	testutil.Contains(t, "the seek", a.run("group seek red-group red-topic --to end --yes"+asRed), "keeps 1 retry")
}

func TestAListOfTimersSaysThatItLeavesTopicsOut(t *testing.T) {
	t.Parallel()
	a, b := startTeams(t)
	for _, s := range []*testServer{a, b} {
		s.allow("red", "Cluster:DefaultCluster", `"List"`)
	}
	a.send("blue-topic", 0, "later", "TIMER_DELAY_SEC", "3600")
	password := filepath.Join(t.TempDir(), "password")
	a.check(os.WriteFile(password, []byte("hunter2"), 0o600))
	asRed := " --access-key red --secret-key-file " + password

	testutil.Eventually(t, "the warning", func() bool { return strings.Contains(a.run("message timers"+asRed), wire.RemarkHidden) })
	_, err := a.command("message timers blue-topic" + asRed)
	testutil.Contains(t, "the error for the hidden topic", fmt.Sprint(err), "needs Get on the topic")
}

// The check for unconsumed messages must not pass just because a group is hidden.
func TestAnOrderedTopicIsNotResizedBehindAHiddenGroup(t *testing.T) {
	t.Parallel()
	s := startServer(t, withUsers...)
	s.conn = s.dialAs("root")
	s.addTeam("red")
	s.allow("red", "Topic:fifo", `"All"`)
	s.call(wire.RequestUpdateAndCreateTopic, wire.CreateTopicRequestHeader{Topic: "fifo", ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6,
		Attributes: new("+message.type=FIFO")}, "")
	s.send("fifo", 0, "m", "__SHARDINGKEY", "k")
	s.createGroup("blue-group")
	s.commit("blue-group", "fifo", 0, 0)
	s.commit("red-group", "fifo", 0, 1)
	s.awaitAs("red", "messages?topic=fifo", `"text":"m"`)
	s.change("update-topic", `{"topic":"fifo","perm":"r","confirmed":true}`, http.StatusOK, "", loggedIn("red")...)
	s.change("update-topic", `{"topic":"fifo","queues":"2"}`, http.StatusUnprocessableEntity, "needs Get on those groups",
		loggedIn("red")...)
}
