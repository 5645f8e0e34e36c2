package account

import (
	"container/heap"
	"slices"

	"peregrine/internal/linked"
)

// Ranking lists items of equal cost, such as connections, by account and age, so that the largest
// holder can be made to give one up. A flood causes an eviction per arrival, so every step takes
// logarithmic time. The zero value is empty. It has no lock.
type Ranking[T any] struct {
	holders map[ID]*holder[T]
	order   holderHeap[T]
	added   uint64
	all     linked.List[*Item[T]] // oldest first
}

// Item is an entry of at most one Ranking. Its owner sets Value.
type Item[T any] struct {
	Value T

	holder   *holder[T]
	sequence uint64
	element  linked.Element[*Item[T]] // in holder.items
	arrival  linked.Element[*Item[T]] // in Ranking.all
}

type holder[T any] struct {
	ranking *Ranking[T]
	id      ID
	items   linked.List[*Item[T]] // oldest first; never empty
	index   int                   // in Ranking.order
}

// Add makes item the newest of id, wherever it was before.
func (r *Ranking[T]) Add(id ID, item *Item[T]) {
	item.Remove()
	if r.holders == nil {
		r.holders = map[ID]*holder[T]{}
	}
	h := r.holders[id]
	if h == nil {
		h = &holder[T]{ranking: r, id: id}
		r.holders[id] = h
	}
	r.added++
	item.arrival.Value = item
	r.all.PushBack(&item.arrival)
	item.holder = h
	item.sequence = r.added
	item.element.Value = item
	h.items.PushBack(&item.element)
	if h.items.Len() == 1 {
		heap.Push(&r.order, h)
	} else {
		heap.Fix(&r.order, h.index)
	}
}

// Remove takes the item out of its Ranking, if it is in one.
func (item *Item[T]) Remove() {
	h := item.holder
	if h == nil {
		return
	}
	r := h.ranking
	item.arrival.Remove()
	item.holder = nil
	item.element.Remove()
	if h.items.Len() > 0 {
		heap.Fix(&r.order, h.index)
		return
	}
	heap.Remove(&r.order, h.index)
	delete(r.holders, h.id)
}

// Len returns the number of items.
func (r *Ranking[T]) Len() int { return r.all.Len() }

// Held returns the number of items of id.
func (r *Ranking[T]) Held(id ID) int {
	if h := r.holders[id]; h != nil {
		return h.items.Len()
	}
	return 0
}

// Largest returns the account with the most items and, among equals, that with the oldest one. r
// must not be empty.
func (r *Ranking[T]) Largest() ID { return r.order[0].id }

// Oldest returns the first item of id, which must have one.
func (r *Ranking[T]) Oldest(id ID) T { return r.holders[id].items.Front().Value.Value }

// Victim chooses among items that need only a moment, such as handshakes: the oldest of the largest
// holder or, if that is recent, the oldest of all. So each item outlasts Len/2 arrivals. Otherwise
// a peer could hold one item at each of many addresses, and replace a newcomer by the next arrival
// from the newcomer's own. r must not be empty.
func (r *Ranking[T]) Victim() T {
	item := r.order[0].items.Front().Value
	if r.added-item.sequence < uint64(r.Len()/2) {
		item = r.all.Front().Value
	}
	return item.Value
}

// Newest returns the last item of id, which must have one.
func (r *Ranking[T]) Newest(id ID) T { return r.holders[id].items.Back().Value.Value }

// Report adds the holders to u, under the name of the limit.
func (r *Ranking[T]) Report(u Usage, limit string) {
	for _, h := range r.order {
		u.Add(limit, h.id, int64(h.items.Len()))
	}
}

// holderHeap implements heap.Interface.
type holderHeap[T any] []*holder[T]

func (o holderHeap[T]) Len() int { return len(o) }

func (o holderHeap[T]) Less(i, j int) bool {
	a, b := &o[i].items, &o[j].items
	if a.Len() != b.Len() {
		return a.Len() > b.Len()
	}
	return a.Front().Value.sequence < b.Front().Value.sequence
}

func (o holderHeap[T]) Swap(i, j int) {
	o[i], o[j] = o[j], o[i]
	o[i].index = i
	o[j].index = j
}

func (o *holderHeap[T]) Push(value any) {
	h := value.(*holder[T])
	h.index = len(*o)
	*o = append(*o, h)
}

func (o *holderHeap[T]) Pop() any {
	*o = slices.Delete(*o, len(*o)-1, len(*o))
	return nil
}
