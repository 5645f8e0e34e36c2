package transaction

import (
	"sync"

	"peregrine/broker/tables/owners"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Accounts limits the open transactions of each user. Every round reads all of them, so one user
// could otherwise delay the checks of all others for as long as it likes.
//
// It is safe for concurrent use. A nil *Accounts, that of a broker without tenants, allows all.
type Accounts struct {
	usage  *owners.Usage
	memory *budget.Pool

	// Event loops take mu, so it is never held during I/O, as ledger.mu is.
	mu   sync.Mutex
	open map[message.QueueOffset]charge // by the newest copy
	used int64                          // the sum over open
}

type charge struct {
	owner account.ID // None after a restart, since a half message does not name its user
	cost  int64
}

// NewAccounts returns Accounts whose memory counts in ledgers, or nil if usage is nil.
func NewAccounts(usage *owners.Usage, ledgers *budget.Ledgers) *Accounts {
	if usage == nil {
		return nil
	}
	return &Accounts{usage: usage, memory: ledgers.Open(budget.Transactions), open: map[message.QueueOffset]charge{}}
}

func (a *Accounts) capacity() int64 { return min(a.memory.Limit()/chargeBytes, roundCopiesMax) }

func costOf(recordBytes int) int64 { return int64(1 + recordBytes/costBytes) }

// Admit returns SYSTEM_BUSY if a further half message would exceed the share of by. It charges
// nothing, because the send may yet fail or be a duplicate. So one batch can exceed the share.
//
// hot: 0 allocs on success.
func (a *Accounts) Admit(by account.ID, recordBytes int) *wire.Error {
	if a == nil {
		return nil
	}
	return a.usage.Check(owners.Transactions, by, costOf(recordBytes), a.capacity())
}

// Opened charges the half message that was stored at offset, if by is a user.
//
// hot: 0 allocs once the map has grown.
func (a *Accounts) Opened(by account.ID, offset message.QueueOffset, recordBytes int) {
	if a == nil || by.Username() == "" {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.put(offset, charge{by, costOf(recordBytes)})
	a.usage.Add(owners.Transactions, by, costOf(recordBytes))
}

// recovered notes an open transaction that was found in the log. An earlier master has already
// charged its user.
func (a *Accounts) recovered(offset message.QueueOffset, recordBytes int) {
	if a == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if _, known := a.open[offset]; !known && a.used < a.capacity() {
		a.put(offset, charge{account.None, costOf(recordBytes)})
	}
}

func (a *Accounts) put(offset message.QueueOffset, c charge) {
	a.used += c.cost - a.open[offset].cost
	a.memory.SetUsed(a.used * chargeBytes)
	a.open[offset] = c
}

// ownerOf returns who has sent an open half message, or account.None if that is not known.
func (a *Accounts) ownerOf(offset message.QueueOffset) account.ID {
	if a == nil {
		return account.None
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.open[offset].owner
}

// copied moves the charge of a half message to its copy.
func (a *Accounts) copied(from, to message.QueueOffset) {
	if a == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if c, ok := a.open[from]; ok {
		delete(a.open, from)
		a.open[to] = c
	}
}

// closed gives back the charge of a half message, if it has one, and returns its owner.
func (a *Accounts) closed(offset message.QueueOffset) account.ID {
	if a == nil {
		return account.None
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.release(offset)
}

func (a *Accounts) release(offset message.QueueOffset) account.ID {
	c := a.open[offset]
	delete(a.open, offset)
	a.used -= c.cost
	a.memory.SetUsed(a.used * chargeBytes)
	// A transaction from before a restart has no known owner. reconcile gives its charge back.
	if c.owner != account.None {
		a.usage.Release(owners.Transactions, c.owner, c.cost)
	}
	return c.owner
}

// reconcile gives back what is still charged for transactions that are not open: those that began
// before a restart, that a crash or retention has taken, or that ended before Opened was called.
func (a *Accounts) reconcile(isClosed func(message.QueueOffset) bool) {
	if a == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	known := map[account.ID]int64{}
	for offset, c := range a.open {
		if isClosed(offset) {
			a.release(offset)
		} else {
			known[c.owner] += c.cost
		}
	}
	a.usage.Reconcile(owners.Transactions, known)
}

// discards remembers up to discardsMax discarded transactions. The account with the most forgets
// its oldest. The zero value is empty.
type discards struct {
	byID    map[identity]*discard
	ranking account.Ranking[identity]
}

type discard struct {
	owner   account.ID
	decided bool
	item    account.Item[identity]
	late    lateChecks
}

func (d *discards) get(id identity) (decided, ok bool) {
	e := d.byID[id]
	return e != nil && e.decided, e != nil
}

func (d *discards) ownerOf(id identity) account.ID {
	if e := d.byID[id]; e != nil {
		return e.owner
	}
	return account.None
}

// put is putFor with the owner that the transaction has had so far.
func (d *discards) put(id identity, decided bool) { d.putFor(d.ownerOf(id), id, decided) }

func (d *discards) putFor(owner account.ID, id identity, decided bool) {
	if d.byID == nil {
		d.byID = map[identity]*discard{}
	}
	d.remove(id)
	e := &discard{owner: owner, decided: decided, item: account.Item[identity]{Value: id}}
	d.byID[id] = e
	d.ranking.Add(owner, &e.item)
	if len(d.byID) > discardsMax {
		d.remove(d.ranking.Oldest(d.ranking.Largest()))
	}
}

func (d *discards) remove(id identity) {
	if e := d.byID[id]; e != nil {
		e.item.Remove()
		delete(d.byID, id)
	}
}
