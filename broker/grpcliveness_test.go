//go:build full

package broker_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
)

// lossyConn drops what the client writes once lost is set.
type lossyConn struct {
	net.Conn
	lost *atomic.Bool
}

func (c lossyConn) Write(b []byte) (int, error) {
	if c.lost.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// A slow consumer keeps its message past several renewals, and a vanished one loses it within two
// minutes. Frequent pings are allowed, with or without a stream.
func TestGRPCRenewsForLiveClientsOnly(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("serverChannelMaxIdleTimeSeconds=600"))
	b.AddTopic("T", "", 1)
	pings := rpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, PermitWithoutStream: true})
	var lost atomic.Bool
	slow, idle, other := b.DialGRPC("slow", pings), b.DialGRPC("idle", pings), b.DialGRPC("other")
	vanished := b.DialGRPC("vanished", rpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		return lossyConn{conn, &lost}, err
	}))
	r := ReceiveOf("T", "G")
	r.AutoRenew = true
	stream, _ := slow.Settings(Subscribing("G", "T", "*"))
	vanished.Settings(Subscribing("G", "T", "*"))
	idle.Send(NewMessage("T", "slow"))
	kept := slow.ExpectIDs(r, "slow#1")
	idle.Send(NewMessage("T", "lost"))
	vanished.ExpectIDs(r, "lost#1")
	lost.Store(true)

	began := time.Now()
	var got []*pb.Message
	for time.Since(began) < 130*time.Second {
		_, messages, err := other.Poll(other.Ctx, r)
		if got = append(got, messages...); err != nil || len(messages) > 0 && time.Since(began) > 2*time.Minute {
			t.Fatalf("after %v: %v, %v", time.Since(began), messages, err)
		}
	}
	if len(got) != 1 || got[0].SystemProperties.MessageId != "lost" {
		t.Fatalf("the other consumer got %s", IDs(got))
	}
	Expect(slow, pb.Code_OK, slow.AckMessage, AckOf("G", kept[0], got[0]))
	testutil.Equal(t, "members", b.Parts().Clients.ConsumerIDs("G"), []string{"slow"})
	testutil.Equal(t, "messages in flight", b.Parts().Pops.Stats().InFlight, 0)
	testutil.Equal(t, "error of the stream", stream.Context().Err(), nil)
	testutil.Equal(t, "state of the idle connection", idle.Conn.GetState(), connectivity.Ready)
}
