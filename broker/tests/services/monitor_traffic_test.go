package services

import (
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

const groupWorks = "Messages are being consumed"

// expectSummary requires a report without findings.
func (s *scene) expectSummary(parts ...string) {
	s.T.Helper()
	s.expectNothing()
	testutil.Contains(s.T, "the summary", diagnosis.Merge([]diagnosis.Report{s.report()}).Summary(), parts...)
}

func (s *scene) expectTraffic(arrived, delivered, dead int64) {
	s.T.Helper()
	t := s.report().Traffic[0]
	got := [3]int64{t.Arrived, t.Delivered, t.DeadLetters}
	testutil.Equal(s.T, "the messages that arrived, were delivered and became dead letters", got, [3]int64{arrived, delivered, dead})
}

// workingScene has the member a, which has consumed two messages at each sample of a window.
func workingScene(t *testing.T) (s *scene, a *Client, work func()) {
	s = newScene(t)
	a = s.join("a", "*")
	work = s.consumer(a)(2, 2)
	s.pass(stepsPerWindow+1, work)
	s.expectSummary(groupWorks)
	return s, a, work
}

func TestDiagnosisOfAGroupThatBecomesIdle(t *testing.T) {
	s, _, _ := workingScene(t)
	s.expectTraffic(12, 12, 0)
	s.pass(2*stepsPerWindow, s.expectNothing)
	s.expectSummary("Cannot tell", "it is idle")
	s.expectTraffic(12, 12, 0)
}

func TestDiagnosisOfAConsumerThatIsRefused(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.UpdateGroup(`{"groupName":"G"}`)
	s := &scene{Broker: b, c: b.AddUser("u", "Allow Group:G Get")}
	beat := []byte(`{"clientID":"a","consumerDataSet":[{"groupName":"G"}]}`)
	ExpectRemark(t, s.c.Call(wire.RequestHeartBeat, nil, beat), wire.ResponseNoPermission, "")
	s.expectSummary("Cannot tell", "no consumer has joined", "audit:")
}

func TestDiagnosisOfAFilterThatSelectsNothing(t *testing.T) {
	s := newScene(t)
	a := s.join("a", "a,b")
	s.send(0, 5)
	h := PullHeader("T", 0, 0, "a,b")
	h.ConsumerGroup = []byte("G")
	a.Pull(h)
	s.commit(0, 5)
	s.pass(3*stepsPerWindow, s.expectNothing)
	s.expectSummary("Cannot tell", "none was delivered with the filter [a,b]")
	s.expectTraffic(5, 0, 0)
}

func TestDiagnosisBeginsAgainWithANewFilter(t *testing.T) {
	s, a, _ := workingScene(t)
	a.Join("G", "a", "T", "${tag}", 2)
	s.send(0, 1)
	s.expectSummary("Cannot tell", "[${tag}]")
}

func TestDiagnosisOfAMisspelledTopic(t *testing.T) {
	s, a, _ := workingScene(t)
	a.Join("G", "a", "Typo", "*", 2)
	s.expectSummary("Cannot tell", "topic Typo, which was not found")
}

func TestDiagnosisOfDeadLetters(t *testing.T) {
	s, _, work := workingScene(t)
	giveUp := func(offset message.QueueOffset) {
		s.c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", s.OffsetOf("T", 0, offset), -1), "")
		s.Settle()
	}
	giveUp(13)
	s.expectSummary("Cannot tell", "1 message of topic T went to the dead letter queue")
	for offset := range message.QueueOffset(11) {
		giveUp(2 + offset)
	}
	s.expectTraffic(12, 12, 12)
	s.pass(2 * stepsPerWindow)
	s.expect(diagnosis.PilingRetries, "12 became dead letters", "dlq redrive G")
	s.pass(stepsPerWindow, work)
	s.expectSummary(groupWorks)
}

func TestDiagnosisOfAMessageThatOutlastsItsInvisibleTime(t *testing.T) {
	s := newScene(t)
	a, request := s.receiver("a")
	s.pass(stepsPerWindow+1, func() {
		s.send(0, 1)
		Expect(a, pb.Code_OK, a.AckMessage, AckOf("G", a.Receive(request, 1)[0]))
	})
	s.expectSummary(groupWorks)
	s.send(0, 1)
	Expect(a, pb.Code_OK, a.ChangeInvisibleDuration, ChangeOf("G", a.Receive(request, 1)[0], 0))
	a.Receive(request, 1)
	s.expectSummary("Cannot tell", "not acknowledged in time")
}

func TestDiagnosisOfTwoProcessesWithOneClientID(t *testing.T) {
	s, a, _ := workingScene(t)
	s.join("a", "*")
	s.expectSummary(groupWorks) // so far, the client may only have reconnected
	testutil.Eventually(t, "the finding", func() bool {
		a.Join("G", "a", "T", "*", 1)
		return len(s.report().Findings) > 0
	})
	s.expect(diagnosis.DifferentSubscriptions, "the same client id: a ", "instanceName")
}

func TestDiagnosisOfRepeatedDeliveries(t *testing.T) {
	s, a, _ := workingScene(t)
	s.pull(a, 0, 0)
	s.expectSummary("Cannot tell", "repeats messages")
}

func TestDiagnosisOfMixedMembers(t *testing.T) {
	s, _, _ := workingScene(t)
	b := s.Connect()
	join := func(model string) {
		b.Request(wire.RequestHeartBeat, []byte(`{"clientID":"b","consumerDataSet":[{"groupName":"G","messageModel":"`+model+
			`","subscriptionDataSet":[{"topic":"T","subString":"*"},{"topic":"%RETRY%G","subString":"*"}]}]}`))
	}
	join(wire.ModelClustering)
	s.expectSummary("Cannot tell", "push and pull consumers are mixed")
	join(wire.ModelBroadcasting)
	s.expect(diagnosis.DifferentSubscriptions, "only one of a and b broadcasts")
}

func TestDiagnosisIgnoresTheOrderOfTags(t *testing.T) {
	s := newScene(t)
	s.join("a", "paid||refund")
	s.join("b", "refund || paid")
	s.expectNothing()
}

func TestDiagnosisOfQueuesThatCannotBeRead(t *testing.T) {
	s, _, _ := workingScene(t)
	setQueues := func(read, write int32) {
		// No request can hide a queue, but the store of an earlier release may have such a topic.
		s.UpdateTopic(wire.TopicConfig{TopicName: "T", ReadQueueNums: read, WriteQueueNums: write, Perm: 6}, "")
	}
	setQueues(2, 1)
	s.expectSummary(groupWorks)
	setQueues(2, 4)
	s.expect(diagnosis.Disabled, "2 read queues", "producers write to 4", "topic update T --queues 4")
	s.send(1, 1)
	setQueues(1, 1)
	s.expect(diagnosis.Disabled, "unread messages in queue 1", "--queues 2")
}

func TestDiagnosisOfAQueueThatItsMemberHasDropped(t *testing.T) {
	s, a, work := workingScene(t)
	s.send(1, 1)
	s.pull(a, 1, 0)
	s.commit(1, 1)
	s.send(1, 1)
	s.pass(stepsPerWindow/2, work)
	s.expectSummary("Cannot tell", "stands still")
	s.pass(2*stepsPerWindow, work)
	s.expect(diagnosis.HangingMessage, "No member pulls this queue: message q1m1")
}

func TestDiagnosisOfAConsumerThatNeverCommits(t *testing.T) {
	t.Parallel()
	s := emptyScene(Start(t, longWindow))
	s.c.CreateTopic("T", 1)
	s.send(0, 1)
	a := s.join("a", "*")
	s.pass(stepsPerWindow+1, func() {
		s.send(0, 1)
		s.pull(a, 0, s.ends[0]-1)
	})
	s.expectSummary("Cannot tell", "no committed offset")
}
