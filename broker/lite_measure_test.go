//go:build measure

package broker

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc/metadata"

	"peregrine/internal/sysio"
)

func createLiteGroup(b *testBroker) {
	b.admin.createParent()
	b.admin.bindGroup("G")
}

// subscriber returns another client on the connection of c. It has subscribed to n lite topics, and
// consumed a message from each.
func (c *grpcClient) subscriber(id string, n int) *grpcClient {
	s := *c
	s.ctx = metadata.AppendToOutgoingContext(c.t.Context(), "x-mq-client-id", id)
	names := strings.Fields(manyNames("conversation-"+id+"-", n))
	expect(&s, pb.Code_OK, s.SyncLiteSubscription, syncOf(pb.LiteSubscriptionAction_COMPLETE_ADD, names...))
	for part := range slices.Chunk(names, 100) {
		var messages []*pb.Message
		for _, name := range part {
			messages = append(messages, newMessage("P", name, inLite(name)))
		}
		s.send(messages...)
		expect(&s, pb.Code_OK, s.AckMessage, ackOf("G", s.receive(receiveOf("P", "G"), len(part))...))
	}
	return &s
}

// The memory is that of the whole test process, which also has the clients.
func TestMeasureLiteTopicsMemory(t *testing.T) {
	const clients, each, rssMax = 1000, 100, 300 << 20
	b := Start(t, InDir(t.TempDir()), WithEndpoint(anyGRPCPort), AfterStart(createLiteGroup))
	conn := b.dialGRPC("shared")
	var peak int64
	sample := func() {
		rss, _ := sysio.RssAnon()
		peak = max(peak, rss)
	}
	began := time.Now()
	for i := range clients {
		c := conn.subscriber(fmt.Sprint(i), each)
		go func() {
			for err := error(nil); err == nil; {
				_, _, err = c.poll(c.ctx, receiveOf("P", "G"))
			}
		}()
		sample()
	}
	b.persist()
	sample()
	stats := b.lite.Stats()
	t.Logf("%d lite topics, %+v, in %v: peak RssAnon %d MiB", b.light.Stats().Queues, stats, time.Since(began), peak>>20)
	if stats.Subscriptions != clients*each || peak > rssMax {
		t.Errorf("want %d subscriptions in %d MiB", clients*each, rssMax>>20)
	}
}

func TestMeasureLiteTopicsReceive(t *testing.T) {
	const rounds = 3000
	b := Start(t, InDir(t.TempDir()), WithEndpoint(anyGRPCPort), AfterStart(createLiteGroup))
	conn := b.dialGRPC("shared")
	sizes := []int{10, 2000}
	clients := []*grpcClient{conn.subscriber("0", sizes[0]), conn.subscriber("1", sizes[1])}
	var times [2][]time.Duration
	for round := range rounds {
		for i, c := range clients {
			c.send(newMessage("P", "m", inLite(fmt.Sprintf("conversation-%d-%d", i, round%sizes[i]))))
			if err := b.light.CatchUp(); err != nil {
				t.Fatal(err)
			}
			began := time.Now()
			got := c.receive(receiveOf("P", "G"), 1)
			times[i] = append(times[i], time.Since(began))
			expect(c, pb.Code_OK, c.AckMessage, ackOf("G", got...))
		}
	}
	slices.Sort(times[0])
	slices.Sort(times[1])
	few, many := times[0][rounds/2], times[1][rounds/2]
	t.Logf("median receive: %v with 10 names, %v with 2,000", few, many)
	if many > few+few/5 {
		t.Error("want at most a fifth more")
	}
}
