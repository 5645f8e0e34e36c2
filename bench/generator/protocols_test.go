package generator

import (
	"testing"
	"time"

	"peregrine/bench/requests"
	"peregrine/bench/workload"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestALossInAnEarlierPassStillCounts(t *testing.T) {
	c := &cursor{end: 3}
	for _, pass := range [][]uint64{{0, 2}, {0, 1, 2}} {
		for _, offset := range pass {
			c.backlog.Observe(offset)
		}
		c.endPass(false)
	}
	testutil.Equal(t, "the lost messages", c.backlog.Lost(c.due, nil), 1)
}

func TestClientsRenewTheirRegistration(t *testing.T) {
	o := DefaultOptions()
	c := &conn{h2: newH2Conn(nil)}
	for _, now := range []time.Duration{1, heartbeatGap / 2, heartbeatGap + 1, heartbeatGap + 2} {
		c.keepRegistered(&o, int64(now))
	}
	testutil.Equal(t, "the heartbeats after one period", len(c.h2.unsent), 1)
}

// Even the first few messages of all connections and queues must have about the filter's share.
func TestMatchesDoNotComeInBursts(t *testing.T) {
	o := DefaultOptions()
	o.Consumes = ConsumeArriving
	o.Tags, o.Filter = "T##", "T00||T01"
	if err := o.Check(); err != nil {
		t.Fatal(err)
	}
	for from := uint64(0); from < requests.Amounts; from += 20 {
		matches := uint64(0)
		for stream := range uint32(o.Connections) {
			for queue := range o.Queues {
				matches += o.SelectionOf(queue, stream).Count(from, from+20)
			}
		}
		if matches < 6 || matches > 20 {
			t.Errorf("%d of the 640 messages from number %d on match, want about 13", matches, from)
		}
	}
}

// Whatever a server sends, the generator must not panic.
func FuzzGRPCResponses(f *testing.F) {
	f.Add([]byte("\x00\x00\x00\x04\x00\x00\x00\x00\x00" + "\x00\x00\x09\x00\x00\x00\x00\x00\x05\x00\x00\x00\x00\x04\x12\x02\x0a\x00" +
		"\x00\x00\x01\x01\x05\x00\x00\x00\x05\x88"))
	f.Fuzz(func(t *testing.T, input []byte) {
		o := DefaultOptions()
		o.Consumes = ConsumeArriving
		o.Protocol = workload.ProtocolGRPC
		if err := o.Check(); err != nil {
			t.Fatal(err)
		}
		broker := &target{topics: []string{"T"}, begins: []int64{0}, ends: []int64{0}}
		r := &run{opts: o, targets: []*target{broker}, boundaries: []int64{0}}
		r.newGroups()
		r.addCursors(r.groups[0], 0, 0)
		w := &worker{run: r, cur: o.newInterval(), sending: true}
		c := &conn{target: broker, fd: -1, consumer: newConsumer(&o, r.groups[0], broker, 0, 1), table: newInflight(8), state: connUp}
		c.h2 = newH2Conn(c.metadataOf(wire.Credentials{}))
		c.callSettings(&o)
		c.greetings = 0
		w.sendPolls(c, 0)
		if err := c.writeCalls(); err != nil {
			t.Fatal(err)
		}
		c.rx, c.rxTo = input, len(input)
		w.readFrames(c, 0)
	})
}
