package pop

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync/atomic"

	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// ErrWouldBlock is returned in store.NonBlocking mode, without any effect, by a request that needs
// the disk, a lock that a worker holds, or much work. Repeat it as store.Blocking on a
// goroutine that may block. Compare with ==.
var ErrWouldBlock = wire.NewError(wire.ResponseSystemError, "the POP request may have to wait, so a network thread cannot serve it")

// Poll is one pop or notification, from its arrival to its response. It needs no goroutine. Its
// owner sets Request and Waker, and then makes these calls, one at a time and from any goroutine:
//
//	Search → Park → (Waker.Wake) → Unpark → Search → ... → End
//
// After End and Result.Release it may be used for another request.
type Poll struct {
	Request
	Result Result
	// Waker is told once per Park that the search should be repeated, unless Unpark prevents it.
	Waker Waker

	search search
	// arrival is taken at the first Search of a pop with an AttemptID. It tells which of two pops
	// with the same attempt id came later.
	arrival Mark
	waiter  waiter
	// sideWait is set while the pop is parked outside the waitList, because it waits for the disk
	// or the tier.
	sideWait  *sideWait
	held      bool // it counts against the limits of held pops
	cancelled atomic.Bool
}

// Waker wakes the owner of a parked Poll. Any goroutine may call it, with a lock held, so it must
// not block or call the Service.
type Waker interface{ Wake() }

// Cancel keeps searches that have yet to begin from taking messages. It may be called at any time.
func (p *Poll) Cancel() { p.cancelled.Store(true) }

// Cancelled reports whether Cancel has been called.
func (p *Poll) Cancelled() bool { return p.cancelled.Load() }

// DeadLettered returns what the last Search has moved to the dead letter queue instead of
// delivering it; see Request.AttemptsMax.
func (p *Poll) DeadLettered() (messages, bytes int) { return p.search.dead, p.search.deadBytes }

// AwaitsDisk reports whether the last Search has left messages that are being read from the disk.
// An empty response would then tell the client, wrongly, that there are none.
func (p *Poll) AwaitsDisk() bool { return p.search.unread.onDisk() }

// NeedsRoom returns the size of the message that the last Search has left because it exceeds
// Request.RoomBytes, if the Search has found nothing else. Otherwise it returns 0.
func (p *Poll) NeedsRoom() int {
	if p.Result.Found {
		return 0
	}
	return p.search.needsRoom
}

// Search looks for messages once, and fills p.Result. If it finds none, wait reports whether p may
// be parked: it has a Wait or AwaitsDisk, is not cancelled, and the broker is not stopping.
//
// A pop creates the group if that is allowed, but a notification does not. Errors have Apache's
// codes: TOPIC_NOT_EXIST, SUBSCRIPTION_GROUP_NOT_EXIST, NO_PERMISSION, POLLING_FULL and others; or
// see ErrWouldBlock. All messages of a result have the same PopTime.
//
// In NonBlocking mode it does not wake the dispatcher for its log record; the caller must.
//
// hot: in NonBlocking mode, one alloc per message, for its delivery.
func (s *Service) Search(p *Poll, mode store.ReadMode) (wait bool, err *wire.Error) {
	p.Result.Release()
	if p.AttemptID != "" && p.arrival == 0 {
		p.arrival = NewMark()
	}
	if p.Filter != nil && p.Filter.IsSQL() {
		// The expression comes from a client, and parsing it may take too long for an event loop.
		if mode == store.NonBlocking && !p.Filter.Parsed() {
			return false, ErrWouldBlock
		}
		if err := p.Filter.Parse(); err != nil {
			return false, err
		}
	}
	if err := p.validate(); err != nil {
		return false, err
	}
	p.search = search{r: &p.Request, res: &p.Result, mode: mode, arrival: p.arrival, waits: p.search.waits}
	if p.IsLite() {
		err = s.searchLite(p)
	} else {
		err = s.attempt(p)
	}
	if err == nil && mode == store.Blocking {
		err = s.loadBodies(p)
	}
	foundNothing := err == nil && !p.Result.Found
	mayWait := p.Wait > 0 || p.AwaitsDisk()
	return foundNothing && mayWait && !s.ended(p), err
}

// validate checks the fields of r that are not names. For a notification (Probe), it first
// overrides the fields that do not apply.
func (r *Request) validate() *wire.Error {
	if r.Probe {
		r.Count = 1
		r.Invisible = 0
		r.FromMin = true
		r.AttemptsMax = 0
		r.Client = cmp.Or(r.Client, r.Owner)
		r.Owner = 0
	}
	switch {
	case r.Count < 1 || r.Count > CountMax:
		return invalid(fmt.Sprintf("maxMsgNums must be between 1 and %d", CountMax))
	case r.Invisible < 0 || r.Invisible > InvisibleMax:
		return errInvisible
	case len(r.AttemptID) > attemptIDBytesMax:
		return invalid(fmt.Sprintf("attemptId is longer than %d bytes", attemptIDBytesMax))
	}
	return nil
}

// attempt checks the group and the topic of a pop, finds or creates their subscription, and
// searches its queues once.
func (s *Service) attempt(p *Poll) *wire.Error {
	key := subKey{p.Group, p.Topic}
	mode := p.search.mode
	for {
		// This is repeated after each wait, since the topic or the group may have changed
		// meanwhile, and so may the broker's role.
		if !s.isMaster() {
			return errNotMaster
		}
		// A notification can outlast the consumer for which another broker has sent it, so it must
		// not bring back a group that has been deleted since.
		group, topic, err := s.check(p.Account, key.group, key.topic, p.QueueID, true, !p.Probe)
		if err != nil {
			return err
		}

		sub, err := s.lockFor(key, mode)
		if err != nil {
			return err
		}
		if sub == nil {
			if mode == store.NonBlocking {
				return ErrWouldBlock
			}
			// Clients choose the names, so a new subscription must fit the memory share before it
			// exists.
			size := subscriptionBytes + queueBytes*int64(topic.Config().ReadQueueNums)
			if !s.state.allows(holder{account: p.Account, group: key.group}, size) {
				return fullFor(p.Account, errStateFull)
			}
			// The group may have been deleted a moment ago. If the subscription began at the old
			// group's offsets, it would skip the messages that were awaiting their retry.
			s.o.Groups.AwaitDelete()
			sub = s.lock(key, true)
		}

		if done, err := s.searchLocked(p, sub, group, topic); done {
			return err
		}
	}
}

// HasMessage serves a notification, r with Probe set, on the calling goroutine. If there is no
// message and r.Wait is not 0, it waits until ctx ends. Errors are as for Search.
func (s *Service) HasMessage(ctx context.Context, r Request) (bool, *wire.Error) {
	woken := signalWaker{loop.NewSignal()}
	p := &Poll{Request: r, Waker: woken}
	defer s.End(p)
	for ctx.Err() == nil {
		if wait, err := s.Search(p, store.Blocking); !wait {
			return p.Result.Found, err
		}
		if err := s.Park(p); err != nil {
			return false, err
		}
		loop.Wait(ctx, woken.Signal)
		s.Unpark(p)
	}
	return false, nil
}

type signalWaker struct{ loop.Signal }

func (w signalWaker) Wake() { w.Notify() }

// searchLocked searches the queues of sub once. The caller has locked sub, and searchLocked unlocks
// it. It returns false if the group or the topic has been deleted since the request or the
// subscription looked it up, and the caller must then start over.
func (s *Service) searchLocked(p *Poll, sub *subscription, g *groups.Group, t *topics.Topic) (bool, *wire.Error) {
	defer sub.unlock()

	// The subscription is new. It remembers which group and topic it is for, and settle charges its
	// memory.
	if sub.topicRef == nil {
		sub.groupRef = g
		sub.topicRef = t
		sub.lacksGroup = p.Probe && s.o.Groups.Find(sub.group) == nil
		sub.provisional = true
		sub.settle()
	}

	// Positions in a deleted topic mean nothing in a new one of the same name.
	if sub.orphaned() || (sub.lacksGroup && !p.Probe) {
		sub.drop()
		return false, nil
	}

	if err := sub.claim(p.Account); err != nil {
		if sub.provisional {
			// No pop has succeeded on this new subscription, and no tenant owns it. If it stayed,
			// its memory would not count toward the share of the tenant that created it.
			sub.drop()
		}
		return true, err
	}

	// Check for a cancellation or a shutdown only now, under the subscription's lock, since the pop
	// may have waited long for that lock. Messages taken for a client that has gone would stay
	// invisible. If they are renewed, the Release that gives back the client's messages may already
	// have run.
	p.search.sub = sub
	p.search.waits = &sub.waits
	if s.ended(p) {
		return true, nil
	}

	// The first real pop decides where the group starts.
	if sub.provisional && !p.Probe {
		sub.confirm()
	}
	return true, p.search.run()
}

// ended reports whether a pop must take no more messages.
func (s *Service) ended(p *Poll) bool { return s.stopping.Load() || p.Cancelled() }

func (s *Service) isMaster() bool { return s.o.IsMaster == nil || s.o.IsMaster() }

// Hold counts p against the limits on held pops, before it waits for a message or for its client to
// read. The limits apply only to the first call, so that a pop which is woken in vain is not
// rejected.
func (s *Service) Hold(p *Poll) *wire.Error {
	if p.held {
		return nil
	}
	c := s.config.Load()
	if s.counters.held.Load() >= c.MaxPopPollingSize || s.Held(p.Group, p.Topic, p.QueueID) >= c.PopPollingSize {
		return errHeldFull
	}

	if ok := s.heldCounts.take(p.Account, 1, c.MaxPopPollingSize); !ok {
		return fullFor(p.Account, errHeldFull)
	}

	// Apache RocketMQ's limits count pops. This one counts memory, and keeps one group or client
	// from taking all of it.
	if ok := s.holds.take(p.holder(), p.Bytes()); !ok {
		s.heldCounts.add(p.Account, -1)
		return fullFor(p.Account, errHeldFull)
	}
	p.held = true
	s.counters.held.Add(1)
	return nil
}

// Bytes estimates the memory of a pop that waits, for a message or for a worker.
func (r *Request) Bytes() int64 {
	cost := heldBytes + int64(len(r.Group)+len(r.Topic)+len(r.AttemptID)+len(r.Lite.ID))
	if r.Filter != nil {
		cost += int64(r.Filter.Bytes())
	}
	return cost
}

// Park makes p, for which Search has reported wait, wait until another search may find something.
// Park sets no timeout, so the caller must end the wait in time; see WaitMax. After an error, p is
// not parked.
//
// hot: 0 allocs, unless p waits for the disk or the tier.
func (s *Service) Park(p *Poll) *wire.Error {
	if err := s.Hold(p); err != nil {
		return err
	}

	// If the pop waits for a read from the disk or the tier, a new message would not help. In the
	// waitList the pop would be woken at once, because its queue is still marked as ready. So the
	// pop waits for that read, and passes any wake-up on to a pop that can use it.
	last := &p.search
	if last.unread.fetched != nil {
		p.sideWait = startSideWait(p.Waker, last.unread.fetched)
		s.PassOn(p)
		return nil
	}
	p.waiter = waiter{id: p.QueueID, waker: p.Waker, isProbe: p.Probe}
	last.waits.park(&p.waiter)
	// The broker may have lost its role or begun to stop since the search. WakeAll may then have
	// run before this pop was in the list, so wake the list again.
	if !s.isMaster() || s.stopping.Load() {
		last.waits.wakeAll()
	}
	return nil
}

// Unpark ends the wait of p, whether or not it has been woken. If it returns false, Wake has been
// or will be called. It may be called again.
func (s *Service) Unpark(p *Poll) (prevented bool) {
	if w := p.sideWait; w != nil {
		p.sideWait = nil
		return w.stop()
	}
	return p.search.waits.unpark(&p.waiter)
}

// PassOn wakes another held pop of the same subscription if a queue still has messages. An arrival
// wakes only one pop. If that was p, and p leaves the messages in the queue, the other pops would
// otherwise keep sleeping.
func (s *Service) PassOn(p *Poll) {
	if waits := p.search.waits; waits != nil {
		waits.passOn()
	}
}

// End releases what p holds, except for its Result. p must not be parked.
func (s *Service) End(p *Poll) {
	if p.held {
		p.held = false
		s.counters.held.Add(-1)
		s.heldCounts.add(p.Account, -1)
		s.holds.add(p.holder(), -p.Bytes())
	}
	s.PassOn(p)
	p.search = search{}
	p.arrival = 0
	p.cancelled.Store(false)
}

// WakeAll makes the held pops search again. Call it when Options.IsMaster has become false, so that
// they fail and their clients look for the successor. It does not wait for the disk.
func (s *Service) WakeAll() {
	for _, sub := range s.registry.all() {
		sub.waits.wakeAll()
	}
	if s.lite != nil {
		s.lite.WakeAll()
	}
}

// Held returns the number of pops that wait with this queue id, which may be AnyQueue.
func (s *Service) Held(group, topic string, id message.QueueID) int {
	sub := s.registry.find(subKey{group, topic})
	if sub == nil {
		return 0
	}
	return sub.waits.count(id, false)
}

// Names returns strings that equal group and topic and do not alias them, so that a front end can
// decode them in place.
//
// hot: 0 allocs once the group has popped the topic.
func (s *Service) Names(group, topic string) (ownGroup, ownTopic string) {
	if sub := s.registry.find(subKey{group, topic}); sub != nil {
		return sub.group, sub.topic
	}
	return strings.Clone(group), strings.Clone(topic)
}
