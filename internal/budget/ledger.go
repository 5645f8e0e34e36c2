package budget

import (
	"cmp"
	"sync"
	"sync/atomic"

	"peregrine/internal/account"
	"peregrine/internal/linked"
)

// Ledgers are the two ledgers of one server. They are safe for concurrent use.
type Ledgers struct {
	memory   Memory
	requests ledger
	state    ledger
}

type ledger struct {
	free atomic.Int64 // of shares, for readers without the lock

	mu     sync.Mutex // guards the fields below, its pools and their holdings; leaf
	shares account.Shares
	pools  [kindCount]*Pool
}

// NewLedgers returns empty ledgers.
func NewLedgers(m Memory) *Ledgers {
	l := &Ledgers{memory: m}
	l.requests.shares = l.SharesOf(m.Requests)
	l.requests.free.Store(m.Requests)
	l.state.shares = l.SharesOf(m.State)
	l.state.shares.Generous = true
	l.state.free.Store(m.State)
	return l
}

// Limited returns ledgers in which each kind may have the given bytes. It is for tests.
func Limited(bytes int64) *Ledgers {
	m := Divide(1 << 40)
	for k := range m.Ceilings {
		m.Ceilings[k] = bytes
	}
	return NewLedgers(m)
}

// Memory returns the argument of NewLedgers.
func (l *Ledgers) Memory() Memory { return l.memory }

// SharesOf returns empty shares of a limit, which are divided among users only if the ledgers are.
func (l *Ledgers) SharesOf(limit int64) account.Shares {
	return account.Shares{Limit: limit, Undivided: l.memory.Undivided}
}

// Open returns an empty pool for a kind. What an earlier pool of that kind holds stops counting: a
// server keeps its ledgers when it replaces its broker, whose tables are dropped as they are.
//
// A nil l stands for new ledgers with the limits of the process, as a tool or a test needs them.
func (l *Ledgers) Open(k Kind) *Pool {
	if l == nil {
		l = NewLedgers(Process())
	}
	g := &l.requests
	if k >= firstOfState {
		g = &l.state
	}
	p := &Pool{kind: k, ledger: g, copies: max(kinds[k].copies, 1)}
	p.held.Undivided = g.shares.Undivided
	p.held.Generous = g.shares.Generous
	p.SetCeiling(cmp.Or(l.memory.Ceilings[k], kinds[k].ceiling, defaultCeiling))

	g.mu.Lock()
	defer g.mu.Unlock()
	if old := g.pools[k]; old != nil {
		for id, n := range old.counted.All {
			old.count(id, -n)
		}
	}
	g.pools[k] = p
	return p
}

// Report adds what each tenant holds of each kind to u.
func (l *Ledgers) Report(u account.Usage) {
	l.requests.report(u)
	l.state.report(u)
}

func (g *ledger) report(u account.Usage) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for k, p := range g.pools {
		if p == nil {
			continue
		}
		for id, n := range p.held.All {
			u.Add(kinds[k].metric, id, n/max(kinds[k].itemBytes, 1))
		}
	}
}

// Pool is the part of a ledger that one kind has. Amounts are bytes. It is safe for concurrent use,
// and its methods allocate nothing once each account has been seen.
type Pool struct {
	kind   Kind
	ledger *ledger
	copies int64
	used   atomic.Int64 // of held, for readers without the lock
	max    atomic.Int64 // likewise

	// Guarded by ledger.mu.
	held     account.Shares
	counted  account.Shares                        // the part of held that the ledger has; see Add
	holdings map[account.ID]*linked.List[*Holding] // those that can shed something, by class
}

// SetCeiling replaces the bound that the kind has whatever the size of its ledger.
func (p *Pool) SetCeiling(bytes int64) {
	p.ledger.mu.Lock()
	defer p.ledger.mu.Unlock()
	p.held.Limit = min(bytes, p.ledger.shares.Limit/max(kinds[p.kind].divisor, 2)/p.copies)
	p.max.Store(p.held.Limit)
}

// Max returns what the pool could hold if the rest of its ledger were empty. It takes no lock.
func (p *Pool) Max() int64 { return p.max.Load() }

// Used returns what all accounts hold together. It takes no lock.
func (p *Pool) Used() int64 { return p.used.Load() }

// Limit returns what the pool may hold now. Other kinds can keep it from growing, but they never
// make it give anything up. It takes no lock.
func (p *Pool) Limit() int64 {
	used := p.Used()
	free := p.ledger.free.Load() / p.copies
	return min(used+max(p.growth(used, free), 0), p.Max())
}

// IsNearlyEmpty reports whether the pool, with n more, holds so little that it need not be divided.
// It takes no lock, and lets a caller on the hot path skip asking for the Room of an account.
func (p *Pool) IsNearlyEmpty(n int64) bool { return p.Used()+n <= p.Limit()/minimumShareDivisor }

// growth returns by how much a kind may grow if it holds held bytes, and free bytes are left for
// all kinds. It may hold as much as remains free afterwards, or row.multiple times that.
func (p *Pool) growth(held, free int64) int64 {
	multiple := max(kinds[p.kind].multiple, 1)
	return (multiple*free - held) / (multiple + 1)
}

// Held returns what a tenant holds. It is 0 for other accounts.
func (p *Pool) Held(id account.ID) int64 {
	p.ledger.mu.Lock()
	defer p.ledger.mu.Unlock()
	return p.held.Held(id)
}

// Room returns how much more id may take. It is negative if id holds more than its share.
func (p *Pool) Room(id account.ID) int64 {
	p.ledger.mu.Lock()
	defer p.ledger.mu.Unlock()
	return p.room(id)
}

func (p *Pool) room(id account.ID) int64 { return min(p.held.Room(id), p.roomInLedger(id)) }

// roomInLedger applies the rule of growth to what an account could still take of all kinds.
func (p *Pool) roomInLedger(id account.ID) int64 {
	id, held := p.inLedger(id)
	room := p.growth(held, p.ledger.shares.Room(id)/p.copies)
	if p.kind < firstOfState || id.IsAddress() {
		return room
	}

	// State does not drain, so a user with large tables stays above its share once others have
	// grown. Its consumers must still be able to pop messages and to lock queues.
	minimum := p.ledger.free.Load() / p.copies / minimumShareDivisor
	return max(room, minimum-held)
}

// minimumShareDivisor gives the part of the free state that a user may have in each kind, whatever
// it has in the others.
const minimumShareDivisor = 32

// inLedger returns the account to which the ledger charges what id holds, and how much of this kind
// that account has.
func (p *Pool) inLedger(id account.ID) (charged account.ID, held int64) {
	if kinds[p.kind].evicts {
		return account.None, p.held.Used()
	}
	return id, p.held.Of(id)
}

// Fits reports whether id may take n more.
func (p *Pool) Fits(id account.ID, n int64) bool {
	p.ledger.mu.Lock()
	defer p.ledger.mu.Unlock()
	return p.fits(id, n)
}

func (p *Pool) fits(id account.ID, n int64) bool {
	if n <= 0 || n <= p.room(id) {
		return true
	}

	// A share can be smaller than the largest message, which must still pass by itself. State has
	// no such exception, since one request can have entries enough for a whole table.
	isOnlyRequest := p.kind < firstOfState && !id.IsAddress() && p.held.Of(id) == 0
	return isOnlyRequest && p.Used()+n <= p.Max() && n*p.copies <= p.ledger.free.Load()
}

// FitsWithMargin is Fits for an entry without which a consumer would stop, such as its next batch
// or the retry topic for its expired deliveries. What has filled the ledger may never go by itself,
// so only the kind's own limits apply. They may be exceeded by margin bytes.
func (p *Pool) FitsWithMargin(id account.ID, n, margin int64) bool {
	p.ledger.mu.Lock()
	defer p.ledger.mu.Unlock()
	return n <= p.held.Room(id)+margin && p.Used()+n <= p.Max()+margin
}

// Take adds n to id if it Fits, and reports whether it did.
func (p *Pool) Take(id account.ID, n int64) bool {
	p.ledger.mu.Lock()
	defer p.ledger.mu.Unlock()
	if !p.fits(id, n) {
		return false
	}
	p.add(id, n)
	return true
}

// Add changes what id holds by n, whatever the limit. A negative n gives back.
//
// Files are loaded and a master's records are applied even if they do not fit. Such a table takes
// no new entries, but its excess does not count in the ledger. Otherwise a store with too many
// topics for its container would refuse every client and every pop.
func (p *Pool) Add(id account.ID, n int64) {
	p.ledger.mu.Lock()
	defer p.ledger.mu.Unlock()
	p.add(id, n)
}

func (p *Pool) add(id account.ID, n int64) {
	charged, held := p.inLedger(id)
	switch {
	case n < 0:
		p.count(charged, min(held+n-p.counted.Of(charged), 0))
	case p.kind >= firstOfState:
		room := min(p.roomInLedger(id), p.Max()-p.Used())
		p.count(charged, min(n, max(room, 0)))
	default:
		p.count(charged, n)
	}
	p.held.Add(id, n)
	p.used.Store(p.held.Used())
}

// count passes a change on to the ledger, unless Open has replaced the pool.
func (p *Pool) count(id account.ID, n int64) {
	g := p.ledger
	if g.pools[p.kind] != p {
		return
	}
	p.counted.Add(id, n)
	g.shares.Add(id, n*p.copies)
	g.free.Store(g.shares.Limit - g.shares.Used())
}

// SetUsed is Add for a package that keeps its own total, and no accounts. It takes no lock unless
// the total has changed.
func (p *Pool) SetUsed(total int64) {
	if total == p.Used() {
		return
	}
	p.ledger.mu.Lock()
	defer p.ledger.mu.Unlock()
	p.add(account.None, total-p.Used())
}
