package netio

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"peregrine/internal/account"
	"peregrine/wire"
)

// SlowedBy is why a connection is left unread. It is a label of a metric.
type SlowedBy string

// The causes.
const (
	SlowedByLoop     SlowedBy = "loop"     // it is busy, and others have their turns
	SlowedByWorkers  SlowedBy = "workers"  // its earlier requests wait for a worker
	SlowedByQuota    SlowedBy = "quota"    // it is over a quota
	SlowedByFlush    SlowedBy = "flush"    // the disk is behind
	SlowedByDispatch SlowedBy = "dispatch" // the queues are behind the log
	SlowedByReplica  SlowedBy = "replica"  // a slave is behind
	SlowedByMemory   SlowedBy = "memory"   // it brings forwarded responses, for which there is no room
)

// slowedKey names a client that has been slowed: its user, or else its address.
type slowedKey struct {
	id    account.ID
	cause SlowedBy
}

// slowedTable adds up the waits of at most slowedMax clients.
type slowedTable struct {
	mu     sync.Mutex // a leaf lock
	totals map[slowedKey]slowedTotal
}

type slowedTotal struct {
	waited time.Duration
	last   int64 // sinceStart
}

// hot: 0 allocs after the first wait of a client.
func (c *Conn) countSlowed(cause SlowedBy, waited time.Duration) {
	if waited < slowedMin {
		return
	}
	id := c.Account()
	if id == account.None {
		if c.member.address == account.None {
			c.member.address = account.Address(c.Source.Addr())
		}
		id = c.member.address
	}
	c.loop.srv.slowed.add(slowedKey{id, cause}, waited)
}

func (t *slowedTable) add(who slowedKey, waited time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	// When the table is full, new addresses share one entry, since a peer can have any number of
	// addresses. Users keep their own entries, because the table of users bounds them.
	if _, isKnown := t.totals[who]; !isKnown && len(t.totals) >= slowedMax {
		who.id = who.id.Class()
	}
	t.totals[who] = slowedTotal{t.totals[who].waited + waited, sinceStart()}
}

// sweep makes room for the clients that are slowed next.
func (t *slowedTable) sweep() {
	t.mu.Lock()
	defer t.mu.Unlock()
	oldest := sinceStart() - int64(slowedKeepTime)
	maps.DeleteFunc(t.totals, func(_ slowedKey, total slowedTotal) bool { return total.last < oldest })
}

// snapshot returns a new slice, sorted by name.
func (t *slowedTable) snapshot() []wire.SlowedClient {
	t.mu.Lock()
	defer t.mu.Unlock()
	var all []wire.SlowedClient
	for who, total := range t.totals {
		all = append(all, wire.SlowedClient{Account: who.id.String(), Cause: string(who.cause), Seconds: total.waited.Seconds()})
	}
	slices.SortFunc(all, func(a, b wire.SlowedClient) int {
		return cmp.Or(cmp.Compare(a.Account, b.Account), cmp.Compare(a.Cause, b.Cause))
	})
	return all
}
