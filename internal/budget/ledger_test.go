package budget

import (
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"peregrine/internal/account"
)

var (
	greedy   = account.User("greedy")
	modest   = account.User("modest")
	stranger = account.Address(netip.MustParseAddr("192.0.2.1"))
)

func TestLedgersAddUpToTheHeap(t *testing.T) {
	for total := int64(128 << 20); total <= 1<<40; total *= 2 {
		m := Divide(total).WithRoomFor(4 << 20)
		if m.Requests+m.State != m.Go || m.Go != total/4*3 {
			t.Errorf("%d MiB: %+v", total>>20, m)
		}
	}
}

func openAll(l *Ledgers) (pools []*Pool) {
	for k := range kindCount {
		pools = append(pools, l.Open(k))
	}
	return pools
}

// fill takes all that id can get.
func fill(p *Pool, id account.ID) {
	for n := int64(1 << 20); n > 0; n /= 2 {
		for p.Take(id, n) {
		}
	}
}

func TestOneTenantLeavesRoomInEveryKind(t *testing.T) {
	pools := openAll(NewLedgers(Divide(1 << 30)))
	for _, p := range slices.Backward(pools) {
		fill(p, greedy)
		if kinds[p.kind].evicts {
			p.Add(greedy, p.Limit()-p.Used())
		}
	}
	for _, p := range pools {
		if room := p.Room(modest); room < 1<<20 && !kinds[p.kind].evicts {
			t.Errorf("%v have room for %d bytes", p.kind, room)
		}
	}
}

func TestFullKindsLeaveRoomForAnotherWithoutUsers(t *testing.T) {
	pools := openAll(NewLedgers(Divide(1 << 30)))
	for _, k := range []Kind{HeldPulls, Jobs, Outbound, Topics, Groups, Statistics} {
		fill(pools[k], account.None)
	}
	for _, k := range []Kind{Inbound, GatedSends, Offsets, Deliveries} {
		if limit := pools[k].Limit(); limit < 4<<20 {
			t.Errorf("%v may have %d bytes", k, limit)
		}
	}
}

func TestOversizedTablesStopOnlyThemselves(t *testing.T) {
	pools := openAll(NewLedgers(Divide(128 << 20)))
	for _, k := range []Kind{Topics, Groups, Offsets} {
		pools[k].Add(greedy, 1<<30)
	}
	if pools[Topics].Fits(greedy, 1) || !pools[Deliveries].Fits(greedy, 500<<10) {
		t.Errorf("room for topics %d, for deliveries %d", pools[Topics].Room(greedy), pools[Deliveries].Room(greedy))
	}
}

func TestUserWithLargeTablesCanConsumeBesideANewcomer(t *testing.T) {
	pools := openAll(NewLedgers(Divide(1 << 30)))
	for _, k := range []Kind{Topics, Offsets} {
		fill(pools[k], modest)
	}
	for _, k := range []Kind{Deliveries, LiteConsumers, Groups} {
		fill(pools[k], greedy)
	}
	for _, k := range []Kind{Deliveries, Locks, LiteConsumers} {
		if room := pools[k].Room(modest); room < 1<<20 {
			t.Errorf("%v have room for %d bytes", k, room)
		}
	}
}

func TestLedgersMatchAModel(t *testing.T) {
	type charge struct {
		pool *Pool
		id   account.ID
		n    int64
	}
	rapid.Check(t, func(t *rapid.T) {
		l := NewLedgers(Memory{Requests: 4000, State: 4000})
		pools := openAll(l)
		var charges []charge
		for range 200 {
			c := charge{rapid.SampledFrom(pools).Draw(t, "pool"),
				rapid.SampledFrom([]account.ID{account.None, account.Cluster, greedy, modest, stranger}).Draw(t, "account"),
				rapid.Int64Range(1, 1000).Draw(t, "bytes")}
			if c.n%50 == 0 {
				pools[c.pool.kind] = l.Open(c.pool.kind)
			} else if c.pool.Take(c.id, c.n) {
				charges = append(charges, c)
			}
		}
		sums := map[*ledger]int64{}
		for _, p := range pools {
			sums[p.ledger] += p.Used() * p.copies
			if p.Used()*p.copies > 2000 || sums[p.ledger] > 4000 {
				t.Fatalf("%v have %d bytes, their ledger %d", p.kind, p.Used(), sums[p.ledger])
			}
		}
		for _, c := range charges {
			c.pool.Add(c.id, -c.n)
		}
		if l.requests.free.Load() != 4000 || l.state.free.Load() != 4000 {
			t.Fatalf("%d and %d bytes are free in the end", l.requests.free.Load(), l.state.free.Load())
		}
	})
}

func TestEvictTakesFromTheLargestAccount(t *testing.T) {
	another := account.Address(netip.MustParseAddr("192.0.2.2"))
	candidates := []Candidate[string]{
		{Value: "node", Owner: account.Cluster, Bytes: 1000},
		{Value: "modest", Owner: modest, Bytes: 50},
		{Value: "greedy-small", Owner: greedy, Bytes: 30},
		{Value: "greedy-large", Owner: greedy, Bytes: 45},
		{Value: "moving", Owner: stranger, Bytes: 40, Since: 2},
		{Value: "stalled", Owner: another, Bytes: 20, Since: 1},
	}
	var order []string
	Evict(candidates, func() bool { return true }, func(c *Candidate[string]) int64 {
		order = append(order, c.Value)
		return c.Bytes
	})
	if got := fmt.Sprint(order); got != "[greedy-large stalled modest moving greedy-small node]" {
		t.Error(got)
	}
}

// lateHolder sheds only when its test says so, as a connection on another event loop does.
type lateHolder struct{ Holding }

func (h *lateHolder) Shed(keep int64, _ Claim) { h.Promise(keep) }

func TestConnectionsGiveWayOnlyWithinTheirAccount(t *testing.T) {
	pool := Limited(100_000).Open(HeldPulls)
	take := func(id account.ID, items int) *lateHolder {
		h := &lateHolder{Holding{Pool: pool}}
		h.Holder = h
		for ; items > 0 && h.Take(id, 100); items-- {
		}
		return h
	}
	other := take(modest, 400)
	first := take(greedy, 1000)
	second := take(greedy, 100)
	for _, h := range []*lateHolder{other, first} {
		h.KeepPromise(func() bool {
			h.Add(-100)
			return true
		})
	}
	if other.Used() != 40_000 || second.Used() != 10_000 || first.Used() > 20_000 || first.Used() < 15_000 {
		t.Errorf("the connections hold %d, %d and %d bytes", other.Used(), first.Used(), second.Used())
	}
}

// Each goroutine stands for an event loop that holds a request, and then answers it.
func BenchmarkParallelLedger(b *testing.B) {
	pool := NewLedgers(Divide(1 << 30)).Open(HeldPulls)
	b.RunParallel(func(pb *testing.PB) {
		held := Holding{Pool: pool}
		for pb.Next() {
			if !held.Take(account.None, 1024) {
				b.Error("the ledger is full")
			}
			held.Add(-1024)
		}
	})
}
