package pop

import (
	"strings"
	"sync"
	"sync/atomic"

	"peregrine/broker/filter"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// subscription is the state of one group for one topic.
type subscription struct {
	s *Service
	subKey
	groupName []byte
	names     [3][]byte // of the topics, by Handle.Retry
	statsKeys [3][]byte
	waits     waitList
	chargedTo atomic.Value // see account; written under mu

	// loopMu is held, before mu, by the event loop that has or tries to get mu; see lockFor.
	loopMu sync.Mutex

	// mu guards the fields below, and the queues and deliveries. It is held from choosing a message
	// until its delivery is logged and applied. So no two pops take the same message, and the log
	// has the entries in the order in which they took effect.
	mu sync.Mutex

	registry *registry // that of the Service, or of its replay
	onLoop   bool      // an event loop holds mu; see lockFor
	dropped  bool      // it has left the registry; a request that still has the pointer looks it up again
	// provisional is set until the group's first real pop, while it has sent only notifications,
	// which ask whether there is a message. A notification does not say where a new group starts,
	// so its positions are neither logged nor committed.
	provisional bool
	// replayedFrom is the CommitLog offset of the record or snapshot from which a replay has
	// created the subscription.
	replayedFrom message.PhyOffset
	// lacksGroup means that a notification has created the subscription for a group that does not
	// exist. groupRef is then a result of Table.Peek, and the first pop replaces the subscription.
	lacksGroup bool
	warned     bool // see warnIfUnordered
	unlogged   bool // the log lacks changes that were made by Recover or on a full disk
	// wasMovedBack means that Recover has lowered the position in a queue; see subscription.start.
	wasMovedBack bool
	// hasConfirmed is set once a client has been confirmed to have some delivery; see
	// Service.Confirm.
	hasConfirmed bool
	// missesAcks is set if the log may lack acks, as after a full disk, so that a restart must not
	// resume auto-renew; see noteUnlogged.
	missesAcks bool
	groupRef   *groups.Group // with topicRef, detects deletion and re-creation
	topicRef   *topics.Topic
	queues     [3][]*queue                        // by Handle.Retry and id; an element may be nil
	readable   [3]int32                           // how many of them are open for pops
	timeouts   timeouts                           // the deliveries that can still expire
	alarm      alarm                              // for the first of the timeouts
	owned      map[clients.ConnID]int64           // number of renewed deliveries by owner
	attempts   map[string]int64                   // number of queues by attempt id
	filters    map[clients.ConnID]*filter.Matcher // of each member's latest pop
	expected   expected
	taken      chan struct{} // if set, the next pop that takes a message closes it; see passOver
	lastPop    message.Millis
	// Until catchesUpUntil, a search begins at the queue catchesUpAt; see search.noteProgress.
	catchesUpUntil message.Millis
	catchesUpAt    message.QueueID
	// stampMin is the earliest pop time for a new delivery. With an earlier time, an old handle of
	// the same message could become valid again.
	stampMin message.Millis

	// These are noted by apply, and handled by the next settle: the queues that have changed, and
	// the growth of the memory.
	touched []*queue
	grown   int64 // bytes beyond the charge; negative if a part of the charge is unused
	bytes   int64 // charged to Service.state
}

// lock returns a subscription with its mu held. It is nil if it does not exist and create is false.
func (s *Service) lock(key subKey, create bool) *subscription {
	for {
		sub := s.registry.find(key)
		if sub == nil && !create {
			return nil
		}
		if sub == nil {
			sub = s.registry.add(s.newSubscription(key))
		}

		sub.mu.Lock()
		if !sub.dropped {
			return sub
		}
		sub.mu.Unlock() // it was dropped while we waited, and may have a successor by now
	}
}

// lockFor is lock, without creating, for a request that may be on an event loop. Release the result
// with unlock. The only error is ErrWouldBlock.
//
// hot: 0 allocs.
func (s *Service) lockFor(key subKey, mode store.ReadMode) (*subscription, *wire.Error) {
	if mode == store.Blocking {
		return s.lock(key, false), nil
	}
	sub := s.registry.find(key)
	if sub == nil {
		return nil, nil
	}
	// An event loop must not wait for mu, whose holder may be a worker that waits for the disk. It
	// does wait for another loop, which is done within microseconds. Passing the request to a
	// worker would take longer, and that worker would then keep further loops from getting mu.
	sub.loopMu.Lock()
	if !sub.mu.TryLock() {
		sub.loopMu.Unlock()
		return nil, ErrWouldBlock
	}
	sub.onLoop = true

	// Leave the rare and slow cases to a worker. For example, the next commit of an unlogged
	// subscription logs its whole state, which can be large. And the first pop of a provisional
	// subscription must decide where the group starts without releasing the lock, so it must not
	// give up halfway with ErrWouldBlock.
	if sub.dropped || sub.unlogged || sub.provisional || sub.topicRef == nil || !isPlain(sub.topicRef) {
		sub.unlock()
		return nil, ErrWouldBlock
	}
	return sub, nil
}

func (sub *subscription) unlock() {
	wasOnLoop := sub.onLoop
	sub.onLoop = false
	sub.mu.Unlock()
	if wasOnLoop {
		sub.loopMu.Unlock()
	}
}

func (s *Service) newSubscription(key subKey) *subscription {
	// The names may be parts of a larger request, which the subscription must not keep alive.
	key = subKey{strings.Clone(key.group), strings.Clone(key.topic)}
	sub := &subscription{s: s, subKey: key, groupName: []byte(key.group), grown: subscriptionBytes, owned: map[clients.ConnID]int64{}}
	sub.filters = map[clients.ConnID]*filter.Matcher{}
	for retry := range uint8(len(sub.names)) {
		name := wire.PopRetryTopic(key.group, key.topic, retry)
		sub.names[retry] = []byte(name)
		sub.statsKeys[retry] = []byte(name + "@" + key.group)
		sub.grown += 4 * int64(len(name))
	}
	return sub
}

// each calls visit for every subscription, with its mu held.
func (s *Service) each(visit func(*subscription)) { s.registry.each(visit) }

// visit calls f with mu held, unless the subscription has been dropped.
func (sub *subscription) visit(f func(*subscription)) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	if !sub.dropped {
		f(sub)
	}
}

// queue returns a queue, or nil. The arguments may be anything.
func (sub *subscription) queue(retry uint8, id message.QueueID) *queue {
	if int(retry) < len(sub.queues) && id >= 0 && int(id) < len(sub.queues[retry]) {
		return sub.queues[retry][id]
	}
	return nil
}

func (sub *subscription) eachQueue(yield func(*queue) bool) {
	for _, list := range sub.queues {
		for _, q := range list {
			if q != nil && !yield(q) {
				return
			}
		}
	}
}

// confirm is called at the first real pop of a group that has sent only notifications. It forgets
// the positions that those have chosen.
func (sub *subscription) confirm() {
	// The pop chooses the positions again, by its own initMode, and logs them.
	for range sub.eachQueue {
		sub.grown -= queueBytes
	}
	sub.provisional = false
	sub.queues = [3][]*queue{}
	sub.readable = [3]int32{}
	sub.lastPop = 0
}

// hasWork reports whether a pop may find something in q.
func (sub *subscription) hasWork(q *queue, now message.Millis) bool {
	// An ordered batch comes before all later messages, so it alone decides.
	if len(q.batch()) > 0 {
		return !q.blocked(now)
	}

	// Flow control: the queue becomes ready again when an ack or a retry touches it.
	if c := sub.s.config.Load(); c.EnablePopMessageThreshold && int64(q.live) > c.PopInflightMessageThreshold {
		return false
	}

	// A deleted queue counts as work, so that a pop calls follow and finds its successor.
	source := sub.source(q)
	return source != nil && (source.Max() > q.next || source.Gone())
}

// source returns the store's queue, or nil if there is none yet.
func (sub *subscription) source(q *queue) *store.Queue {
	if q.source != nil {
		return q.source
	}

	// A deleted queue stays in the store for as long as its files cannot be removed. Once follow
	// has handled the deletion and moved q back to offset 0, ignore that queue. Otherwise it would
	// count as work again, and each search would wake the next without end.
	source := sub.s.o.Store.LookupQueue(sub.names[q.retry], q.id)
	if source != nil && source.Gone() && q.next == 0 {
		return nil
	}
	q.source = source
	return source
}

// stamp returns the pop time for a new handle: now, or lowest if that is later, so that the handle
// differs from earlier handles. It ignores a lowest that is more than stampLeadMax ahead, which
// means that the clock was set back.
func stamp(now, lowest message.Millis) message.Millis {
	if lowest > now && lowest-now <= stampLeadMax {
		return lowest
	}
	return now
}
