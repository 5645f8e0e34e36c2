package services

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// Messages that do not match neither end a held pull nor keep its offset from advancing.
func TestHeldSQLPull(t *testing.T) {
	Shapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With(SmallFiles, PropertyFilter))
		producer := Dial(t, b.Addr, wire.EncodingJSON)
		consumer, member := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
		producer.CreateTopic("T", 1)
		h := member.JoinSQL("n = 1", 1)
		hold := func() {
			consumer.Write(wire.AppendPullRequest(nil, consumer.Encoding, wire.RequestPullMessage, consumer.Next(), h))
		}
		// await repeats the pull until it has a message. An empty response takes a second.
		await := func(start time.Time, want string) {
			t.Helper()
			for empty := 1; ; empty++ {
				code, next, bodies := PullResult(t, consumer.Receive())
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
		testutil.Eventually(t, "a held pull", func() bool { return b.Stats().Held == 1 })
		producer.SendNumbered("T", "", append(make([]int, 50), 1)...)
		await(start, " 1")

		hold()
		testutil.Eventually(t, "a held pull", func() bool { return b.Stats().Held == 1 })
		member.JoinSQL("n = 2", 2)
		ExpectPull(t, consumer.Receive(), "code 19 next 51")
		start = time.Now()
		hold()
		producer.SendNumbered("T", "", 1, 2)
		await(start, " 2")

		hold()
		producer.SendNumbered("T", "", 0)
		ExpectPull(t, consumer.Receive(), "code 20 next 54")
	})
}

// A pull examines a few messages at a time if the filter is expensive. The size of their bodies
// does not count, since a filter does not touch those.
func TestSQLPullWorkIsBounded(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=16777216", PropertyFilter))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.CreateTopic("T", 2)
	c.SendNumbered("T", "text\x01"+strings.Repeat("x", 30_000)+"\x02", append(make([]int, 19), 1)...)
	for n := range 8 {
		c.MustSend(SendHeader("T", 1, fmt.Sprintf("n\x01%d\x02", n/7)), []byte(strings.Repeat("1       ", 1<<17)))
	}
	c.Drain("T", 0, 0, 20)
	c.Drain("T", 1, 0, 8)
	h := SQLPull(HeldPullHeader("T", 0, 0, strings.Repeat("text CONTAINS 'y' OR ", 64)+"n = 1"))
	for found := ""; found != "1"; {
		_, next, bodies := PullResult(t, c.Pull(h))
		if step := next - h.QueueOffset; step < 1 || step > 4 {
			t.Fatalf("a pull with an expensive filter examined %d messages, want 1 to 4", step)
		}
		h.QueueOffset, found = next, strings.TrimSpace(bodies)
	}
	if _, next, _ := PullResult(t, c.Pull(SQLPull(HeldPullHeader("T", 1, 0, "n = 1")))); next != 8 {
		t.Errorf("a pull with a cheap filter examined %d large messages, want all 8", next)
	}
}

// As in Apache RocketMQ, gRPC does not need enablePropertyFilter.
func TestSQLOverGRPC(t *testing.T) {
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: "n > 1"}
	b.Admin.SendNumbered("T", "UNIQ_KEY\x01low\x02", 1)
	b.Admin.SendNumbered("T", "UNIQ_KEY\x01high\x02", 2)
	c.ExpectIDs(r, "high#1")
}

// Neither does POP.
func TestSQLPop(t *testing.T) {
	b := Start(t, InDir(t.TempDir()), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("T", 1)
	c.SendNumbered("T", "", 1, 2)
	c.Drain("T", 0, 0, 2)
	pop := func(group, expression string) *wire.Command {
		return c.Call(wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: group, Topic: "T", MaxMsgNums: 8,
			InvisibleTime: 60_000, ExpType: wire.ExpressionSQL92, Exp: expression}, nil)
	}
	ExpectRemark(t, pop("g", "n >"), wire.ResponseSubscriptionParseFailed, "position 4")
	if got := Records(t, pop("g", "n > 1").Body); len(got) != 1 || string(got[0].Body) != "2" {
		t.Errorf("%d messages, want only the second", len(got))
	}
	if got := Records(t, pop("all", "").Body); len(got) != 2 {
		t.Errorf("%d messages without an expression, want 2", len(got))
	}
}

func TestSQLPullOfRetryTopic(t *testing.T) {
	for setting, want := range map[string]string{"false": "code 0 next 3 1", "true": "code 0 next 3 2 3"} {
		b := Start(t, InDir(t.TempDir()), With(SmallFiles, PropertyFilter, "filterSupportRetry="+setting))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		Dial(t, b.Addr, wire.EncodingJSON).JoinSQL("n = 2", 1)
		c.SendNumbered("%RETRY%g", "RETRY_TOPIC\x01T\x02", 1, 2)
		c.SendNumbered("%RETRY%g", "RETRY_TOPIC\x01Other\x02", 3)
		c.Drain("%RETRY%g", 0, 0, 3) // clients subscribe to "*", which is never filtered
		ExpectPull(t, c.Pull(SQLPull(PullHeader("%RETRY%g", 0, 0, "n = 1"))), want)
	}
}

func TestGoConsumerPullsBeforeItsHeartbeatUnlessItCouldUseSQL(t *testing.T) {
	t.Parallel()
	for setting, want := range map[string]wire.ResponseCode{"false": wire.ResponseSuccess, "true": wire.ResponseSubscriptionNotExist} {
		c := Start(t, With("enablePropertyFilter="+setting)).Connect()
		c.MustSend(SendHeader("T", 0, ""), []byte("m"))
		c.Drain("T", 0, 0, 1)
		fields := map[string]string{"consumerGroup": "G", "topic": "T", "queueId": "0", "queueOffset": "0", "maxMsgNums": "32",
			"sysFlag": "0", "commitOffset": "0", "suspendTimeoutMillis": "0", "subVersion": "0"}
		c.Write(FrameWith(wire.RequestPullMessage, fields, ""))
		c.ExpectCode(wire.ResponseSubscriptionNotExist) // the Java client sends a heartbeat at once

		const goClientVersion = 317
		header, _ := json.Marshal(map[string]any{"code": wire.RequestPullMessage, "language": "GO", "version": goClientVersion, "opaque": 1,
			"extFields": fields})
		frame := binary.BigEndian.AppendUint32(nil, uint32(4+len(header)))
		c.Write(append(binary.BigEndian.AppendUint32(frame, uint32(len(header))), header...))
		c.ExpectCode(want)
	}
}

func TestMistakenFilterIsRejectedAndSkipsNothing(t *testing.T) {
	t.Parallel()
	b := Start(t, With(PropertyFilter))
	c := b.Connect()
	c.SendNumbered("T", "", 1)
	c.Drain("T", 0, 0, 1)
	pop := PopHeader("G", "T", 0)
	pop.ExpType = "SQL92"
	for expression, problem := range map[string]string{"'n' = '1'": "without quotes", "'TAGS' = 'A' AND n = 1": "without quotes",
		"'n' IS NULL": "without quotes", "'n' CONTAINS '1'": "without quotes",
		"n = 2 n = 1": "AND or OR", "n = 008": "AND or OR"} {
		pop.Exp = expression
		ExpectRemark(t, c.Call(wire.RequestPopMessage, pop, nil), wire.ResponseSubscriptionParseFailed, problem)
		ExpectRemark(t, c.Pull(SQLPull(PullHeader("T", 0, 0, expression))), wire.ResponseSubscriptionParseFailed, problem)
	}
	for _, expression := range []string{"'1' = n", "1 = 1 AND n <> '2'", "'1' = '1' AND n = 1"} {
		testutil.Equal(t, expression, c.Pull(SQLPull(PullHeader("T", 0, 0, expression))).Code, int32(wire.ResponseSuccess))
	}
	pop.Exp = "n = 1"
	c.ExpectPop(pop, "1")
}
