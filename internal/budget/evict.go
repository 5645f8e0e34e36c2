package budget

import (
	"cmp"
	"container/heap"
	"slices"

	"peregrine/internal/account"
)

// Candidate is something that can give memory up, such as a connection or a session.
type Candidate[T any] struct {
	Value T
	Owner account.ID
	Bytes int64
	// Rank and then Since order the candidates of one account, the lowest first. Among equals the
	// largest goes first.
	Rank  int
	Since int64
}

// Evict makes candidates shed memory for as long as isFull, or until none can. The turn is always
// that of the account whose candidates hold the most. All addresses count as one, so that a
// stranger gains nothing by using many, and the other nodes of the cluster come last.
//
// shed returns how many of the candidate's Bytes it has freed. After 0 it is not asked again.
//
// Listing the candidates takes linear time, so a caller should free a little more than it needs, or
// pass a sample. Evict takes no lock, and modifies candidates.
func Evict[T any](candidates []Candidate[T], isFull func() bool, shed func(*Candidate[T]) (freed int64)) {
	accounts := byAccount(candidates)
	for len(accounts) > 0 && isFull() {
		largest := slices.MaxFunc(accounts, func(a, b *victims[T]) int { return cmp.Compare(a.weight(), b.weight()) })
		c := largest.candidates[0]
		freed := max(shed(c), 0)
		c.Bytes -= freed
		largest.bytes -= freed
		if freed > 0 && c.Bytes > 0 {
			heap.Fix(largest, 0)
			continue
		}
		heap.Pop(largest)
		if largest.Len() == 0 {
			accounts = slices.DeleteFunc(accounts, func(v *victims[T]) bool { return v == largest })
		}
	}
}

// victims are the candidates of one account. It implements heap.Interface.
type victims[T any] struct {
	class      account.ID
	bytes      int64
	candidates []*Candidate[T]
}

func byAccount[T any](candidates []Candidate[T]) (accounts []*victims[T]) {
	byClass := map[account.ID]*victims[T]{}
	for i := range candidates {
		c := &candidates[i]
		class := c.Owner.Class()
		v := byClass[class]
		if v == nil {
			v = &victims[T]{class: class}
			byClass[class] = v
			accounts = append(accounts, v)
		}
		v.bytes += c.Bytes
		v.candidates = append(v.candidates, c)
	}
	for _, v := range accounts {
		heap.Init(v)
	}

	// Names break ties, so that a simulated run does not depend on the order of a map.
	slices.SortFunc(accounts, func(a, b *victims[T]) int { return cmp.Compare(a.class.Username(), b.class.Username()) })
	return accounts
}

func (v *victims[T]) weight() int64 {
	if v.class == account.Cluster {
		return -1
	}
	return v.bytes
}

func (v *victims[T]) Len() int { return len(v.candidates) }
func (v *victims[T]) Push(any) { panic("BUG: budget: candidates are only removed") }

func (v *victims[T]) Swap(i, j int) {
	v.candidates[i], v.candidates[j] = v.candidates[j], v.candidates[i]
}

func (v *victims[T]) Less(i, j int) bool {
	a, b := v.candidates[i], v.candidates[j]
	return cmp.Or(cmp.Compare(a.Rank, b.Rank), cmp.Compare(a.Since, b.Since), cmp.Compare(b.Bytes, a.Bytes)) < 0
}

func (v *victims[T]) Pop() any {
	v.candidates = v.candidates[:len(v.candidates)-1]
	return nil
}
