package protocols

import (
	"fmt"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/budget"
	"peregrine/wire"
)

// The consumers together ask for fifteen times the memory that the proxy has for responses.
func TestSlowConsumersWaitForRoomAtAProxy(t *testing.T) {
	t.Parallel()
	const consumers, messages, bodyBytes = 30, 4, 250_000
	readRemoting := func(request func(group string, offset int64) []byte) func(*testing.T, Proxy, string) {
		return func(t *testing.T, proxy Proxy, group string) {
			c := Dial(t, proxy.GRPCTarget, wire.EncodingJSON)
			for offset := range int64(messages) {
				c.Write(request(group, offset))
			}
			for range messages {
				time.Sleep(time.Second)
				if cmd, err := c.ReadCommand(time.Minute); err != nil {
					t.Errorf("%s: %v", group, err)
					return
				} else if len(cmd.Body) < bodyBytes {
					t.Errorf("%s: code %d, %s", group, cmd.Code, cmd.Remark)
				}
			}
		}
	}
	for name, consume := range map[string]func(*testing.T, Proxy, string){
		"pulls": readRemoting(func(_ string, offset int64) []byte {
			return wire.AppendPullRequest(nil, wire.EncodingJSON, wire.RequestPullMessage, int32(offset), PullHeader("T", 0, offset, "*"))
		}),
		"pops": readRemoting(func(group string, offset int64) []byte {
			h := PopHeader(group, "T", 0)
			h.MaxMsgNums = 1
			return wire.AppendRequest(nil, wire.EncodingJSON, wire.RequestPopMessage, int32(offset), 0, wire.LanguageJava,
				wire.Version, h, nil)
		}),
		"gRPC": func(t *testing.T, proxy Proxy, group string) {
			c := proxy.DialGRPC(group, rpc.WithStaticStreamWindowSize(64<<10))
			stream, err := c.ReceiveMessage(c.Ctx, ReceiveOf("T", group))
			for received := 0; received < messages && err == nil; {
				time.Sleep(time.Second)
				var part *pb.ReceiveMessageResponse
				if part, err = stream.Recv(); part.GetMessage() != nil {
					received++
				}
			}
			if err != nil {
				t.Errorf("%s: %v", group, err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			InVirtualTime(t, func(t *testing.T) {
				cluster := NewCluster(t, broker.Options{})
				b := Start(t, InCluster(cluster, "a", AnyGRPCPort))
				for range messages {
					b.Admin.MustSend(SendHeader("T", 0, ""), make([]byte, bodyBytes))
				}
				cluster.Options.Limits = WithNetworkBudget(2 << 20).Limits
				// Each link may hold one read of 64 KiB, besides the frames that have room.
				cluster.Options.Limits.Memory.Ceilings[budget.Inbound] = 5 << 20
				proxy := cluster.StartProxy()
				var running sync.WaitGroup
				for i := range consumers {
					running.Go(func() { consume(t, proxy, fmt.Sprint("g", i)) })
				}
				running.Wait()
			})
		})
	}
}
