package protocols

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func delayedBy(d time.Duration) func(*pb.SystemProperties) {
	return func(p *pb.SystemProperties) { p.DeliveryTimestamp = timestamppb.New(time.Now().Add(d)) }
}

// Apache RocketMQ's end-to-end tests look for these words.
func TestGRPCDefaultLimitsHaveApachesWords(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "MIXED", 1)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	Expect(c, pb.Code_ILLEGAL_DELIVERY_TIME, c.SendMessage, SendOf(NewMessage("T", "m", delayedBy(25*time.Hour))), "maxDelayTimeMills")
	c.Send(NewMessage("T", "m"))
	first := c.Receive(r, 1)[0]
	Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, ChangeOf("G", first, time.Minute))
	Expect(c, pb.Code_INVALID_RECEIPT_HANDLE, c.AckMessage, AckOf("G", first), "INVALID_RECEIPT_HANDLE")
	for ms, words := range map[time.Duration]string{9999: "the invisibleTime is too small", 43_200_001: "the invisibleTime is too large"} {
		r.InvisibleDuration = durationpb.New(ms * time.Millisecond)
		status, _, _ := c.Poll(c.Ctx, r)
		CheckStatus(t, r, status, pb.Code_ILLEGAL_INVISIBLE_TIME, words)
	}
}

func TestGRPCProducersFollowTheProxySettings(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("peregrine.grpcMaxMessageSize=10", "userPropertyMaxNum=200", "maxUserPropertySize=1000",
		"maxMessageGroupSize=0",
		"maxDelayTimeMills=0", "maxTransactionRecoverySecond=1", "grpcClientProducerMaxAttempts=7", "grpcClientProducerBackoffMultiplier=3",
		"grpcClientProducerBackoffInitialMillis=2000", "grpcClientProducerBackoffMaxMillis=9000", "metricCollectorMode=on",
		"metricCollectorAddress=collector:4317"))
	b.AddTopic("T", "MIXED", 1)
	c := b.DialGRPC("c")
	_, s := c.Settings(Publishing("T"))
	backoff := s.BackoffPolicy.GetExponentialBackoff()
	if got := fmt.Sprint(s.GetPublishing().MaxBodySize, s.BackoffPolicy.MaxAttempts, backoff.Initial.Seconds, backoff.Max.Seconds,
		backoff.Multiplier, s.Metric.On, s.Metric.Endpoints.Addresses[0].Port); got != "10 7 2 9 3 true 4317" {
		t.Error(s)
	}
	m := NewMessage("T", "m", InGroup(strings.Repeat("g", 100)))
	m.UserProperties = map[string]string{}
	for i := range 200 {
		m.UserProperties[fmt.Sprint(i)] = "v"
	}
	c.Send(m, NewMessage("T", "later", delayedBy(48*time.Hour)))
	if got := c.Receive(ReceiveOf("T", "G"), 1)[0]; len(got.UserProperties) < 200 {
		t.Errorf("%d properties", len(got.UserProperties))
	}
	m.UserProperties["more"] = "v"
	Expect(c, pb.Code_MESSAGE_PROPERTIES_TOO_LARGE, c.SendMessage, SendOf(m), "200")
	m.UserProperties = map[string]string{"k": strings.Repeat("v", 1000)}
	Expect(c, pb.Code_MESSAGE_PROPERTIES_TOO_LARGE, c.SendMessage, SendOf(m), "1000")
	Expect(c, pb.Code_MESSAGE_BODY_TOO_LARGE, c.SendMessage, SendOf(NewMessage("T", "eleven long")))
	m = NewMessage("T", "half", AsHalf)
	m.SystemProperties.OrphanedTransactionRecoveryDuration = durationpb.New(2 * time.Second)
	Expect(c, pb.Code_BAD_REQUEST, c.SendMessage, SendOf(m), "recovery")
}

func TestGRPCConsumersFollowTheProxySettings(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("grpcClientConsumerMinLongPollingTimeoutMillis=1", "grpcClientConsumerMaxLongPollingTimeoutMillis=30000",
		"grpcClientConsumerLongPollingBatchSize=5", "minInvisibleTimeMillsForRecv=1", "maxInvisibleTimeMills=0",
		"defaultInvisibleTimeMills=1", "renewMaxTimeMillis=10"))
	b.AddTopic("T", "", 1)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	_, s := c.Settings(Subscribing("G", "T", "*"))
	if sub := s.GetSubscription(); sub.LongPollingTimeout.Seconds != 30 || sub.GetReceiveBatchSize() != 5 {
		t.Error(s)
	}
	short, cancel := context.WithTimeout(c.Ctx, 4500*time.Millisecond)
	defer cancel()
	r.LongPollingTimeout = durationpb.New(time.Millisecond)
	status, _, _ := c.Poll(short, r)
	CheckStatus(t, r, status, pb.Code_MESSAGE_NOT_FOUND)

	c.Send(NewMessage("T", "m"))
	r = ReceiveOf("T", "G")
	r.InvisibleDuration = durationpb.New(time.Millisecond)
	c.ExpectIDs(r, "m#1")
	r.AutoRenew = true
	r.InvisibleDuration = durationpb.New(48 * time.Hour)
	c.ExpectIDs(r, "m#2")
	b.Admin.ExpectReply(0, wire.RequestUpdateBrokerConfig, nil, "enableProxyAutoRenew=false")
	c.ExpectIDs(r, "m#3")
	r.InvisibleDuration = nil
	status, _, _ = c.Poll(c.Ctx, r)
	CheckStatus(t, r, status, pb.Code_ILLEGAL_INVISIBLE_TIME)
}

func TestGRPCRetriesKeepTheirPriority(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("useSeparateRetryQueue=true"))
	b.AddTopic("T", "PRIORITY", 4)
	c, r := b.DialGRPC("c"), ReceiveOf("T", "G")
	r.BatchSize = 1
	var held []*pb.Message
	for priority := range int32(4) {
		c.Send(NewMessage("T", fmt.Sprint(priority), func(p *pb.SystemProperties) { p.Priority = &priority }))
		held = append(held, c.Receive(r, 1)...)
	}
	for _, m := range held {
		Expect(c, pb.Code_OK, c.ChangeInvisibleDuration, ChangeOf("G", m, 0))
	}
	testutil.Eventually(t, "the retries", func() bool { return b.Stats().Pops.Retried == 4 && b.DispatchLag() == 0 })
	Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", c.ExpectIDs(r, "3#2 2#2 1#2 0#2")...))
}

func TestAssignmentWithoutServerLoadBalancer(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("serverLoadBalancerEnable=false"))
	b.AddTopic("T", "", 3)
	query := `{"topic":"T","consumerGroup":"G","clientId":"stranger","strategyName":"AVG","messageModel":"CLUSTERING"}`
	if body := string(b.Admin.Call(wire.RequestQueryAssignment, nil, []byte(query)).Body); strings.Count(body, "queueId") != 3 {
		t.Error(body)
	}
}
