package services

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/budget"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// The window is so long that the broker takes no sample after its first. The tests take them, at
// times of their choice.
const (
	step           = message.Millis(600_000)
	stepsPerWindow = 6
)

var longWindow = With(fmt.Sprint("peregrine.diagnosisWindowMs=", step*stepsPerWindow))

// scene is the group G, which has offsets at the start of the topic T.
type scene struct {
	*Broker
	c    *Client
	now  message.Millis
	ends [2]int64
}

func newScene(t *testing.T, options ...Option) *scene {
	t.Parallel()
	return sceneOn(Start(t, OnDisk(faultfs.New()), longWindow, WithGRPC(), Combine(options...)))
}

// emptyScene takes the first sample. The broker would otherwise take it in the midst of a slow
// test, and count from there.
func emptyScene(b *Broker) *scene {
	s := &scene{Broker: b, c: b.Connect(), now: message.SteadyNow()}
	s.Monitor().Sample(s.now)
	return s
}

func sceneOn(b *Broker) *scene {
	s := emptyScene(b)
	s.c.CreateTopic("T", 2)
	s.setGroup("")
	s.commit(0, 0)
	s.commit(1, 0)
	return s
}

func (s *scene) setGroup(fields string) {
	s.c.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"G"`+fields+`}`)
}

func (s *scene) commit(queue int32, offset int64) {
	h := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "G", Topic: "T", QueueID: queue, CommitOffset: offset}
	s.c.MustCall(wire.RequestUpdateConsumerOffset, h, "")
}

// send stores messages with the tag a and ids such as q0m7.
func (s *scene) send(queue int32, n int) {
	for range n {
		id := fmt.Sprintf("q%dm%d", queue, s.ends[queue])
		s.c.MustSend(SendHeader("T", queue, string(EncodeProperties(Object{"UNIQ_KEY": id, "TAGS": "a"}))), []byte(id))
		s.ends[queue]++
	}
	s.Settle()
}

func (s *scene) join(id, expression string) *Client {
	c := s.Connect()
	c.Join("G", id, "T", expression, 1)
	return c
}

// pull fetches up to 32 messages. Rebalances may have sent requests to the member.
func (s *scene) pull(member *Client, queue int32, offset int64) {
	h := PullHeader("T", queue, offset, "*")
	h.ConsumerGroup = []byte("G")
	member.Pull(h)
	testutil.Eventually(s.T, "the pull", func() bool {
		var stats wire.ConsumeStats
		response := s.c.MustCall(wire.RequestGetConsumeStats, &wire.GetConsumeStatsRequestHeader{ConsumerGroup: "G", Topic: "T"}, "")
		testutil.Must(s.T, wire.DecodeBody(response.Body, &stats))
		for q, offsets := range stats.OffsetTable {
			if q.QueueID == queue {
				return offsets.PullOffset == min(offset+32, s.ends[queue])
			}
		}
		return false
	})
}

// pass takes samples, and calls each of the functions before each.
func (s *scene) pass(samples int, work ...func()) {
	for range samples {
		for _, f := range work {
			f()
		}
		s.now += step
		s.Monitor().Sample(s.now)
	}
}

func (s *scene) report() (r diagnosis.Report) {
	s.T.Helper()
	response := s.c.MustCall(wire.RequestDiagnoseGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: "G"}, "")
	if err := json.Unmarshal(response.Body, &r); err != nil {
		s.T.Fatal(err)
	}
	return r
}

func (s *scene) expectNothing() {
	s.T.Helper()
	if r := s.report(); len(r.Findings) > 0 {
		s.T.Fatalf("a false alarm: %+v", r.Findings)
	}
}

// expect returns the only finding, whose sentence must have all the parts.
func (s *scene) expect(cause diagnosis.Cause, parts ...string) diagnosis.Finding {
	s.T.Helper()
	r := s.report()
	if len(r.Findings) != 1 || r.Findings[0].Cause != cause {
		s.T.Fatalf("want %s: %+v", cause, r)
	}
	for _, part := range parts {
		if !strings.Contains(r.Findings[0].Text, part) {
			s.T.Errorf("no %q in: %s", part, r.Findings[0].Text)
		}
	}
	return r.Findings[0]
}

// expectAfterAWindow also requires that the cause is not named earlier.
func (s *scene) expectAfterAWindow(cause diagnosis.Cause, parts ...string) diagnosis.Finding {
	s.T.Helper()
	s.pass(stepsPerWindow, s.expectNothing)
	s.expectNothing()
	s.pass(1)
	return s.expect(cause, parts...)
}

func TestNoMembers(t *testing.T) {
	s := newScene(t)
	member := s.join("a", "*")
	s.pass(2 * stepsPerWindow)
	member.MustCall(wire.RequestUnregisterClient, wire.UnregisterClientRequestHeader{ClientID: "a", ConsumerGroup: "G"}, "")
	s.send(0, 3)
	s.expectAfterAWindow(diagnosis.NoMembers, "the last one left 1h ago", "lag there is 3")

	// A consumer that sends no heartbeats is known by its progress.
	s.commit(0, 1)
	s.pass(stepsPerWindow, s.expectNothing)
	s.commit(0, 3)
	s.pass(2*stepsPerWindow, s.expectNothing)
}

func TestNoMemberSubscribesToATopic(t *testing.T) {
	s := newScene(t)
	s.c.CreateTopic("U", 1)
	s.Connect().Join("G", "a", "U", "*", 1)
	s.send(0, 3)
	s.expectAfterAWindow(diagnosis.NoMembers, "No member subscribes to topic T", "group seek G T --to end")
}

func TestNoMemberSubscribesToTheTopicOfARetry(t *testing.T) {
	s := newScene(t)
	s.c.CreateTopic("U", 1)
	s.send(0, 1)
	popped := s.c.ExpectPop(PopHeader("G", "T", 0), "q0m0")[0]
	s.c.MustCall(wire.RequestChangeMessageInvisibleTime, ChangeHeader(popped.Ack, 0), "")
	testutil.Eventually(t, "the retry is stored", func() bool { return s.Stats().Pops.Retried > 0 })
	s.Settle()
	testutil.Eventually(t, "only the retry is left", func() bool { return s.report().Lag == 1 })
	s.DialGRPC("a").Settings(Subscribing("G", "U", "*"))
	s.expectAfterAWindow(diagnosis.NoMembers, "No member subscribes to topic T", "lag there is 1", "group seek G T --to end")
}

func TestDifferentSubscriptions(t *testing.T) {
	s := newScene(t)
	s.join("a", "paid")
	s.join("b", "paid")
	s.expectNothing()
	odd := s.join("c", "refund")
	f := s.expect(diagnosis.DifferentSubscriptions, "a to [T:paid] and c to [T:refund]")
	if got := fmt.Sprint(f.Subscriptions); got != "[{a T:paid} {b T:paid} {c T:refund}]" {
		t.Error(got)
	}
	odd.Join("G", "c", "T", "paid", 2)
	s.expectNothing()
}

func TestDisabled(t *testing.T) {
	s := newScene(t)
	s.setGroup(`,"consumeEnable":false`)
	s.expect(diagnosis.Disabled, "group update G --paused=false")
	s.setGroup("")
	s.send(0, 1)
	closed := &wire.CreateTopicRequestHeader{Topic: "T", DefaultTopic: "TBW102", ReadQueueNums: 2, WriteQueueNums: 2, Perm: 2,
		TopicFilterType: "SINGLE_TAG"}
	s.c.MustCall(wire.RequestUpdateAndCreateTopic, closed, "")
	s.expect(diagnosis.Disabled, "topic update T --perm rw")
}

func TestHangingMessageOfAPullConsumer(t *testing.T) {
	s := newScene(t)
	a, b := s.join("a", "*"), s.join("b;x", "*")
	s.send(0, 5)
	s.send(1, 5)
	s.pull(a, 0, 0)
	s.pull(b, 1, 0)
	s.commit(0, 5)
	s.commit(1, 2)
	f := s.expectAfterAWindow(diagnosis.HangingMessage, "message q1m2", "for 1h, with 2 messages behind", `group stack G 'b;x'"`)
	if f.Member != "b;x" || f.Message.Queue != 1 || f.Message.Offset != 2 || f.Message.ID != "q1m2" {
		t.Errorf("%+v, %+v", f, f.Message)
	}

	// The member that takes the queue over has the full time.
	s.pull(a, 1, 2)
	s.expectAfterAWindow(diagnosis.HangingMessage, "member a has not finished or not committed")
	s.commit(1, 3)
	s.expectNothing()
}

func TestHangingMessageOfAQueueThatIsNoLongerPulled(t *testing.T) {
	s := newScene(t)
	a := s.join("a", "*")
	s.send(1, 1)
	keepUp := func() {
		s.send(0, 2)
		s.pull(a, 0, s.ends[0]-2)
		s.commit(0, s.ends[0])
	}
	s.pass(2*stepsPerWindow, keepUp, s.expectNothing)
	s.pass(1, keepUp)
	s.expect(diagnosis.HangingMessage, "No member pulls this queue: message q1m0")
}

func TestMessagesThatAFilterSkipsAreNoAlarm(t *testing.T) {
	s := newScene(t)
	a := s.join("a", "wanted")
	s.send(0, 5)
	s.pull(a, 0, 0)
	s.pass(2*stepsPerWindow, s.expectNothing)

	// They do not wake a held pull, so they count as undelivered until that ends.
	s.pass(2*stepsPerWindow, func() { s.send(1, 2) }, s.expectNothing)
}

// Queue 1 stands still for longer than a window, because its messages wait behind those of queue 0.
func TestAMessageThatWaitsInABufferDoesNotHang(t *testing.T) {
	s := newScene(t)
	a := s.join("a", "*")
	s.send(0, 20)
	s.send(1, 2)
	s.pull(a, 0, 0)
	s.pull(a, 1, 0)
	for offset := range int64(15) {
		s.commit(0, offset)
		s.pass(1)
		s.expectNothing()
	}
}

// receiver returns a gRPC push consumer of G, and the request for its messages.
func (s *scene) receiver(id string) (*GRPCClient, *pb.ReceiveMessageRequest) {
	c := s.DialGRPC(id)
	c.Settings(Subscribing("G", "T", "*"))
	r := ReceiveOf("T", "G")
	r.AutoRenew = true
	return c, r
}

func TestHangingMessageOfAGRPCConsumer(t *testing.T) {
	s := newScene(t)
	s.receiver("a")
	b, request := s.receiver("b")
	s.send(0, 3)
	got := b.Receive(request, 3)

	// The first has failed and waits for its retry, which is no hang.
	Expect(b, pb.Code_OK, b.ChangeInvisibleDuration, ChangeOf("G", got[0], time.Hour))
	Expect(b, pb.Code_OK, b.AckMessage, AckOf("G", got[2]))
	s.expectAfterAWindow(diagnosis.HangingMessage, "member b has not finished or not acknowledged message q0m1")
	Expect(b, pb.Code_OK, b.AckMessage, AckOf("G", got[1]))
	s.pass(2*stepsPerWindow, s.expectNothing)
}

func TestBlockedQueueOfAnOrderlyPullConsumer(t *testing.T) {
	s := newScene(t)
	a := s.join("a", "*")
	lock := fmt.Sprintf(`{"clientId":"a","consumerGroup":"G","mqSet":[{"brokerName":%q,"topic":"T","queueId":0}]}`, s.Config.BrokerName)
	s.c.MustCall(wire.RequestLockBatchMQ, nil, lock)
	s.send(0, 4)
	s.pull(a, 0, 0)
	s.expectAfterAWindow(diagnosis.BlockedFIFO, "member a", "message q0m0", "3 messages behind", "--queue 0 --to 1")
}

func TestAQueueStaysBlockedWhenAnotherQueueIsFreed(t *testing.T) {
	s := newScene(t)
	a := s.join("a", "*")
	for queue := range int32(2) {
		s.c.MustCall(wire.RequestLockBatchMQ, nil, fmt.Sprintf(
			`{"clientId":"a","consumerGroup":"G","mqSet":[{"brokerName":%q,"topic":"T","queueId":%d}]}`, s.Config.BrokerName, queue))
		s.send(queue, 20)
		s.pull(a, queue, 0)
	}
	s.expectAfterAWindow(diagnosis.BlockedFIFO, "1 other queue")

	s.commit(0, 5)
	s.pass(1)
	s.expect(diagnosis.BlockedFIFO, "message q1m0")
}

func TestBlockedQueueOfAnOrderedPop(t *testing.T) {
	s := newScene(t)
	s.setGroup(`,"consumeMessageOrderly":true`)
	a, request := s.receiver("a")
	s.send(0, 1)
	Expect(a, pb.Code_OK, a.ChangeInvisibleDuration, ChangeOf("G", a.Receive(request, 1)[0], 0))
	a.Receive(request, 1)
	s.expectAfterAWindow(diagnosis.BlockedFIFO, "message q0m0", "delivered 2 times")
}

func TestBlockedLiteTopic(t *testing.T) {
	t.Parallel()
	b := Start(t, OnDisk(faultfs.New()), longWindow)
	s := emptyScene(b)
	c := NewLiteConsumer(b)
	b.Connect().Join("G", "c", "P", "*", 1)
	c.Subscribe("a b")
	c.SendLite("a1")
	c.Consumes("a1")
	c.SendLite("b1")
	acks := c.Gets("b1")
	f := s.expectAfterAWindow(diagnosis.BlockedFIFO, "member c", "lite topic b, offset 0")
	if f.Message.OffsetID == "" {
		t.Errorf("%+v", f.Message)
	}
	c.Acks(acks...)
	s.expectNothing()
}

// consumer returns a step in which some messages arrive in queue 0, and a member consumes some.
func (s *scene) consumer(member *Client) func(arriving, consumed int) func() {
	var offset int64
	return func(arriving, consumed int) func() {
		return func() {
			s.send(0, arriving)
			s.pull(member, 0, offset)
			offset = min(offset+int64(consumed), s.ends[0])
			s.commit(0, offset)
		}
	}
}

func TestSlowConsumers(t *testing.T) {
	s := newScene(t)
	rates := s.consumer(s.join("a", "*"))
	s.send(0, 100)
	s.pass(stepsPerWindow, rates(3, 2), s.expectNothing)
	s.pass(1, rates(3, 2))
	if f := s.expect(diagnosis.SlowConsumers, "lag of 107 will never"); f.CatchUpSeconds != diagnosis.Never {
		t.Errorf("%+v", f)
	}

	// 101 messages are left, and each step of ten minutes takes one away.
	s.pass(stepsPerWindow, rates(1, 2))
	s.expect(diagnosis.SlowConsumers, "will take 16h50m to catch up")
	s.pass(stepsPerWindow/2, rates(1, 10))
	s.expectNothing()
}

func TestBurstsAndRebalancesAreNoAlarm(t *testing.T) {
	s := newScene(t)
	rates := s.consumer(s.join("a", "*"))
	s.pass(stepsPerWindow, rates(2, 10), s.expectNothing)

	// The backlog outlasts the window, at whose start far more arrived than was consumed.
	s.pass(2, rates(80, 10), s.expectNothing)
	s.pass(3*stepsPerWindow, rates(2, 10), s.expectNothing)

	// A rolling update has one member too many for a while.
	s.join("b", "*")
	extra := s.join("c", "*")
	s.pass(stepsPerWindow-1, rates(2, 10), s.expectNothing)
	extra.MustCall(wire.RequestUnregisterClient, wire.UnregisterClientRequestHeader{ClientID: "c", ConsumerGroup: "G"}, "")
	s.pass(2*stepsPerWindow, rates(2, 10), s.expectNothing)
}

func TestThrottled(t *testing.T) {
	s := newScene(t)
	a := s.join("a", "*")
	s.send(0, 100)
	s.c.SetQuota(Rates{Subject: "Topic:T", ConsumeMessages: PerSecond(500)})
	delayed := func() int64 { return s.QuotaUsages()[0].Delayed }
	var offset int64
	s.pass(stepsPerWindow+1, func() {
		before := delayed()
		testutil.Eventually(t, "a delayed pull", func() bool {
			for range 20 { // more than the quota can have saved up
				if delayed() == before {
					s.pull(a, 0, offset)
				}
			}
			return delayed() > before
		})
		offset++
		s.commit(0, offset)
	})
	s.expect(diagnosis.Throttled, "Topic:T has consume_messages=500", "quota set Topic:T --consume-messages RATE")
}

func TestPilingRetries(t *testing.T) {
	s := newScene(t)
	a, request := s.receiver("a")
	fail := func(n int) {
		s.send(0, n)
		for _, m := range a.Receive(request, n) {
			Expect(a, pb.Code_OK, a.ChangeInvisibleDuration, ChangeOf("G", m, time.Hour))
		}
	}
	fail(9)
	s.pass(2*stepsPerWindow, s.expectNothing)
	fail(3)
	s.expectAfterAWindow(diagnosis.PilingRetries, "12 messages failed, or were not acknowledged in time")
}

func TestPilingRetriesOfAPullConsumer(t *testing.T) {
	s := newScene(t)
	s.join("a", "*")
	s.send(0, 12)
	const twoHours = 18
	for offset := range message.QueueOffset(12) {
		s.c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", s.OffsetOf("T", 0, offset), twoHours), "")
	}
	s.commit(0, 12)
	s.Settle()
	s.expectAfterAWindow(diagnosis.PilingRetries, "12 messages failed, or were not acknowledged in time")
}

func TestMoreMembersThanTheClusterHasQueues(t *testing.T) {
	cluster := NewCluster(t, broker.Options{})
	s := newScene(t, WithOptions(cluster.Options))
	cluster.Register("other", "127.0.0.1:1") // with one queue of T
	for _, id := range []string{"a", "b", "c"} {
		s.join(id, "*")
	}
	s.pass(2*stepsPerWindow, s.expectNothing)
	s.join("d", "*")
	s.expectAfterAWindow(diagnosis.IdleMembers, "4 members share the 3 queues of topic T")
}

func TestAnyNumberOfMembersCanPopAQueue(t *testing.T) {
	s := newScene(t)
	for _, id := range []string{"a", "b", "c"} {
		s.receiver(id)
	}
	s.pass(2*stepsPerWindow, s.expectNothing)
	s.setGroup(`,"consumeMessageOrderly":true`)
	s.expectAfterAWindow(diagnosis.IdleMembers, "3 members share the 2 queues")
}

func TestExpiringMessages(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	past := OpenPastStore(t, disk)
	past.Put(-9*60, "T", "old", "UNIQ_KEY\x01old\x02")
	past.Put(-7*60, "T", "newer", "")
	past.Shutdown()

	// By default the messages stay while the disk has room.
	s := sceneOn(Start(t, OnDisk(disk.Kill()), longWindow, With("fileReservedTime=10")))
	s.pass(1)
	s.expectNothing()

	s = sceneOn(Start(t, OnDisk(disk), longWindow, With("fileReservedTime=10", "cleanFileForciblyEnable=true")))
	s.pass(1)
	s.expect(diagnosis.Expiring, "the oldest of 2, message old", "is 9h old and may be deleted in 1h", "fileReservedTime")
	s.commit(0, 1)
	s.pass(1)
	s.expectNothing()
}

func TestANewMasterWaitsForItsClients(t *testing.T) {
	t.Parallel()
	old, next := Start(t, AsReplica(), longWindow).Pair()
	s := sceneOn(old)
	s.send(0, 3)
	s.pass(stepsPerWindow, s.expectNothing)
	s.expect(diagnosis.NoMembers)
	if next.Monitor().IsMaster() {
		t.Error("the slave would export the lag too")
	}

	old.HandOver(1, next, 2)
	s = emptyScene(next)
	if r := s.report(); !r.Settling || r.Lag != 3 {
		t.Errorf("%+v", r)
	}
	s.pass(stepsPerWindow, s.expectNothing)
	s.expect(diagnosis.NoMembers)
}

func TestTheBrokerTakesTheSamples(t *testing.T) {
	s := newScene(t, With("peregrine.diagnosisWindowMs=100"))
	s.send(0, 1)
	testutil.Eventually(t, "the finding", func() bool { return len(s.report().Findings) == 1 })
}

func TestAUserSeesOnlyItsOwnGroups(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.UpdateGroup(`{"groupName":"G"}`)
	b.UpdateGroup(`{"groupName":"H"}`)
	c := b.AddUser("u", "Allow Group:G Get", "Allow Group:Missing Get")
	ask := func(group string) *wire.Command {
		return c.Call(wire.RequestDiagnoseGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: group}, nil)
	}
	ExpectRemark(t, ask("G"), wire.ResponseSuccess, "")
	ExpectRemark(t, ask("H"), wire.ResponseNoPermission, "")
	ExpectRemark(t, ask("Missing"), wire.ResponseSubscriptionGroupNotExist, "Missing")
}

func TestPendingDeadLetters(t *testing.T) {
	s := newScene(t)
	s.send(0, 3)
	for offset := range message.QueueOffset(3) {
		s.c.MustCall(wire.RequestConsumerSendMsgBack, SendBackOf("G", s.OffsetOf("T", 0, offset), -1), "")
	}
	s.Settle()
	s.c.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"`+wire.RedriveGroup+`"}`)
	handled := wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: wire.RedriveGroup, Topic: wire.DLQPrefix + "G", CommitOffset: 1}
	s.c.MustCall(wire.RequestUpdateConsumerOffset, handled, "")
	if r := s.report(); r.DeadLetters != 2 {
		t.Errorf("%+v", r)
	}
}

func TestAdvisedCommandQuotesTheNameOfAGroup(t *testing.T) {
	s := newScene(t)
	const group = "old|id"
	s.c.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"`+group+`"}`)
	s.c.MustCall(wire.RequestUpdateConsumerOffset, wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T"}, "")
	s.send(0, 1)
	s.pass(2 * stepsPerWindow)
	response := s.c.MustCall(wire.RequestDiagnoseGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: group}, "")
	testutil.Contains(t, "the diagnosis", string(response.Body), "peregrine group delete 'old|id'")
}

// Abandoned groups whose names came first used to take all the memory for samples.
func TestAbandonedGroupsHideNoStuckGroup(t *testing.T) {
	o := SmallContainer
	o.Limits.Memory.Ceilings[budget.Diagnoses] = 16 << 10
	s := newScene(t, WithOptions(o))
	commitAs := func(group string) {
		s.c.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"`+group+`"}`)
		s.c.MustCall(wire.RequestUpdateConsumerOffset, wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "T"}, "")
	}
	for i := range 40 {
		commitAs(fmt.Sprint("Abandoned-", i))
	}
	s.send(0, 1)
	s.pull(s.join("member", "*"), 0, 0)
	s.pass(stepsPerWindow + 2)
	s.expect(diagnosis.HangingMessage)

	// Now a group with members is left out.
	for i := range 40 {
		s.Connect().Join(fmt.Sprint("Abandoned-", i), "member", "T", "*", 1)
	}
	s.pass(1)
	testutil.Contains(t, "the summary", diagnosis.Merge([]diagnosis.Report{s.report()}).Summary(), "Cannot tell", "lacks the memory")
	testutil.Equal(t, "what fails the health check", s.Gateway().Ledgers().Check(), nil)
}
