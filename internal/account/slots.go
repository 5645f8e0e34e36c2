package account

import (
	"cmp"
	"maps"
	"slices"
	"sync"
)

// Usage is what the tenants hold, by the name of the limit.
type Usage map[string]map[ID]int64

// Add records that id holds n more of a limit, if it is a tenant.
func (u Usage) Add(limit string, id ID, n int64) {
	if !id.IsTenant() {
		return
	}
	if u[limit] == nil {
		u[limit] = map[ID]int64{}
	}
	u[limit][id] += n
}

// Top returns up to n holders of a limit, the largest first.
func (u Usage) Top(limit string, n int) []ID {
	held := u[limit]
	ids := slices.SortedFunc(maps.Keys(held), func(a, b ID) int {
		return cmp.Or(cmp.Compare(held[b], held[a]), cmp.Compare(a.identity().name, b.identity().name))
	})
	return ids[:min(n, len(ids))]
}

// Slots is Shares with a leaf lock, for a limit on the number of some requests. Memory belongs in
// package budget.
type Slots struct {
	mu     sync.Mutex
	shares Shares
}

// NewSlots returns slots with the limit and the rules of shares.
func NewSlots(shares Shares) *Slots { return &Slots{shares: shares} }

// Take adds n to id if it may have that, and reports whether it did.
func (s *Slots) Take(id ID, n int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.shares.Take(id, n)
}

// Add changes what id holds by n, whatever the limit.
func (s *Slots) Add(id ID, n int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.shares.Add(id, n)
}

// Report adds the holders to u.
func (s *Slots) Report(u Usage, limit string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, n := range s.shares.All {
		u.Add(limit, id, n)
	}
}
