package broker_test

import (
	"context"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"

	"peregrine/broker"
	"peregrine/broker/front/gateway"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/sysio/memnet"
	"peregrine/wire"
	"peregrine/wire/client"
)

// Two brokers and their clients need no socket, so they can run in virtual time: a message that is
// sent over gRPC reaches a slave, which has copied its topic too.
func TestPairOnANetworkInMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var network memnet.Network
		listen := func(host *memnet.Host, addr string) net.Listener {
			l, err := host.Listen(addr)
			if err != nil {
				t.Fatal(err)
			}
			return l
		}

		first := network.Host("10.0.0.1")
		master := Start(t, WithClosedPorts(), WithOptions(broker.Options{Network: first}), With(SmallFiles))
		master.Join(broker.Replication{Listener: listen(first, "10.0.0.1:10912"), Addr: "10.0.0.1:10912"})
		master.EnableGRPC(gateway.Endpoint{Listen: "10.0.0.1:8081", Host: "10.0.0.1"})
		master.OpenPorts()
		master.Addr = strings.Replace(master.Addr, "127.0.0.1", "10.0.0.1", 1)

		disk, reopen := faultfs.New(), make(chan struct{}, 1)
		startSlave := func() *Broker {
			b := Start(t, WithClosedPorts(), OnDisk(disk), WithOptions(broker.Options{Network: network.Host("10.0.0.2")}),
				With(SmallFiles, "brokerRole=SLAVE", "brokerId=1", "slaveReadEnable=true"))
			b.Join(broker.Replication{
				FindMaster: func() (addr, haAddr string) { return master.Addr, "10.0.0.1:10912" }, Reopen: func() { reopen <- struct{}{} },
			})
			b.OpenPorts()
			return b
		}
		slave := startSlave()
		<-reopen // for its snapshot
		slave.Shutdown()
		slave = startSlave()
		slave.Addr = strings.Replace(slave.Addr, "127.0.0.1", "10.0.0.2", 1)

		clients := network.Host("10.0.0.9")
		connect := func(addr string) *Client {
			conn, err := client.Security{Network: clients}.Dial(t.Context(), addr, wire.EncodingJSON)
			if err != nil {
				t.Fatal(err)
			}
			return &Client{Conn: conn, T: t}
		}
		master.GRPCTarget = "10.0.0.1:8081"
		master.Admin = connect(master.Addr)
		master.AddTopic("T", "NORMAL", 1)
		producer := master.DialGRPC("producer", rpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return clients.Dial(ctx, addr)
		}))
		Expect(producer, pb.Code_OK, producer.SendMessage, &pb.SendMessageRequest{Messages: []*pb.Message{{
			Topic: &pb.Resource{Name: "T"}, Body: []byte("a"), SystemProperties: &pb.SystemProperties{MessageId: "a"},
		}}})

		time.Sleep(time.Minute)
		if got := connect(slave.Addr).Drain("T", 0, 0, 1); got[0] != "a" {
			t.Errorf("the slave has %q", got)
		}
	})
}
