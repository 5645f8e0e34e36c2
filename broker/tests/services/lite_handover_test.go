package services

import (
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/lite"
)

func TestLiteBatchStaysWithItsClientAcrossARestart(t *testing.T) {
	t.Parallel()
	for _, attribute := range []string{"model=Shared", "wildcard=true"} {
		c := NewLiteConsumer(Start(t))
		c.BindGroup("G", attribute)
		c.Change(0, lite.Replace, "a", nil)
		c.SendLite("a0 a1 a2")
		held := c.Gets("a0 a1 a2")
		c.Acks(held[0], held[2])
		c.SendLite("a3")
		for range 2 {
			c.Broker.Shutdown()
			c.Broker = Start(t, OnDisk(c.Broker.Disk))
		}
		if _, err := c.Broker.Disk.Stat("/data/config/liteBatches.json"); err == nil {
			t.Error("a start after a crash would find the batches of an earlier stop")
		}

		other := c.As("G", "other")
		other.Change(0, lite.Replace, "a", nil)
		other.Gets("")
		c.As("G", "c").Acks(held[1])
		other.Gets("a3")
	}
}

func TestLiteBatchStaysWithItsClientAcrossAHandover(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica()).Pair()
	other := LiteConsumerOf(a, a.Admin)
	other.Subscribe("a")
	c := a.DialGRPC("worker")
	Expect(c, pb.Code_OK, c.SyncLiteSubscription, SyncOf(pb.LiteSubscriptionAction_PARTIAL_ADD, "a"))
	a.Admin.SendLite("a0")
	held := c.Receive(ReceiveOf("P", "G"), 1)
	a.Admin.SendLite("a1")

	a.HandOver(1, b, 2)
	other = LiteConsumer{Client: b.Admin, Broker: b, Group: other.Group, ID: other.ID}
	other.Gets("")
	Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", held...))
	other.Gets("a1")
}
