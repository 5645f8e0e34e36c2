package broker

import (
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/internal/testutil"
	"peregrine/wire"
)

const propertyFilter = "enablePropertyFilter=true"

func sqlPull(h *wire.PullMessageHeader) *wire.PullMessageHeader {
	h.ExpressionType = []byte(wire.ExpressionSQL92)
	return h
}

func sqlSubscription(topic, expression string, version int) string {
	return fmt.Sprintf(`{"topic":%q,"subString":%q,"expressionType":"SQL92","subVersion":%d}`, topic, expression, version)
}

// joinSQL adds the connection to group g, and returns a pull of T that relies on the heartbeat.
func (c *testClient) joinSQL(expression string, version int) *wire.PullMessageHeader {
	c.t.Helper()
	c.request(wire.RequestHeartBeat, []byte(`{"clientID":"c","consumerDataSet":[{"groupName":"g","subscriptionDataSet":[`+
		sqlSubscription("T", expression, version)+`]}]}`))
	h := heldPullHeader("T", 0, 0, "")
	h.ConsumerGroup, h.SysFlag, h.Subscription = []byte("g"), wire.PullSysFlagSuspend, nil
	return h
}

// sendNumbered sends messages to queue 0 whose body and property n are the numbers.
func (c *testClient) sendNumbered(topic, properties string, numbers ...int) {
	c.t.Helper()
	for _, n := range numbers {
		c.mustSend(sendHeader(topic, 0, fmt.Sprintf("n\x01%d\x02%s", n, properties)), fmt.Append(nil, n))
	}
}

// pullResult returns the code, next offset and bodies of a pull response.
func pullResult(t *testing.T, cmd *wire.Command) (code wire.ResponseCode, next int64, bodies string) {
	t.Helper()
	var h wire.PullMessageResponse
	if err := h.Decode(cmd); err != nil {
		t.Fatalf("code %d %s: %v", cmd.Code, cmd.Remark, err)
	}
	for _, v := range records(t, cmd.Body) {
		bodies += fmt.Sprintf(" %.8s", v.Body)
	}
	return wire.ResponseCode(cmd.Code), h.NextBeginOffset, bodies
}

func expectPull(t *testing.T, cmd *wire.Command, want string) {
	t.Helper()
	code, next, bodies := pullResult(t, cmd)
	if got := fmt.Sprintf("code %d next %d%s", code, next, bodies); got != want {
		t.Errorf("%s, want %s", got, want)
	}
}

func expectRemark(t *testing.T, cmd *wire.Command, code wire.ResponseCode, part string) {
	t.Helper()
	if wire.ResponseCode(cmd.Code) != code || !strings.Contains(string(cmd.Remark), part) {
		t.Errorf("code %d %s, want %d with %q", cmd.Code, cmd.Remark, code, part)
	}
}

func TestSQLPulls(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(smallFiles))
	c, member := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 1)
	c.sendNumbered("T", "", 1, 2, 3, 4)
	c.drain("T", 0, 0, 4)
	check := func(expression string) *wire.Command {
		return c.call(wire.RequestCheckClientConfig, nil, []byte(`{"subscriptionData":`+sqlSubscription("T", expression, 0)+`}`))
	}
	inline := func(expression string) *wire.PullMessageHeader { return sqlPull(pullHeader("T", 0, 0, expression)) }
	expectRemark(t, check("n > 1"), wire.ResponseSystemError, propertyFilter)
	expectRemark(t, c.pull(inline("n > 1")), wire.ResponseSystemError, propertyFilter)
	expectRemark(t, c.pull(member.joinSQL("n > 3", 1)), wire.ResponseSystemError, propertyFilter)
	expectRemark(t, c.call(wire.RequestUpdateBrokerConfig, nil, []byte(propertyFilter)), wire.ResponseSuccess, "")

	const invalid = `unexpected ">" at position 5`
	expectRemark(t, check("n > 1"), wire.ResponseSuccess, "")
	expectRemark(t, check("n > > 1"), wire.ResponseSubscriptionParseFailed, invalid)
	for range 2 { // before and after the expression is parsed
		expectPull(t, c.pull(inline("n BETWEEN 2 AND 3")), "code 0 next 4 2 3")
		expectPull(t, c.pull(inline("n = 9")), "code 20 next 4")
		expectPull(t, c.pull(member.joinSQL("n > 3", 1)), "code 0 next 4 4")
		h := inline("n > > 1")
		h.ConsumerGroup, h.SysFlag, h.CommitOffset = []byte("new"), h.SysFlag|wire.PullSysFlagCommitOffset, 1
		expectRemark(t, c.pull(h), wire.ResponseSubscriptionParseFailed, invalid)
		if _, committed := b.offsets.Query(h.ConsumerGroup, h.Topic, 0); committed || b.groups.Lookup(h.ConsumerGroup) != nil {
			t.Error("a rejected pull has left state behind")
		}
	}
	h := inline("n <> 1")
	h.MaxMsgNums, h.SysFlag, h.CommitOffset = 2, h.SysFlag|wire.PullSysFlagCommitOffset, 1
	expectPull(t, c.pull(h), "code 0 next 3 2 3")
	if offset, _ := b.offsets.Query(h.ConsumerGroup, h.Topic, 0); offset != 1 {
		t.Errorf("offset %d is committed, want 1", offset)
	}
	expectRemark(t, c.pull(member.joinSQL("n > > 1", 2)), wire.ResponseFilterDataNotExist, invalid)
	testutil.Eventually(t, "the count of pulled messages", func() bool { return b.Stats().Pulled >= 4+8 })
}

// Messages that do not match neither end a held pull nor keep its offset from advancing.
func TestHeldSQLPull(t *testing.T) {
	shapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With(smallFiles, propertyFilter))
		producer := dial(t, b.addr, wire.EncodingJSON)
		consumer, member := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
		producer.createTopic("T", 1)
		h := member.joinSQL("n = 1", 1)
		hold := func() {
			consumer.write(wire.AppendPullRequest(nil, consumer.Encoding, wire.RequestPullMessage, consumer.next(), h))
		}
		// await repeats the pull until it has a message. An empty response takes a second.
		await := func(start time.Time, want string) {
			t.Helper()
			for empty := 1; ; empty++ {
				code, next, bodies := pullResult(t, consumer.receive())
				if h.QueueOffset = next; bodies == want {
					return
				}
				if code != wire.ResponsePullRetryImmediately || time.Since(start) < time.Duration(empty)*900*time.Millisecond {
					t.Fatalf("response %d after %v: code %d%s", empty, time.Since(start), code, bodies)
				}
				hold()
			}
		}
		start := time.Now()
		hold()
		testutil.Eventually(t, "a held pull", func() bool { return b.polls.Held() == 1 })
		producer.sendNumbered("T", "", append(make([]int, 50), 1)...)
		await(start, " 1")

		hold()
		testutil.Eventually(t, "a held pull", func() bool { return b.polls.Held() == 1 })
		member.joinSQL("n = 2", 2)
		expectPull(t, consumer.receive(), "code 19 next 51")
		start = time.Now()
		hold()
		producer.sendNumbered("T", "", 1, 2)
		await(start, " 2")

		hold()
		producer.sendNumbered("T", "", 0)
		expectPull(t, consumer.receive(), "code 20 next 54")
	})
}

// A pull reads a few messages at a time if they are large or the filter is expensive.
func TestSQLPullWorkIsBounded(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=16777216", propertyFilter))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.createTopic("T", 2)
	c.sendNumbered("T", "text\x01"+strings.Repeat("x", 30_000)+"\x02", append(make([]int, 19), 1)...)
	for n := range 8 {
		c.mustSend(sendHeader("T", 1, fmt.Sprintf("n\x01%d\x02", n/7)), []byte(strings.Repeat("1       ", 1<<17)))
	}
	c.drain("T", 0, 0, 20)
	c.drain("T", 1, 0, 8)
	for id, expression := range []string{strings.Repeat("text CONTAINS 'y' OR ", 64) + "n = 1", "n = 1"} {
		h := sqlPull(heldPullHeader("T", int32(id), 0, expression))
		for found := ""; strings.TrimSpace(found) != "1"; {
			_, next, bodies := pullResult(t, c.pull(h))
			if step := next - h.QueueOffset; step < 1 || step > 4 {
				t.Fatalf("queue %d: a pull examined %d messages", id, step)
			}
			h.QueueOffset, found = next, bodies
		}
	}
}

// As in Apache RocketMQ, gRPC does not need enablePropertyFilter.
func TestSQLOverGRPC(t *testing.T) {
	b := Start(t, WithGRPC())
	b.addTopic("T", "", 1)
	c, r := b.dialGRPC("c"), receiveOf("T", "G")
	r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: "n > 1"}
	b.admin.sendNumbered("T", "UNIQ_KEY\x01low\x02", 1)
	b.admin.sendNumbered("T", "UNIQ_KEY\x01high\x02", 2)
	c.expectIDs(r, "high#1")
}

// Neither does POP.
func TestSQLPop(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(smallFiles))
	c := dial(t, b.addr, wire.EncodingJSON)
	c.createTopic("T", 1)
	c.sendNumbered("T", "", 1, 2)
	c.drain("T", 0, 0, 2)
	pop := func(group, expression string) *wire.Command {
		return c.call(wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: group, Topic: "T", MaxMsgNums: 8,
			InvisibleTime: 60_000, ExpType: wire.ExpressionSQL92, Exp: expression}, nil)
	}
	expectRemark(t, pop("g", "n >"), wire.ResponseSubscriptionParseFailed, "position 4")
	if got := records(t, pop("g", "n > 1").Body); len(got) != 1 || string(got[0].Body) != "2" {
		t.Errorf("%d messages, want only the second", len(got))
	}
	if got := records(t, pop("all", "").Body); len(got) != 2 {
		t.Errorf("%d messages without an expression, want 2", len(got))
	}
}

func TestSQLPullOfRetryTopic(t *testing.T) {
	for setting, want := range map[string]string{"false": "code 0 next 3 1", "true": "code 0 next 3 2 3"} {
		b := Start(t, InDir(t.TempDir()), With(smallFiles, propertyFilter, "filterSupportRetry="+setting))
		c := dial(t, b.addr, wire.EncodingJSON)
		dial(t, b.addr, wire.EncodingJSON).joinSQL("n = 2", 1)
		c.sendNumbered("%RETRY%g", "RETRY_TOPIC\x01T\x02", 1, 2)
		c.sendNumbered("%RETRY%g", "RETRY_TOPIC\x01Other\x02", 3)
		c.drain("%RETRY%g", 0, 0, 3) // clients subscribe to "*", which is never filtered
		expectPull(t, c.pull(sqlPull(pullHeader("%RETRY%g", 0, 0, "n = 1"))), want)
	}
}
