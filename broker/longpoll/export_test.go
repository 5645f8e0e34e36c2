package longpoll

import "peregrine/store"

// LockStripe holds up every Park for q until unlock is called.
func (t *Table) LockStripe(q *store.Queue) (unlock func()) {
	s := t.stripeOf(q)
	s.mu.Lock()
	return s.mu.Unlock
}
