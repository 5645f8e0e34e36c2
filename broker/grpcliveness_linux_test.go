//go:build full

package broker_test

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/sys/unix"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
)

// vanishingConn is the connection of a client whose machine can vanish from the network.
type vanishingConn struct {
	*net.TCPConn
	hasVanished atomic.Bool
}

func (c *vanishingConn) Write(b []byte) (int, error) {
	if c.hasVanished.Load() {
		return len(b), nil
	}
	return c.TCPConn.Write(b)
}

// vanish drops what the client writes, and makes the client's kernel drop every incoming segment
// for too low a TTL. If that kernel still acknowledged the pings, the broker would conclude that
// the client's listener is blocking its thread, and would wait for channelExpiredTimeout.
func (c *vanishingConn) vanish() error {
	c.hasVanished.Store(true)
	raw, err := c.SyscallConn()
	if err != nil {
		return err
	}
	var optionErr error
	err = raw.Control(func(fd uintptr) { optionErr = unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_MINTTL, 255) })
	return errors.Join(err, optionErr, c.SetKeepAlive(false))
}

// A slow consumer keeps its message past several renewals, and a vanished one loses it within two
// minutes. Frequent pings are allowed, with or without a stream.
func TestGRPCRenewsForLiveClientsOnly(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With("serverChannelMaxIdleTimeSeconds=600"))
	b.AddTopic("T", "", 1)
	pings := rpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, PermitWithoutStream: true})
	var vanishing atomic.Pointer[vanishingConn]
	slow, idle, other := b.DialGRPC("slow", pings), b.DialGRPC("idle", pings), b.DialGRPC("other")
	vanished := b.DialGRPC("vanished", rpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err != nil {
			return nil, err
		}
		vanishing.Store(&vanishingConn{TCPConn: conn.(*net.TCPConn)})
		return vanishing.Load(), nil
	}))
	r := ReceiveOf("T", "G")
	r.AutoRenew = true
	stream, _ := slow.Settings(Subscribing("G", "T", "*"))
	vanished.Settings(Subscribing("G", "T", "*"))
	idle.Send(NewMessage("T", "slow"))
	kept := slow.ExpectIDs(r, "slow#1")
	idle.Send(NewMessage("T", "lost"))
	vanished.ExpectIDs(r, "lost#1")
	if err := vanishing.Load().vanish(); err != nil {
		t.Fatal(err)
	}

	began := time.Now()
	var got []*pb.Message
	for time.Since(began) < 130*time.Second {
		Expect(slow, pb.Code_OK, slow.Heartbeat, &pb.HeartbeatRequest{})
		_, messages, err := other.Poll(other.Ctx, r)
		if got = append(got, messages...); err != nil || len(messages) > 0 && time.Since(began) > 2*time.Minute {
			t.Fatalf("after %v: %v, %v", time.Since(began), messages, err)
		}
	}
	if len(got) != 1 || got[0].SystemProperties.MessageId != "lost" {
		t.Fatalf("the other consumer got %q, expected only the message of the vanished consumer", IDs(got))
	}
	Expect(slow, pb.Code_OK, slow.AckMessage, AckOf("G", kept[0], got[0]))
	testutil.Equal(t, "members", b.Parts().Clients.ConsumerIDs("G"), []string{"slow"})
	testutil.Equal(t, "messages in flight", b.Parts().Pops.Stats().InFlight, 0)
	testutil.Equal(t, "error of the stream", stream.Context().Err(), nil)
	testutil.Equal(t, "state of the idle connection", idle.Conn.GetState(), connectivity.Ready)
}
