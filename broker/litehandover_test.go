package broker

import (
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/lite"
)

func TestLiteBatchStaysWithItsClientAcrossARestart(t *testing.T) {
	t.Parallel()
	for _, attribute := range []string{"model=Shared", "wildcard=true"} {
		c := newLiteConsumer(Start(t))
		c.bindGroup("G", attribute)
		c.change(0, lite.Replace, "a", nil)
		c.sendLite("a0 a1 a2")
		held := c.gets("a0 a1 a2")
		c.acks(held[0], held[2])
		c.sendLite("a3")
		for range 2 {
			c.b.stop()
			c.b = Start(t, OnDisk(c.b.Disk))
		}
		if _, err := c.b.Disk.Stat("/data/config/liteBatches.json"); err == nil {
			t.Error("a start after a crash would find the batches of an earlier stop")
		}

		other := c.as("G", "other")
		other.change(0, lite.Replace, "a", nil)
		other.gets("")
		c.as("G", "c").acks(held[1])
		other.gets("a3")
	}
}

func TestLiteBatchStaysWithItsClientAcrossAHandover(t *testing.T) {
	t.Parallel()
	a, b := Start(t, AsGRPCReplica()).Pair()
	other := liteConsumerOf(a, a.admin)
	other.subscribe("a")
	c := a.dialGRPC("worker")
	expect(c, pb.Code_OK, c.SyncLiteSubscription, syncOf(pb.LiteSubscriptionAction_PARTIAL_ADD, "a"))
	a.admin.sendLite("a0")
	held := c.receive(receiveOf("P", "G"), 1)
	a.admin.sendLite("a1")

	a.handOver(1, b, 2)
	other = liteConsumer{b.admin, b, other.group, other.id}
	other.gets("")
	expect(c, pb.Code_OK, c.AckMessage, ackOf("G", held...))
	other.gets("a1")
}
