package protocols

import (
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func heartbeatOf(id int) []byte {
	return RequestFrame(wire.RequestHeartBeat, nil, fmt.Appendf(nil, `{"clientID":"%d","consumerDataSet":[{"groupName":"g"}]}`, id))
}

// The master takes 1.5 s to accept a link, so the last links open long after the 2 s for which
// other requests are held.
func TestHeartbeatsWaitForASlowMasterAndReachItOnce(t *testing.T) {
	t.Parallel()
	VirtualShapes(t, func(t *testing.T, settings ...string) {
		const members = 300
		var isSlow atomic.Bool
		var heartbeats atomic.Int32
		cluster := NewCluster(t, broker.Options{})
		cluster.Register("a", fakeBroker(t, func(code wire.RequestCode) *wire.Reply {
			if code == wire.RequestHeartBeat {
				heartbeats.Add(1)
			} else if code == wire.RequestForwardConnection && isSlow.Load() {
				time.Sleep(1500 * time.Millisecond)
			}
			return &wire.Reply{Body: []byte(`{}`)}
		}))
		proxy := cluster.StartProxy(settings...)
		Dial(t, proxy.GRPCTarget, wire.EncodingJSON).MustCall(wire.RequestGetMaxOffset, nil, "")
		isSlow.Store(true)

		var consumers []*Client
		for id := range members {
			c := Dial(t, proxy.GRPCTarget, wire.EncodingJSON)
			c.Write(heartbeatOf(id))
			consumers = append(consumers, c)
			synctest.Wait()
		}
		for _, c := range consumers {
			c.ExpectCode(wire.ResponseSuccess)
		}
		testutil.Equal(t, "heartbeats at the master", heartbeats.Load(), members)
		isSlow.Store(false)
		time.Sleep(2 * time.Second) // for a probe that the fake master still delays
	})
}

func TestSlaveReportsNoMemberThatItsMasterLacks(t *testing.T) {
	t.Parallel()
	InVirtualTime(t, func(t *testing.T) {
		const connectionsMax = 20
		master, slave := Start(t, AsReplica(), With(fmt.Sprint("peregrine.maxConnections=", connectionsMax))).Pair()
		slave.Admin.MustSend(SendHeader("T", 0, ""), []byte("the slave now probes its master"))
		for range connectionsMax {
			master.Connect()
		}
		c := slave.Connect()
		c.Write(heartbeatOf(1))
		c.Write(RequestFrame(wire.RequestGetConsumerListByGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: "g"}, nil))
		for responses := 0; responses < 2; {
			if cmd := c.Receive(); cmd.IsResponse() {
				ExpectRemark(t, cmd, wire.ResponseServiceNotAvailable, "peregrine.maxConnections")
				responses++
			}
		}
	})
}
