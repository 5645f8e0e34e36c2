package node

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"peregrine/wire"
)

func TestConsoleEditsGroupsAndTopics(t *testing.T) {
	t.Parallel()
	a := startServer(t, "peregrine.dev=true")
	b := a.startBeside("brokerName=broker-b")
	for _, s := range []*testServer{a, b} {
		s.createTopics("T")
		s.createGroup("g")
		s.send("T", 3, "x")
	}
	b.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"g","retryMaxTimes":5}`)
	const group = "group-settings?group=g"
	a.change("update-group", `{"group":"g","paused":true}`, 200, `"question":"change group g: paused = true"`)
	a.awaitAPI(group, "paused retries", "false 16, false 5")
	a.change("update-group", `{"group":"g","paused":true,"attributes":"priority.factor=50","confirmed":true}`, 200, "updated group g")
	a.awaitAPI(group, "paused retries attributes", "true 16 map[priority.factor:50], true 5 map[priority.factor:50]")
	a.change("update-group", `{"group":"g","retries":"0","orderly":true,"attributes":"priority.factor=","confirmed":true}`, 200, "updated")
	a.awaitAPI(group, "paused orderly retries attributes", "true true 0 map[], true true 0 map[]")
	a.change("update-group", `{"group":"g","retries":"-1","confirmed":true}`, 400, "number of retries")
	a.change("update-group", `{"group":"absent","retries":"1","confirmed":true}`, 422, "does not exist")
	a.awaitAPI("group-settings?group=absent", "retries", `404 there is no group "absent"`)

	a.awaitAPI("messages?topic=T", "text", "x, x")
	a.change("update-topic", `{"topic":"T","queues":"2"}`, 200, "queues = 2, and so hide the messages in queue 2")
	a.change("update-topic", `{"topic":"T","queues":"6","perm":"r","confirmed":true}`, 200, "on broker-a, broker-b")
	a.awaitAPI("settings?topic=T", "readQueues writable", "6 false, 6 false")

	a.change("delete-topic", `{"topic":"T"}`, 200, `"question":"delete topic T with 2 messages from broker-a, broker-b"`)
	a.change("delete-topic?broker=broker-a", `{"topic":"T","confirmed":true}`, 400, "all brokers")
	a.change("delete-topic", `{"topic":"T","confirmed":true}`, 200, "deleted topic T")
	a.awaitAPI("settings?topic=T", "readQueues", `404 there is no topic "T"`)
	if out, err := a.command("topic list"); err != nil || strings.Contains(out, "\nT ") {
		t.Errorf("the route remains: %s %v", out, err)
	}
	a.awaitAPI("messages?topic=T", "items", `404 topic T does not exist; see "peregrine topic list"`)
}

func TestConsoleListsUsersAndQuotasAndChangesOnlyWithRights(t *testing.T) {
	t.Parallel()
	a, b := startTeams(t)
	b.allow("blue", "Topic:extra", `"Pub"`)
	a.call(wire.RequestUpdateQuota, wire.UpdateQuotaRequestHeader{Subject: "User:red", ProduceMessages: new(int64(100))}, "")
	a.awaitAs("root", "users?q=RED", `"policies":["Allow Sub, Get on Group:red-group","Allow Sub, Get on Topic:red-topic"],`+
		`"brokers":["broker-a","broker-b"]}]`)
	a.awaitAs("root", "users?q=blue", `"total":2`)
	a.awaitAs("root", "quotas", `"items":[{"subject":"User:red","produceMessages":100,"brokers":["broker-a"]}]`)
	if _, body := a.get("/api/users", loggedIn("root")...); strings.Contains(body, "hunter2") {
		t.Error("a password is listed:", body)
	}
	for _, resource := range []string{"users", "quotas", "group-settings?group=blue-group", "lite-topics?topic=blue-topic"} {
		a.awaitAs("red", resource, "no permission")
	}
	a.awaitAs("red", "group-settings?group=red-group", `"total":2`)

	red := loggedIn("red")
	a.change("update-group", `{"group":"blue-group","paused":true,"confirmed":true}`, 403, "no permission", red...)
	a.change("update-topic", `{"topic":"red-topic","queues":"9","confirmed":true}`, 403, `(code 16)"}`, red...) // and no --access-key
	a.change("delete-topic", `{"topic":"red-topic","confirmed":true}`, 403, "no permission", red...)
	a.change("redeliver", `{"topic":"red-topic","id":"ID0","group":"blue-group","confirmed":true}`, 403, "no permission", red...)
	a.awaitAs("red", "messages?topic=red-topic", "red-body")
	a.allow("red", "Topic:red-topic", `"All"`)
	b.allow("red", "Topic:red-topic", `"All"`)
	a.change("delete-topic", `{"topic":"red-topic","confirmed":true}`, 200, "deleted", red...)
	a.awaitAs("root", "messages?topic=red-topic", "does not exist")
}

// addLiteTopics creates a parent, and one message for each name.
func (s *testServer) addLiteTopics(parent string, names ...string) {
	_, err := s.command("topic create --type LITE " + parent)
	s.check(err)
	for _, name := range names {
		s.send(parent, 0, "x", "__LITE_TOPIC", name)
	}
}

func TestConsoleListsLiteTopics(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.addLiteTopics("chat", "room-2", "room-1", "room-2", "hall")
	s.addLiteTopics("chat2", "other")
	s.awaitAPI("lite-topics?topic=chat", "name end", "hall 1, room-1 1, room-2 2")
	s.awaitAPI("lite-topics?topic=chat&q=room", "name", "room-1, room-2")
	s.awaitAPI("users", "total", "0")
}

func TestConsoleSearchesInBodies(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.send("T", 0, "17", "UNIQ_KEY", "ID1", "region", "eu")
	s.sendCompressed("T", 0, []byte("170"))
	for i := range 100 {
		s.send("T", int32(i%2), fmt.Sprint(i))
	}
	s.send("U", 0, `{"City":"KÖLN"}`)
	s.awaitAPI("messages?topic=U&text=k%C3%B6ln", "offset", "0")
	s.awaitAPI("messages?topic=T&queue=0&from=0&text=17", "text", "17, 170")
	s.awaitAPI("messages?topic=T&id=ID1", "id properties", "ID1 [[region eu]]")
	s.awaitAs("", "messages?topic=T&id=ID1", `"internal":[["UNIQ_KEY","ID1"]`)
	s.awaitAPI("messages?topic=T&text=absent", "examined", "102")

	// Small records that decompress to much end a page, and the next one goes on.
	for range 6 {
		s.sendCompressed("T", 0, bytes.Repeat([]byte("x"), 7<<20))
	}
	s.awaitAPI("messages?topic=T&queue=0&from=52&text=17", "incomplete examined", "true 5")
	for _, forwards := range []bool{true, false} {
		if got := s.pageThrough("topic=T&text=17", forwards); !slices.Equal(got, []int{17, 17, 170}) {
			t.Errorf("forwards %v: %v", forwards, got)
		}
	}
}

func TestConsoleTrimsPropertiesAndAttributes(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.dev=true")
	s.createTopics("T")
	s.change("send", `{"topic":"T","body":"x","properties":" a = b c \r\n \nd=e = f","confirmed":true}`, 200, "broker-a")
	s.awaitAPI("messages?topic=T", "properties", "[[a b c] [d e = f]]")
	s.change("send", `{"topic":"T","body":"x","properties":" = b"}`, 400, "expected KEY=VALUE")
	s.change("update-topic", `{"topic":"T","attributes":"reserve.time = 48 ","confirmed":true}`, 200, "updated")
	s.awaitAPI("settings?topic=T", "attributes", "map[reserve.time:48]")
}

func TestConsoleRefusesAChangeBeforeItAsks(t *testing.T) {
	t.Parallel()
	a, b := startTeams(t)
	a.sendBack("red-group", a.send("red-topic", 0, "poison"), -1)
	for _, s := range []*testServer{a, b} {
		s.allow("red", "Topic:%DLQ%red-group", `"Sub","Get"`)
	}
	a.awaitAs("red", "messages?topic=%25DLQ%25red-group", "poison")
	red := loggedIn("red")
	changes := []struct{ action, body, lacks string }{
		{"send", `{"topic":"red-topic","body":"m"}`, "Pub on Topic:red-topic;"},
		{"create-topic", `{"topic":"red-new"}`, "Create on Topic:red-new;"},
		{"update-topic", `{"topic":"red-topic","queues":"9"}`, "Create on Topic:red-topic;"},
		{"delete-topic", `{"topic":"red-topic"}`, "Delete on Topic:red-topic;"},
		{"update-group", `{"group":"red-group","paused":true}`, "Create on Group:red-group;"},
		{"seek", `{"group":"red-group","to":"end"}`, "Update on Group:red-group and Update on Topic:red-topic;"},
		{"redrive", `{"group":"red-group"}`, "Update on Group:red-group;"},
		{"redeliver", `{"group":"red-group","topic":"red-topic","id":"ID0"}`, "Update on Group:red-group;"},
	}
	for _, c := range changes {
		a.change(c.action, c.body, 403, "it lacks "+c.lacks, red...)
	}

	grantAll := func(s *testServer) {
		for _, resource := range []string{"Topic:red-topic", "Topic:red-new", "Group:red-group"} {
			s.allow("red", resource, `"All"`)
		}
	}
	grantAll(a)
	a.change("delete-topic", `{"topic":"red-topic"}`, 403, "on broker-b: it lacks Delete", red...)
	a.change("redrive", `{"group":"red-group"}`, 200, `"question"`, red...) // broker-b has no dead letters
	grantAll(b)
	for _, c := range changes {
		a.change(c.action, c.body, 200, `"question"`, red...)
	}
	a.change("create-topic", `{"topic":"red-topic"}`, 422, "already exists", red...)
	a.change("create-topic", `{"topic":"red-new","perm":"x"}`, 400, "invalid permission", red...)
}
