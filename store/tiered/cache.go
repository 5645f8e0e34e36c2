package tiered

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"peregrine/internal/account"
	"peregrine/store"
)

// cache runs the reads from the object store for clients, on goroutines of its own, and keeps their
// results in memory.
type cache struct {
	s        *Service
	bytesMax int64
	// admission limits the fetches that run at once. Their memory is not counted in bytes until
	// they have finished.
	admission *account.Semaphore
	// shares divides the waitingMax unfinished fetches among accounts. It is nil without tenants.
	shares *account.Slots

	mu      sync.Mutex // leaf; guards the rest
	items   map[any]*item
	recent  list.List // of the finished items; the front is evicted last
	bytes   int64
	waiting int // unfinished items
	closed  bool
	warned  time.Time
}

type item struct {
	key     any
	pending *store.PendingError
	// Set when it is finished.
	element *list.Element
	value   any
	size    int64
	err     error
	expires time.Time // zero if never
}

// fetch returns a value and its size in bytes.
type fetch func(context.Context) (value any, size int, err error)

// itemBytes is the memory of an item without its value.
const itemBytes = 512

var errBusy = errors.New("too many reads are waiting for tiered storage")

func newCache(s *Service, bytesMax int64) *cache {
	admission := account.NewSemaphore(int(min(fetchesMax, bytesMax/blockBytes/2)))
	c := &cache{s: s, bytesMax: bytesMax, admission: admission, items: map[any]*item{}}
	if s.Config.IsolatesTenants() {
		c.shares = account.NewSlots(account.Shares{Limit: waitingMax})
	}
	return c
}

// lookup returns the result for a key. found is false if it has not been asked for.
func (c *cache) lookup(key any) (value any, found bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.lookupLocked(key)
}

func (c *cache) lookupLocked(key any) (value any, found bool, err error) {
	switch it := c.items[key]; {
	case it == nil:
		return nil, false, nil
	case it.element == nil:
		// All requests for a key share one fetch.
		return nil, true, it.pending
	case !it.expires.IsZero() && time.Now().After(it.expires):
		c.evict(it)
		return nil, false, nil
	default:
		c.recent.MoveToFront(it.element)
		return it.value, true, it.err
	}
}

// get returns the result for a key, or starts to fetch it and returns a *store.PendingError. A
// value is kept for at most keep, unless that is 0.
func (c *cache) get(key any, keep time.Duration, do fetch) (any, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch value, found, err := c.lookupLocked(key); {
	case found:
		return value, err
	case c.closed:
		return nil, store.ErrShutdown
	case c.waiting >= waitingMax:
		// Refuse the read. Each fetch has a goroutine, and those would pile up without limit if the
		// tier hangs.
		return nil, errBusy
	}

	// The goroutine starts under mu, so that none starts after close has returned.
	done := make(chan struct{})
	owner := make(chan account.ID, 1)
	it := &item{key: key, pending: &store.PendingError{Done: done, Owner: owner}}
	c.items[key] = it
	c.waiting++
	c.s.loops.Go(func(ctx context.Context) {
		// Closing done wakes the waiting requests. That happens after finish, so that they find the
		// result in the cache.
		defer close(done)
		value, size, err := c.run(ctx, owner, do)
		c.finish(it, value, size, keep, err)
	})
	return nil, it.pending
}

func (c *cache) run(ctx context.Context, owner <-chan account.ID, do fetch) (any, int, error) {
	// The timeout includes the wait for admission, because that is how long a client's request is
	// parked.
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	by := account.None
	if c.shares != nil {
		by = awaitOwner(owner)
		if !c.shares.Take(by, 1) {
			return nil, 0, fmt.Errorf("%w; %v has used its share of those reads", errBusy, by)
		}
		defer c.shares.Add(by, -1)
	}
	release := c.admission.Acquire(by, ctx.Done())
	if release == nil {
		return nil, 0, errBusy
	}
	defer release()
	return do(ctx)
}

// awaitOwner waits for store.ChargeFetch to name the account that a fetch counts for. A read
// reaches the cache through cursors and queues, which know nothing of accounts. So the request can
// name its account only afterwards, through the PendingError that it gets.
func awaitOwner(owner <-chan account.ID) account.ID {
	select {
	case id := <-owner:
		return id
	case <-time.After(ownerWait):
		return account.Strangers
	}
}

func (c *cache) finish(it *item, value any, size int, keep time.Duration, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil {
		// The cause is formatted with %v and not wrapped. A reader that could match it might take a
		// failed fetch for an expired or corrupt message, and skip the message.
		value = nil
		size = 0
		keep = failureKept
		it.err = fmt.Errorf("reading from tiered storage failed: %v", c.s.noteDamage(err))

		c.s.readErrors.Add(1)
		if time.Since(c.warned) > pauseMax && !c.closed {
			c.warned = time.Now()
			c.s.Logger.Warn("reading the tier failed", "err", c.s.describe(err))
		}
	}

	// A failure is cached too, for a short time. The woken requests must find it, or each of them
	// would start another fetch.
	if keep > 0 {
		it.expires = time.Now().Add(keep)
	}
	it.value = value
	it.size = int64(size) + itemBytes
	it.element = c.recent.PushFront(it)
	c.waiting--
	c.bytes += it.size

	// The new item stays even if it exceeds the cache, because its requests have yet to read it.
	for c.bytes > c.bytesMax && c.recent.Len() > 1 {
		c.evict(c.recent.Back().Value.(*item))
	}
}

func (c *cache) evict(it *item) {
	c.recent.Remove(it.element)
	delete(c.items, it.key)
	c.bytes -= it.size
}

// demote makes a result the next to be evicted.
func (c *cache) demote(key any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if it := c.items[key]; it != nil && it.element != nil {
		c.recent.MoveToBack(it.element)
	}
}

// hasRoom reports whether reading ahead would delay no client.
func (c *cache) hasRoom() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.waiting < fetchesMax/2 && int64(c.waiting+1)*blockBytes < c.bytesMax/4
}

// close refuses further fetches.
func (c *cache) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
}

// noteDamage has the manifest, the local list of the tier's blocks, rebuilt if err says that it is
// corrupt. It returns err.
func (s *Service) noteDamage(err error) error {
	if errors.Is(err, errManifest) {
		s.damaged.Store(true)
	}
	return err
}
