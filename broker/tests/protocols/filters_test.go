package protocols

import (
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// joinWithTags adds a new connection to the group G.
func joinWithTags(b *Broker, id string, version int, tags ...string) *Client {
	c := b.Connect()
	subscribeToTags(c, id, version, tags...)
	return c
}

func subscribeToTags(c *Client, id string, version int, tags ...string) {
	c.Request(wire.RequestHeartBeat, fmt.Appendf(nil, `{"clientID":%q,"consumerDataSet":[{"groupName":"G","messageModel":"CLUSTERING",`+
		`"subscriptionDataSet":[{"topic":"T","subString":%q,"tagsSet":["%s"],"subVersion":%d}]}]}`,
		id, strings.Join(tags, "||"), strings.Join(tags, `","`), version))
}

// pushPull is a pull of a push consumer in the group G, which relies on its heartbeats.
func pushPull(offset, version int64) *wire.PullMessageHeader {
	return &wire.PullMessageHeader{ConsumerGroup: []byte("G"), Topic: []byte("T"), QueueOffset: offset, MaxMsgNums: 32, SubVersion: version}
}

// sendTagged sends messages whose tag is the first letter of their id.
func sendTagged(b *Broker, ids ...string) {
	c := b.Connect()
	for _, id := range ids {
		c.MustSend(SendHeader("T", 0, "UNIQ_KEY\x01"+id+"\x02TAGS\x01"+id[:1]+"\x02"), []byte(id))
	}
	b.Settle()
}

// joinAsPushConsumer is joinWithTags with the retry topic, or with an SQL92 filter.
func joinAsPushConsumer(b *Broker, id, expression string) *Client {
	c := b.Connect()
	subscription := fmt.Sprintf(`{"topic":"T","subString":%q,"tagsSet":["%s"],"subVersion":1}`,
		expression, strings.ReplaceAll(expression, "||", `","`))
	if strings.Contains(expression, "=") {
		subscription = SQLSubscription("T", expression, 1)
	}
	c.Request(wire.RequestHeartBeat, fmt.Appendf(nil, `{"clientID":%q,"consumerDataSet":[{"groupName":"G","messageModel":"CLUSTERING",`+
		`"subscriptionDataSet":[%s,{"topic":"%%RETRY%%G","subString":"*","subVersion":1}]}]}`, id, subscription))
	return c
}

func retryPull(id int32) *wire.PullMessageHeader {
	h := pushPull(0, 1)
	h.Topic, h.QueueID = []byte("%RETRY%G"), id
	return h
}

// waitAsMembers lets time pass while the members stay connected.
func waitAsMembers(d time.Duration, members ...*Client) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(10 * time.Second) {
		for _, c := range members {
			c.MustCall(wire.RequestGetMinOffset, wire.TopicQueueRequestHeader{Topic: "T"}, "")
		}
	}
}

// lasting keeps a member that sends no further heartbeat.
var lasting = With("channelExpiredTimeout=36000000", "enablePropertyFilter=true")

func TestMessageThatAPullPassesOverReachesTheMemberThatSelectsIt(t *testing.T) {
	t.Parallel()
	for name, filters := range map[string][2]string{
		"a tag is added": {"p", "p||r"}, "a tag is renamed": {"p", "r"}, "SQL92": {"TAGS = 'p'", "TAGS = 'r'"},
	} {
		t.Run(name, func(t *testing.T) {
			InVirtualTime(t, func(t *testing.T) {
				b := Start(t, lasting)
				sendTagged(b, "p1", "r1", "x1", "r2", "p2")
				old, next := joinAsPushConsumer(b, "old", filters[0]), joinAsPushConsumer(b, "next", filters[1])
				list := old.MustCall(wire.RequestGetConsumerListByGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: "G"}, "")
				testutil.Equal(t, "the members", string(list.Body), `{"consumerIdList":["next","old"]}`)
				ExpectPull(t, old.Pull(retryPull(0)), "code 19 next 0")
				ExpectPull(t, old.Pull(pushPull(0, 1)), "code 0 next 5 p1 p2")

				// The only retry queue belongs to the old member, so the broker adds another.
				waitAsMembers(time.Minute, old, next)
				ExpectPull(t, next.Pull(retryPull(1)), "code 19 next 0")
				waitAsMembers(time.Minute, old, next)
				copies := next.Pull(retryPull(1))
				ExpectPull(t, copies, "code 0 next 2 r1 r2")
				ExpectPull(t, old.Pull(retryPull(0)), "code 19 next 0")
				copied := Records(t, copies.Body)[0]
				testutil.Contains(t, "the copy", Plain(copied.Properties), "RETRY_TOPIC=T|")
				testutil.Equal(t, "the attempts of the copy", copied.ReconsumeTimes, 0)
			})
		})
	}
}

func TestCopyForAnotherMemberOutlastsARestartAndEndsAsADeadLetter(t *testing.T) {
	t.Parallel()
	for name, wantDead := range map[string]bool{"the deployment ends": false, "the member is never reached": true} {
		t.Run(name, func(t *testing.T) {
			InVirtualTime(t, func(t *testing.T) {
				b := Start(t, lasting, OnDisk(faultfs.New()))
				sendTagged(b, "p1", "r1")
				joinAsPushConsumer(b, "next", "r")
				ExpectPull(t, joinAsPushConsumer(b, "old", "p").Pull(pushPull(0, 1)), "code 0 next 2 p1")

				b.Restart(b.Disk)
				members := []*Client{joinAsPushConsumer(b, "old", "p")}
				waitAsMembers(time.Minute, members...) // the other member is slow to connect again
				members = append(members, joinAsPushConsumer(b, "next", "r"))
				if !wantDead {
					members[0].Close()
					waitAsMembers(time.Minute, members[1])
					ExpectPull(t, members[1].Pull(retryPull(0)), "code 0 next 1 r1")
					return
				}
				waitAsMembers(time.Hour, members...)
				letters := b.Connect().Pull(PullHeader("%DLQ%G", 0, 0, "*"))
				ExpectPull(t, letters, "code 0 next 1 r1")
				letter := Records(t, letters.Body)[0]
				testutil.Contains(t, "the dead letter", Plain(letter.Properties), "UNIQ_KEY=r1|", "DEAD_CAUSE=the members of the group had")
			})
		})
	}
}

// A pull consumer reads no retry topic, and a copy would overtake in an orderly group.
func TestQueueWaitsForTheEndOfADeploymentIfACopyWouldNotDo(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, lasting)
		sendTagged(b, "p1", "x1", "r1", "p2")
		old, next := joinWithTags(b, "old", 1, "p"), joinWithTags(b, "next", 1, "r")
		ExpectPull(t, old.Pull(pushPull(0, 1)), "code 0 next 2 p1")
		ExpectRemark(t, old.Pull(pushPull(2, 1)), wire.ResponseSystemError, "only another member of group G selects the message")
		// A client that has yet to announce its filter would drop r1 itself.
		ExpectRemark(t, b.Connect().Pull(pushPull(0, 1)), wire.ResponseSubscriptionNotLatest, "not latest")
		ExpectRemark(t, old.Pull(pushPull(2, 2)), wire.ResponseSubscriptionNotLatest, "not latest")

		waitAsMembers(10*time.Minute, old, next)
		ExpectPull(t, old.Pull(pushPull(2, 1)), "code 0 next 4 p2")
		b.Settle()
		ExpectPull(t, b.Connect().Pull(PullHeader("%DLQ%G", 0, 0, "*")), "code 0 next 1 r1")
	})
}

func receiveOfTags(expression string) *pb.ReceiveMessageRequest {
	r := ReceiveOf("T", "G")
	r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_TAG, Expression: expression}
	if strings.Contains(expression, "=") {
		r.FilterExpression.Type = pb.FilterType_SQL
	}
	return r
}

func TestReceivePassesOverOnlyWhatNoMemberSelects(t *testing.T) {
	t.Parallel()
	for name, filters := range map[string][2]string{"tags": {"p", "p||r"}, "SQL92": {"TAGS = 'p'", "TAGS = 'r'"}} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, WithGRPC())
			b.AddTopic("T", "", 1)
			old, next := b.DialGRPC("old"), b.DialGRPC("next")
			settings := Subscribing("G", "T", "")
			settings.GetSubscription().Subscriptions[0].Expression = receiveOfTags(filters[1]).FilterExpression
			next.Settings(settings)
			sendTagged(b, "p1", "r1", "x1", "r2", "p2")
			old.ExpectIDs(receiveOfTags(filters[0]), "p1#1 p2#1")

			// The old member now stops in the retry topic, and must still get new messages.
			held := b.Hold(old, receiveOfTags(filters[0]))
			sendTagged(b, "p3")
			testutil.Equal(t, "the held receive", IDs(<-held), "p3#1")
			b.Restart(b.Disk)
			b.DialGRPC("next").ExpectIDs(receiveOfTags("*"), "r1#1 r2#1")
		})
	}
}

// The members declare no filters here, as after a restart of the broker.
func TestOrderedReceiveWaitsForTheMemberThatSelectsAMessage(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	b.UpdateGroup(`{"groupName":"G","consumeMessageOrderly":true}`)
	paid, refund := b.DialGRPC("paid"), b.DialGRPC("refund")
	Expect(refund, pb.Code_OK, refund.Heartbeat, &pb.HeartbeatRequest{Group: Named("G"), ClientType: pb.ClientType_SIMPLE_CONSUMER})
	consumeRefund := func(want string) {
		Expect(refund, pb.Code_OK, refund.AckMessage, AckOf("G", refund.ExpectIDs(receiveOfTags("r"), want)...))
	}
	sendTagged(b, "r0")
	consumeRefund("r0#1")

	sendTagged(b, "r1", "x1")
	held := b.Hold(paid, receiveOfTags("p"))
	consumeRefund("r1#1")
	sendTagged(b, "r2", "p1")
	Expect(refund, pb.Code_OK, refund.NotifyClientTermination, &pb.NotifyClientTerminationRequest{})
	testutil.Equal(t, "the receive after the other member has left", IDs(<-held), "p1#1")
}

func TestReceiverThatIsSlowToConnectAfterARestartMissesNothing(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		b := Start(t, WithGRPC(), lasting, OnDisk(faultfs.New()))
		b.AddTopic("T", "", 1)
		declare := func(member string) {
			settings := Subscribing("G", "T", "")
			settings.GetSubscription().Subscriptions[0].Expression = receiveOfTags("p").FilterExpression
			b.DialGRPC(member).Settings(settings)
		}
		consume := func(tag, want string) {
			t.Helper()
			c := b.DialGRPC(tag)
			Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", c.ExpectIDs(receiveOfTags(tag), want)...))
		}
		declare("p")
		declare("r") // this member changes its filter, and does not declare that yet
		sendTagged(b, "r0", "p0")
		consume("r", "r0#1")
		consume("p", "p0#1")
		time.Sleep(20 * time.Second)

		b.Restart(b.Disk)
		sendTagged(b, "r1", "x1", "p1")
		consume("p", "p1#1")
		time.Sleep(30 * time.Second)
		consume("r", "r1#1")

		// One member has declared its filter again, and the other only sends heartbeats.
		declare("p")
		refund := b.DialGRPC("r")
		beat := &pb.HeartbeatRequest{Group: Named("G"), ClientType: pb.ClientType_SIMPLE_CONSUMER}
		for range 7 {
			Expect(refund, pb.Code_OK, refund.Heartbeat, beat)
			time.Sleep(10 * time.Second)
		}
		b.Restart(b.Disk)
		sendTagged(b, "r2", "p2")
		consume("p", "p2#1")
		consume("r", "r2#1")

		// A member that stays away no longer holds up the other member.
		time.Sleep(50 * time.Second)
		sendTagged(b, "r3", "p3")
		consume("p", "p3#1")
		sendTagged(b, "r4")
		consume("r", "r4#1")
	})
}

func TestPopKeepsAMessageForAMemberWhoseConnectionHasBroken(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	stays := joinWithTags(b, "stays", 1, "p")
	joinWithTags(b, "breaks", 1, "r").Close()
	testutil.Eventually(t, "the end of the connection", func() bool {
		members := stays.MustCall(wire.RequestGetConsumerListByGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: "G"}, "")
		return !strings.Contains(string(members.Body), "breaks")
	})
	sendTagged(b, "r1", "x1", "p1")
	b.DialGRPC("paid").ExpectIDs(receiveOfTags("p"), "p1#1")
	b.DialGRPC("refund").ExpectIDs(receiveOfTags("*"), "r1#1")
}

func TestMessageThatAClientWouldDropOrMistakeReachesItsMember(t *testing.T) {
	t.Parallel()
	for name, send := range map[string]func(b *Broker, old *Client){
		"a retry in the queue of the other member": func(b *Broker, old *Client) {
			b.Connect().MustSend(SendHeader("%RETRY%G", 0, "UNIQ_KEY\x01r1\x02TAGS\x01BB\x02RETRY_TOPIC\x01T\x02"), []byte("r1"))
			waitAsMembers(time.Minute, old)
			ExpectPull(b.T.(*testing.T), old.Pull(retryPull(0)), "code 20 next 1")
		},
		"tags with the same hash code": func(b *Broker, old *Client) {
			b.Connect().MustSend(SendHeader("T", 0, "UNIQ_KEY\x01r1\x02TAGS\x01BB\x02"), []byte("r1"))
			b.Settle()
			ExpectPull(b.T.(*testing.T), old.Pull(pushPull(0, 1)), "code 20 next 1")
		},
	} {
		t.Run(name, func(t *testing.T) {
			InVirtualTime(t, func(t *testing.T) {
				b := Start(t, lasting)
				b.Connect().CreateTopic("T", 1)
				old, next := joinAsPushConsumer(b, "old", "Aa"), joinAsPushConsumer(b, "next", "BB")
				old.Pull(retryPull(0))
				send(b, old)
				waitAsMembers(time.Minute, old, next)
				ExpectPull(t, next.Pull(retryPull(1)), "code 19 next 0")
				waitAsMembers(time.Minute, old, next)
				ExpectPull(t, next.Pull(retryPull(1)), "code 0 next 1 r1")
			})
		})
	}
}

func TestMemberThatIsSlowToConnectAgainMissesNothing(t *testing.T) {
	t.Parallel()
	for name, isRestarted := range map[string]bool{"after a restart": true, "after a broken connection": false} {
		t.Run(name, func(t *testing.T) {
			InVirtualTime(t, func(t *testing.T) {
				b := Start(t, lasting, OnDisk(faultfs.New()))
				sendTagged(b, "p0")
				old, next := joinAsPushConsumer(b, "old", "p"), joinAsPushConsumer(b, "next", "r")
				old.MustCall(wire.RequestUpdateConsumerOffset, wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T"}, "")
				waitAsMembers(time.Minute, old, next)
				if isRestarted {
					old.Pull(pushPull(0, 1))
					old.Close()
					next.Close()
					time.Sleep(20 * time.Second)
					b.Restart(b.Disk)
					old = joinAsPushConsumer(b, "old", "p")
				} else {
					next.Close()
					old = joinAsPushConsumer(b, "old", "p")
				}
				waitAsMembers(30*time.Second, old)
				sendTagged(b, "r1")
				ExpectPull(t, old.Pull(pushPull(0, 1)), "code 0 next 2 p0")
				b.Settle()
				staged := PullHeader("%RETRY%G_T", 0, 0, "*")
				ExpectPull(t, b.Connect().Pull(staged), "code 0 next 1 r1")

				// The copies are not for a group that happens to have the name of their topic.
				staged.ConsumerGroup = []byte("G_T")
				ExpectPull(t, b.Connect().Pull(staged), "code 20 next 1")
			})
		})
	}
}

func TestOrderlyQueueWaitsAndIsNotOvertakenByACopy(t *testing.T) {
	t.Parallel()
	b := Start(t, lasting)
	sendTagged(b, "r1")
	old := joinAsPushConsumer(b, "old", "p")
	joinAsPushConsumer(b, "next", "r")
	old.MustCall(wire.RequestLockBatchMQ, nil,
		`{"consumerGroup":"G","clientId":"old","mqSet":[{"topic":"T","brokerName":"test","queueId":0}]}`)
	ExpectRemark(t, old.Pull(pushPull(0, 1)), wire.ResponseSystemError, "this queue waits")
}
