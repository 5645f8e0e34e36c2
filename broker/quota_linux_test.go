//go:build !portable

package broker

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/state/statelog"
	"peregrine/wire"
)

// These requests are slowed by leaving their connection unread, which only Linux can do.
func TestQuotasSlowRequestsOnWorkers(t *testing.T) {
	t.Parallel()
	const limit, count = 20, 30
	for name, one := range map[string]func(c *testClient, sdk *grpcClient, handle string){
		"recall": func(c *testClient, _ *grpcClient, handle string) {
			c.mustCall(wire.RequestRecallMessage, wire.RecallMessageRequestHeader{Topic: "T", RecallHandle: handle}, "")
		},
		"gRPC recall": func(_ *testClient, sdk *grpcClient, handle string) {
			expect(sdk, pb.Code_OK, sdk.RecallMessage, &pb.RecallMessageRequest{Topic: named("T"), RecallHandle: handle})
		},
		"send to a new topic": func(c *testClient, _ *grpcClient, _ string) {
			c.mustSend(sendHeader(fmt.Sprint("New", c.next()), 0, ""), []byte("x"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := Start(t, With("recallMessageEnable=true", "enableTopicMessageTypeCheck=false"), WithACL())
			c := b.addUser("u", "Allow * Pub")
			sdk := b.grpcAs("id", "u", "u-secret")
			handle, _ := c.mustSend(sendHeader("T", 0, inAnHour), []byte("x")).GetExt("recallHandle")
			kept := string(handle)
			began := time.Now()
			b.admin.setQuota(rates{Subject: "User:u", ProduceMessages: perSecond(limit)})
			for range count {
				one(c, sdk, kept)
			}
			if took := time.Since(began); took < (count-limit)*time.Second/limit/2 {
				t.Errorf("%d requests in %v: %+v", count, took, b.quotaUsage())
			}
		})
	}
}

// The requests are many more than may wait for a worker.
func TestBurstOfSendBacksIsHeldAndNotRefused(t *testing.T) {
	t.Parallel()
	const count = 12_000
	b := Start(t)
	c := dial(t, b.addr, wire.EncodingJSON)
	at := offsetOf(t, c.mustSend(sendHeader("T", 0, ""), []byte("x")))
	request := requestFrame(wire.RequestConsumerSendMsgBack, sendBackOf("G", at, 18), nil)

	// The first of them waits for the state log, to create the retry topic.
	locked := make(chan struct{})
	go b.state.Append(func() ([]statelog.Entry, *wire.Error) {
		close(locked)
		time.Sleep(time.Second)
		return nil, nil
	})
	<-locked
	go c.WriteRaw(bytes.Repeat(request, count), waitMax)
	for i := range count {
		if cmd := c.receive(); cmd.Code != 0 {
			t.Fatalf("send-back %d: code %d %s", i, cmd.Code, cmd.Remark)
		}
	}
}
