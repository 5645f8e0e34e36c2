//go:build measure

package broker_test

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/grpc/metadata"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio"
)

func createLiteGroup(b *Broker) {
	b.Admin.CreateParent()
	b.Admin.BindGroup("G")
}

// newSubscriber returns another client on the connection of c. It has subscribed to n lite topics,
// and consumed a message from each.
func newSubscriber(c *GRPCClient, id string, n int) *GRPCClient {
	s := *c
	s.Ctx = metadata.AppendToOutgoingContext(c.T.Context(), "x-mq-client-id", id)
	names := strings.Fields(ManyNames("conversation-"+id+"-", n))
	Expect(&s, pb.Code_OK, s.SyncLiteSubscription, SyncOf(pb.LiteSubscriptionAction_COMPLETE_ADD, names...))
	for part := range slices.Chunk(names, 100) {
		var messages []*pb.Message
		for _, name := range part {
			messages = append(messages, NewMessage("P", name, InLite(name)))
		}
		s.Send(messages...)
		Expect(&s, pb.Code_OK, s.AckMessage, AckOf("G", s.Receive(ReceiveOf("P", "G"), len(part))...))
	}
	return &s
}

// The memory is that of the whole test process, which also has the clients.
func TestMeasureLiteTopicsMemory(t *testing.T) {
	const clients, each, rssMax = 1000, 100, 300 << 20
	b := Start(t, InDir(t.TempDir()), WithEndpoint(AnyGRPCPort), AfterStart(createLiteGroup))
	conn := b.DialGRPC("shared")
	var peak int64
	sample := func() {
		rss, _ := sysio.RssAnonOf(os.Getpid())
		peak = max(peak, rss)
	}
	began := time.Now()
	for i := range clients {
		c := newSubscriber(conn, fmt.Sprint(i), each)
		go func() {
			for err := error(nil); err == nil; {
				_, _, err = c.Poll(c.Ctx, ReceiveOf("P", "G"))
			}
		}()
		sample()
	}
	b.Persist()
	sample()
	stats := b.Parts().Lite.Stats()
	t.Logf("%d lite topics, %+v, in %v: peak RssAnon %d MiB", b.Parts().Light.Stats().Queues, stats, time.Since(began), peak>>20)
	if stats.Subscriptions != clients*each || peak > rssMax {
		t.Errorf("want %d subscriptions in %d MiB", clients*each, rssMax>>20)
	}
}

func TestMeasureLiteTopicsReceive(t *testing.T) {
	const rounds = 3000
	b := Start(t, InDir(t.TempDir()), WithEndpoint(AnyGRPCPort), AfterStart(createLiteGroup))
	conn := b.DialGRPC("shared")
	sizes := []int{10, 2000}
	clients := []*GRPCClient{newSubscriber(conn, "0", sizes[0]), newSubscriber(conn, "1", sizes[1])}
	var times [2][]time.Duration
	for round := range rounds {
		for i, c := range clients {
			c.Send(NewMessage("P", "m", InLite(fmt.Sprintf("conversation-%d-%d", i, round%sizes[i]))))
			if err := b.Parts().Light.CatchUp(); err != nil {
				t.Fatal(err)
			}
			began := time.Now()
			got := c.Receive(ReceiveOf("P", "G"), 1)
			times[i] = append(times[i], time.Since(began))
			Expect(c, pb.Code_OK, c.AckMessage, AckOf("G", got...))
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
