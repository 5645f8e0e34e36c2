package cli

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// orderlyMember consumes orders for billing, one queue in order, and never finishes a message whose
// body begins with "bad".
type orderlyMember struct {
	*testServer
	conn     *client.Conn
	next     map[int32]int64 // by queue
	finished []string
}

func (s *testServer) joinOrderly(queues int32) *orderlyMember {
	m := &orderlyMember{testServer: s, conn: s.dial(), next: map[int32]int64{}}
	heartbeat := wire.HeartbeatData{ClientID: "member", ConsumerDataSet: []wire.ConsumerData{{GroupName: "billing",
		ConsumeType: wire.ConsumePassively, MessageModel: wire.ModelClustering,
		SubscriptionDataSet: []wire.SubscriptionData{{Topic: "orders", SubString: "*"}}}}}
	m.request(client.Request{Code: wire.RequestHeartBeat, Body: wire.EncodeBody(heartbeat)})
	for id := range queues {
		lock := wire.LockBatchBody{ClientID: "member", ConsumerGroup: "billing",
			MQSet: []wire.MessageQueue{{BrokerName: "broker-a", Topic: "orders", QueueID: id}}}
		m.request(client.Request{Code: wire.RequestLockBatchMQ, Body: wire.EncodeBody(lock)})
		m.next[id] = 0
	}
	return m
}

// request returns the response, and passes over the requests that the broker sends meanwhile.
func (m *orderlyMember) request(r client.Request) *wire.Command {
	m.t.Helper()
	opaque, err := m.conn.WriteRequest(r, time.Minute)
	m.check(err)
	response, err := m.conn.ReadResponse(opaque, time.Minute)
	m.check(err)
	return response
}

// work pulls up to count messages of each queue, and commits those before the first bad message.
func (m *orderlyMember) work(count int32) {
	m.t.Helper()
	for id, offset := range m.next {
		response := m.request(client.Pull(&wire.PullMessageHeader{ConsumerGroup: []byte("billing"), Topic: []byte("orders"), QueueID: id,
			QueueOffset: offset, MaxMsgNums: count}))
		var header wire.PullMessageResponseHeader
		m.check(wire.DecodeHeader(response, &header))
		if wire.ResponseCode(response.Code) == wire.ResponsePullOffsetMoved {
			m.next[id] = header.NextBeginOffset
			continue
		}
		var v message.View
		for body := response.Body; message.ParseView(body, &v) == nil && !strings.HasPrefix(string(v.Body), "bad"); body = body[v.Size:] {
			m.finished = append(m.finished, string(v.Body))
			m.next[id]++
		}
		commit := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "billing", Topic: "orders", QueueID: id, CommitOffset: m.next[id]}
		m.request(client.Request{Code: wire.RequestUpdateConsumerOffset, Header: commit})
	}
}

func sorted(words string) string { return strings.Join(slices.Sorted(strings.FieldsSeq(words)), " ") }

func TestUnblockMovesEveryBlockingMessageToTheDeadLetters(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.diagnosisWindowMs=1000")
	s.createOrdersAndBilling("3")
	s.expect("group unblock billing --yes", exit.Failed, "found no message that blocks")
	first := strings.Fields(s.values("produce orders -q 0 a bad1 b bad2 bad3 c", "id"))[1]
	s.expect("produce orders -q 1 bad4 d", exit.OK, "")
	s.expect("produce orders -q 2 e", exit.OK, "")
	s.awaitValues("consume orders", "topic", strings.TrimSpace(strings.Repeat("orders ", 9)))
	member := s.joinOrderly(3)
	member.work(32)
	s.awaitValues("group unblock billing --dry-run", "outcome", "blocks blocks")
	s.expect("group why billing", exit.OK, `"peregrine group unblock billing"`)
	s.expect("group unblock billing", exit.Failed, "this would move 2 messages to the dead letters of group billing")
	s.expect("dlq list billing", exit.OK, "no pending dead letters")

	ended := make(chan string, 1)
	go func() {
		code, output := s.run("group unblock billing --follow --yes")
		ended <- fmt.Sprint("exit code ", code, ", moved ", strings.Count(output, "moved"))
	}()
	testutil.Eventually(t, "the end of the command", func() bool {
		member.work(32)
		return len(ended) > 0
	})
	testutil.Equal(t, "the result", <-ended, "exit code 0, moved 4")
	testutil.Equal(t, "the consumed messages", sorted(strings.Join(member.finished, " ")), "a b c d e")
	testutil.Equal(t, "the dead letters", sorted(s.values("dlq list billing", "body")), "bad1 bad2 bad3 bad4")
	testutil.Equal(t, "their topic", s.values("dlq list billing --id "+first, "properties.RETRY_TOPIC"), "orders")
	s.expect("message history orders "+first, exit.OK, "dead letter")
	s.expect("group lag billing", exit.OK, "total lag: 0")
}

func TestUnblockReachesAMemberThatHasStoppedPulling(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.diagnosisWindowMs=200")
	s.createOrdersAndBilling("1")
	s.expect("produce orders bad good later", exit.OK, "")
	s.awaitValues("consume orders", "body", "bad good later")
	member := s.joinOrderly(1)
	member.work(2) // and then its buffer is full
	s.awaitValues("group unblock billing --dry-run", "offset", "0")
	offsetID := s.values("group unblock billing --yes", "offsetId")

	for {
		request, err := member.conn.ReadCommand(time.Minute)
		s.check(err)
		if wire.RequestCode(request.Code) == wire.RequestResetConsumerClientOffset {
			testutil.Contains(t, "the reset", string(request.Body), `"queueId":0`, "}:1}")
			break
		}
	}

	// Until the member has followed, the next message stands still without being at fault.
	testutil.Eventually(t, "a finding about the next message", func() bool {
		_, output := s.run("group why billing --json")
		return strings.Contains(output, `"offset":1`)
	})
	s.expect("group unblock billing --yes", exit.Failed, "found no message that blocks")
	repeated := wire.UnblockQueueRequestHeader{Group: "billing", Topic: "orders", MsgID: offsetID}
	response := member.request(client.Request{Code: wire.RequestUnblockQueue, Header: repeated})
	testutil.Equal(t, "the response to a repeated request", wire.ResponseCode(response.Code), wire.ResponseQueryNotFound)
	testutil.Equal(t, "the dead letters", s.values("dlq list billing", "body"), "bad")
}

func TestUnblockLetsAnOrderedPopGoOn(t *testing.T) {
	t.Parallel()
	s := startServer(t, "peregrine.diagnosisWindowMs=200")
	s.createOrdersAndBilling("1")
	s.expect("produce orders bad good", exit.OK, "")
	member := s.joinOrderly(0)
	pop := func() string {
		h := &wire.PopMessageRequestHeader{ConsumerGroup: "billing", Topic: "orders", MaxMsgNums: 1, InvisibleTime: 3600_000,
			PollTime: 10_000, BornTime: time.Now().UnixMilli(), Order: true}
		response := member.request(client.Request{Code: wire.RequestPopMessage, Header: h})
		var v message.View
		s.check(message.ParseView(response.Body, &v))
		return string(v.Body)
	}
	testutil.Equal(t, "the first pop", pop(), "bad")
	s.awaitValues("group unblock billing --dry-run", "offset", "0")
	testutil.Equal(t, "the outcome", s.values("group unblock billing --yes", "outcome"), "moved")
	testutil.Equal(t, "the second pop", pop(), "good")
	s.awaitValues("dlq list billing", "body", "bad")
}
