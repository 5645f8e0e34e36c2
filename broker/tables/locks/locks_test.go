package locks

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"peregrine/broker/tables/clients"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func queue(id int32) wire.MessageQueue {
	return wire.MessageQueue{Topic: "t", BrokerName: "b", QueueID: id}
}

func conn(slot uint32) clients.ConnID { return clients.ConnID(slot) }

// A lock is available early only if its owner has given it up.
func TestHandOver(t *testing.T) {
	all := []wire.MessageQueue{queue(0), queue(1), queue(2)}
	for _, c := range []struct {
		name           string
		releaseOnClose bool
		leave          func(*Table)
		free           message.Millis // after the last request of A
	}{
		{"unlock", false, func(t *Table) { t.Unlock("g", "A", all, conn(1)) }, 0},
		{"close, released", true, func(t *Table) { t.ConnClosed(conn(1)) }, 0},
		{"close", false, func(t *Table) { t.ConnClosed(conn(1)) }, LiveTime + 1},
		{"silence", false, func(*Table) {}, LiveTime + 1},
		{"a late unlock on an older connection", false, func(t *Table) { t.Unlock("g", "A", all, conn(0)) }, LiveTime + 1},
		{"another client unlocks", false, func(t *Table) { t.Unlock("g", "B", all, conn(1)) }, LiveTime + 1},
		{"another group unlocks", false, func(t *Table) { t.Unlock("h", "A", all, conn(1)) }, LiveTime + 1},
		{"another connection closes", true, func(t *Table) { t.ConnClosed(conn(2)) }, LiveTime + 1},
	} {
		table := New(Options{ReleaseOnClose: c.releaseOnClose})
		if got, _ := table.Lock(account.None, "g", "A", all, conn(1), 1000); !slices.Equal(got, all) {
			t.Fatalf("%s: %v", c.name, got)
		}
		c.leave(table)
		if c.free > 0 {
			if got, _ := table.Lock(account.None, "g", "B", all, conn(3), 1000+c.free-1); len(got) != 0 || !table.Held("g", 1000+c.free-1) {
				t.Errorf("%s: B got %v too early", c.name, got)
			}
		} else if table.Held("g", 1000) {
			t.Errorf("%s: still held", c.name)
		}
		if got, _ := table.Lock(account.None, "g", "B", all, conn(3), 1000+c.free); !slices.Equal(got, all) {
			t.Errorf("%s: B got %v", c.name, got)
		}
	}
}

// A client that has reconnected keeps its locks when the old connection closes.
func TestLastConnectionCounts(t *testing.T) {
	table := New(Options{ReleaseOnClose: true})
	table.Lock(account.None, "g", "A", []wire.MessageQueue{queue(0), queue(1)}, conn(1), 0)
	table.Lock(account.None, "g", "A", []wire.MessageQueue{queue(0)}, conn(2), 1)
	table.ConnClosed(conn(1))
	if got, _ := table.Lock(account.None, "g", "B", []wire.MessageQueue{queue(0), queue(1)}, conn(3), 2); !slices.Equal(got,
		[]wire.MessageQueue{queue(1)}) {
		t.Errorf("B got %v", got)
	}
}

func TestLocksAreBounded(t *testing.T) {
	const locksMax = 100
	table := New(Options{Ledgers: budget.Limited(2 * locksMax * (lockBytes + 4))})
	for i := range int32(locksMax) {
		table.Lock(account.None, "g", "A", []wire.MessageQueue{queue(i)}, conn(1), 0)
	}
	if got, _ := table.Lock(account.None, "g", "A", []wire.MessageQueue{queue(locksMax), queue(7)}, conn(1), 0); !slices.Equal(got,
		[]wire.MessageQueue{queue(7)}) {
		t.Errorf("got %v", got)
	}
	if count, denied := table.Counts(); count != locksMax || denied != 1 {
		t.Errorf("%d locks, %d denied", count, denied)
	}
	table.Scan(LiveTime)
	if count, _ := table.Counts(); count != locksMax {
		t.Errorf("%d locks before they expire", count)
	}
	table.Scan(LiveTime + 1)
	if count, _ := table.Counts(); count != 0 || table.group("g") != nil || table.memory.Used() != 0 || len(table.held) != 0 {
		t.Errorf("%d locks, %d bytes, %d connections remain", count, table.memory.Used(), len(table.held))
	}
}

// model is the reference implementation of the table.
type model struct {
	locks map[string]lock // by group and queue
}

func (m *model) lock(
	group, client string, queues []wire.MessageQueue, ref clients.ConnID, now message.Millis,
) (granted []wire.MessageQueue) {
	for _, q := range queues {
		key := fmt.Sprint(group, q)
		if l, ok := m.locks[key]; ok && l.client != client && now-l.last <= LiveTime {
			continue
		}
		m.locks[key] = lock{client, ref, now, account.None}
		if !slices.Contains(granted, q) {
			granted = append(granted, q)
		}
	}
	return granted
}

// Three clients, four queues and two groups lock, renew, unlock, disconnect and wait in random
// order. Going by the responses alone, two clients of a group never own the same queue.
func TestNeverTwoOwners(t *testing.T) {
	steps := 100_000 / testutil.Scale(20, 1)
	for _, keep := range []bool{false, true} {
		r := rand.New(rand.NewPCG(1, 2))
		table, m := New(Options{ReleaseOnClose: !keep}), &model{map[string]lock{}}
		type belief struct {
			ref  clients.ConnID
			last message.Millis
		}
		believes := map[string]map[string]belief{} // group and queue, then client
		refs := map[string]clients.ConnID{}
		slot := uint32(0)
		now := message.Millis(0)
		for step := range steps {
			group, client := []string{"g", "h"}[r.IntN(2)], []string{"A", "B", "C"}[r.IntN(3)]
			if _, connected := refs[client]; !connected {
				slot++
				refs[client] = conn(slot)
			}
			var queues []wire.MessageQueue
			for range 1 + r.IntN(4) {
				queues = append(queues, queue(r.Int32N(4)))
			}
			switch n := r.IntN(100); {
			case n < 50:
				got, _ := table.Lock(account.None, group, client, queues, refs[client], now)
				want := m.lock(group, client, queues,
					refs[client], now)
				if !slices.Equal(got, want) {
					t.Fatalf("step %d: %v, the model says %v", step, got, want)
				}
				for _, q := range got {
					key := fmt.Sprint(group, q)
					for other, b := range believes[key] {
						if other != client && now-b.last <= LiveTime {
							t.Fatalf("step %d: %s and %s own %s", step, client, other, key)
						}
					}
					if believes[key] == nil {
						believes[key] = map[string]belief{}
					}
					believes[key][client] = belief{refs[client], now}
				}
			case n < 70:
				table.Unlock(group, client, queues, refs[client])
				for _, q := range queues {
					key := fmt.Sprint(group, q)
					delete(believes[key], client)
					if m.locks[key].client == client {
						delete(m.locks, key)
					}
				}
			case n < 80: // disconnect; by default the client still owns its queues
				table.ConnClosed(refs[client])
				for key, l := range m.locks {
					if l.conn == refs[client] && !keep {
						delete(m.locks, key)
						delete(believes[key], client)
					}
				}
				delete(refs, client)
			case n < 99:
				now += message.Millis(r.IntN(20_000))
				if r.IntN(4) == 0 {
					table.Scan(now)
				}
			default: // start again
				table = New(Options{ReleaseOnClose: !keep})
				m.locks = map[string]lock{}
				clear(believes)
				clear(refs)
			}
			for _, g := range []string{"g", "h"} {
				held := false
				for _, id := range []int32{0, 1, 2, 3} {
					l, ok := m.locks[fmt.Sprint(g, queue(id))]
					held = held || ok && now-l.last <= LiveTime
				}
				if got := table.Held(g, now); got != held {
					t.Fatalf("step %d: held %v, the model says %v", step, got, held)
				}
			}
		}
	}
}

func TestGreedyClientLeavesRoomAndKeepsItsLocks(t *testing.T) {
	table := New(Options{Ledgers: budget.Limited(1 << 20)})
	var many []wire.MessageQueue
	for i := range int32(100_000) {
		many = append(many, queue(i))
	}
	table.Lock(account.None, "a", "A", many[:8], conn(1), 0)
	table.Lock(account.None, "b", "B", many, conn(2), 0)
	got, _ := table.Lock(account.None, "c", "C", many[:8], conn(3), 0)
	table.mu.Lock() // Held must not need it
	defer table.mu.Unlock()
	if len(got) != 8 || !table.Held("a", 0) || !table.Held("b", 0) {
		t.Errorf("%d granted, %d locks", len(got), len(table.locks))
	}
}

func TestALockLivesForTheConfiguredTime(t *testing.T) {
	const liveTime = 2 * LiveTime
	table, queues := New(Options{LiveTime: liveTime}), []wire.MessageQueue{queue(0)}
	table.Lock(account.None, "g", "A", queues, conn(1), 0)
	table.Scan(liveTime)
	early, _ := table.Lock(account.None, "g", "B", queues, conn(2), liveTime)
	testutil.Equal(t, "queues granted before the lock has expired", len(early), 0)
	late, _ := table.Lock(account.None, "g", "B", queues, conn(2), liveTime+1)
	testutil.Equal(t, "queues granted afterwards", late, queues)
}
