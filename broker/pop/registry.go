package pop

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"peregrine/broker/tables/clients"
	"peregrine/internal/nested"
	"peregrine/store"
)

// registry finds the subscriptions: by name for requests, by topic for arrivals, and by owner for
// closed connections. It is safe for concurrent use.
type registry struct {
	// mu guards the maps. Dispatch takes it in arrived, so it is never held during I/O or while
	// waiting for a subscription's mu.
	mu       sync.RWMutex
	subs     map[subKey]*subscription
	watchers map[string][]watcher // by the name of a topic or retry topic
	// owners has the subscriptions in which a connection has or has had renewed deliveries.
	owners map[clients.ConnID]map[*subscription]bool

	size atomic.Int64 // len(subs), so that dispatch takes no lock while POP is unused
}

type subKey struct{ group, topic string }

// watcher is a subscription that reads a topic. retry says whether that is the subscription's own
// topic (0) or one of its retry topics, as in Handle.Retry.
type watcher struct {
	sub   *subscription
	retry uint8
}

func newRegistry() *registry {
	return &registry{subs: map[subKey]*subscription{}, watchers: map[string][]watcher{},
		owners: map[clients.ConnID]map[*subscription]bool{}}
}

// find returns a subscription, or nil.
func (r *registry) find(key subKey) *subscription {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.subs[key]
}

// all returns a copy of the list, so that the caller can lock each subscription without mu.
func (r *registry) all() []*subscription {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return slices.Collect(maps.Values(r.subs))
}

// each calls visit for every subscription, with its mu held.
func (r *registry) each(visit func(*subscription)) {
	for _, sub := range r.all() {
		sub.visit(visit)
	}
}

// add registers and returns sub. If a concurrent pop was first, it returns that pop's subscription.
func (r *registry) add(sub *subscription) *subscription {
	r.mu.Lock()
	defer r.mu.Unlock()
	if first := r.subs[sub.subKey]; first != nil {
		return first
	}

	for retry, name := range sub.names {
		r.watchers[string(name)] = append(r.watchers[string(name)], watcher{sub, uint8(retry)})
	}
	sub.registry = r
	r.subs[sub.subKey] = sub
	r.size.Add(1)
	return sub
}

func (r *registry) remove(sub *subscription) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, name := range sub.names {
		rest := slices.DeleteFunc(r.watchers[string(name)], func(w watcher) bool { return w.sub == sub })
		r.watchers[string(name)] = rest
		if len(rest) == 0 {
			delete(r.watchers, string(name))
		}
	}
	delete(r.subs, sub.subKey)
	r.size.Add(-1)
}

// arrived marks q as ready in the subscriptions that read it.
func (r *registry) arrived(q *store.Queue) {
	r.mu.RLock()
	for _, w := range r.watchers[q.Topic()] {
		w.sub.waits.mark(w.retry, q.ID())
	}
	r.mu.RUnlock()
}

func (r *registry) addOwner(owner clients.ConnID, sub *subscription) {
	r.mu.Lock()
	defer r.mu.Unlock()
	nested.Set(r.owners, owner, sub, true)
}

func (r *registry) removeOwner(owner clients.ConnID, sub *subscription) {
	r.mu.Lock()
	defer r.mu.Unlock()
	nested.Delete(r.owners, owner, sub)
}

// ownedBy returns the subscriptions in which owner may have renewed deliveries.
func (r *registry) ownedBy(owner clients.ConnID) []*subscription {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return slices.Collect(maps.Keys(r.owners[owner]))
}
