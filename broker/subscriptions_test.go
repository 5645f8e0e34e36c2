package broker

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

// join adds the connection to a consumer group that subscribes to one topic.
func (c *testClient) join(group, id, topic, expression string, version int) {
	c.t.Helper()
	body := fmt.Sprintf(`{"clientID":%q,"consumerDataSet":[{"groupName":%q,"consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING",`+
		`"consumeFromWhere":"CONSUME_FROM_LAST_OFFSET","subscriptionDataSet":[{"topic":%q,"subString":%q,"tagsSet":[%q],`+
		`"codeSet":[],"subVersion":%d}]}]}`,
		id, group, topic, expression, expression, version)
	c.request(wire.RequestHeartBeat, []byte(body))
}

// request sends a request without a header and waits for its response, skipping notifications.
func (c *testClient) request(code wire.RequestCode, body []byte) {
	c.t.Helper()
	c.write(wire.AppendRequest(nil, c.Encoding, code, c.next(), 0, wire.LanguageJava, wire.Version, nil, body))
	for {
		cmd := c.receive()
		if !cmd.IsResponse() {
			continue
		}
		if cmd.Code != 0 || cmd.Opaque != c.opaque {
			c.t.Fatalf("code %d: response %d %s", code, cmd.Code, cmd.Remark)
		}
		return
	}
}

// If members subscribe differently, the last heartbeat wins, as in Apache RocketMQ, and one of them
// loses messages. The conflict is logged and reported until it is resolved.
func TestGroupsWithDifferentSubscriptionsAreListed(t *testing.T) {
	b := Start(t, With(smallFiles))
	one, two, producer := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
	producer.createTopic("T", 1)
	for _, tag := range []string{"tag1", "tag2"} {
		producer.mustSend(sendHeader("T", 0, "TAGS\x01"+tag+"\x02"), []byte(tag))
	}
	producer.drain("T", 0, 0, 2)
	listed := func(want string) {
		t.Helper()
		if got := fmt.Sprint(b.GroupStats().Conflicts); got != want {
			t.Errorf("listed: %s, want %s", got, want)
		}
	}
	one.join("g", "member-1", "T", "tag1", 1)
	listed("[]")
	two.join("g", "member-2", "T", "tag2", 2)
	listed("[{g 2}]")
	for _, part := range []string{"group=g", "member-1", "member-2", "T:tag1", "T:tag2"} {
		if !strings.Contains(b.lines.String(), part) {
			t.Errorf("the warning does not name %s: %s", part, b.lines.String())
		}
	}
	h := pullHeader("T", 0, 0, "")
	h.ConsumerGroup, h.SysFlag, h.Subscription = []byte("g"), 0, nil
	one.write(wire.AppendPullRequest(nil, one.Encoding, wire.RequestPullMessage, one.next(), h))
	cmd := one.receive()
	for !cmd.IsResponse() {
		cmd = one.receive()
	}
	if got := records(t, cmd.Body); len(got) != 1 || string(got[0].Body) != "tag2" {
		t.Errorf("member 1 got %d messages, want those that member 2 subscribes to", len(got))
	}
	three := dial(t, b.addr, wire.EncodingJSON)
	three.join("g", "member-3", "U", "*", 3)
	listed("[{g 3}]")
	three.Close()
	two.join("g", "member-2", "T", "tag1", 3)
	testutil.Eventually(t, "the conflict to clear", func() bool { return len(b.GroupStats().Conflicts) == 0 })
}
