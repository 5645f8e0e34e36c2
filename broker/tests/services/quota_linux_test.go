//go:build !portable

package services

import (
	"fmt"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/wire"
)

// These requests are slowed by leaving their connection unread, which only Linux can do.
func TestQuotasSlowRequestsOnWorkers(t *testing.T) {
	t.Parallel()
	const limit, count = 20, 30
	for name, one := range map[string]func(c *Client, sdk *GRPCClient, handle string){
		"recall": func(c *Client, _ *GRPCClient, handle string) {
			c.MustCall(wire.RequestRecallMessage, wire.RecallMessageRequestHeader{Topic: "T", RecallHandle: handle}, "")
		},
		"gRPC recall": func(_ *Client, sdk *GRPCClient, handle string) {
			Expect(sdk, pb.Code_OK, sdk.RecallMessage, &pb.RecallMessageRequest{Topic: Named("T"), RecallHandle: handle})
		},
		"send to a new topic": func(c *Client, _ *GRPCClient, _ string) {
			c.MustSend(SendHeader(fmt.Sprint("New", c.Next()), 0, ""), []byte("x"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := Start(t, With("recallMessageEnable=true", "enableTopicMessageTypeCheck=false"), WithACL())
			c := b.AddUser("u", "Allow * Pub")
			sdk := b.GRPCAs("id", "u", "u-secret")
			handle, _ := c.MustSend(SendHeader("T", 0, InAnHour), []byte("x")).GetExt("recallHandle")
			kept := string(handle)
			began := time.Now()
			b.Admin.SetQuota(Rates{Subject: "User:u", ProduceMessages: PerSecond(limit)})
			for range count {
				one(c, sdk, kept)
			}
			if took := time.Since(began); took < (count-limit)*time.Second/limit/2 {
				t.Errorf("%d requests in %v: %+v", count, took, quotaUsage(b))
			}
		})
	}
}
