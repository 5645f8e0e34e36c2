package store

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store/consumequeue"
)

// Tier holds the records that have left the log. Its reads may return a *PendingError.
type Tier interface {
	// Uploaded returns the end of the uploaded log. Retention keeps the files that reach it, unless
	// the disk limit may delete them and UploadNow returns false.
	Uploaded() message.PhyOffset
	// GaplessFrom returns the offset from which the uploaded log has no gap.
	GaplessFrom() message.PhyOffset
	// UploadNow asks for an upload ahead of the interval, and reports whether one can be expected.
	UploadNow() bool
	// Holds reports whether the tier serves the uploaded messages of q from an offset on.
	Holds(q *Queue, from message.QueueOffset) bool
	// TombstonesKnown returns the offset up to which the tier has recorded every topic deletion.
	TombstonesKnown() message.PhyOffset
	// Message returns a copy of the message at a log offset, or ErrOutOfRange.
	Message(phy message.PhyOffset) ([]byte, error)
	// Query is Index.Query for the records before a log offset. The result is read-only.
	Query(q IndexQuery, before message.PhyOffset) (*IndexResult, error)
}

// PendingError is returned by a read that has to wait for a Tier, or that of a Consumer for the
// disk.
type PendingError = consumequeue.PendingError

// PendingWaitsMax is how often one request may wait for a Tier.
const PendingWaitsMax = 8

// Pending returns a channel that is closed when the read that returned err should be repeated, or
// nil if err is no *PendingError.
func Pending(err error) <-chan struct{} { return consumequeue.Pending(err) }

// DiskRead returns the PendingError.DiskRead of err, or nil.
func DiskRead(err error) context.Context {
	if pending, ok := errors.AsType[*PendingError](err); ok {
		return pending.DiskRead
	}
	return nil
}

// ChargeFetch makes the fetch that err waits for count for an account, unless it has one already.
// The broker's own services pass account.None. It does nothing if err is no *PendingError.
//
// With access control, a fetch without an account starts late, and shares the turns of
// account.Strangers.
func ChargeFetch(err error, by account.ID) {
	if pending, ok := errors.AsType[*PendingError](err); ok {
		select {
		case pending.Owner <- by:
		default:
		}
	}
}

// Await calls read until it is no longer pending or ctx has ended, and returns its last error. It
// is how a background service waits for the tier. read should hold no lock when it returns.
func Await(ctx context.Context, read func() error) error {
	return await(ctx, account.None, math.MaxInt, read)
}

// AwaitFor is Await for a caller that cannot be cancelled, and so gives up after PendingWaitsMax
// waits. The fetches count for an account. It must not run on a worker that others need.
func AwaitFor(by account.ID, read func() error) error {
	return await(context.Background(), by, PendingWaitsMax, read)
}

func await(ctx context.Context, by account.ID, waitsMax int, read func() error) error {
	for waits := 0; ; waits++ {
		err := read()
		ChargeFetch(err, by)
		fetched := Pending(err)
		if fetched == nil || waits == waitsMax {
			return err
		}
		if !loop.Wait(ctx, fetched) {
			return err
		}
	}
}

// SetTier connects a tier for the rest of the store's life.
func (s *Store) SetTier(t Tier) { s.tier.Store(&t) }

// HasTier reports whether the store has a tier, even one that is switched off.
func (s *Store) HasTier() bool { return s.set.Tiered || s.tierOff.Load() }

// uploaded returns the offset from which the log is not in the tier. A tier that is configured has
// nothing until it is connected.
func (s *Store) uploaded() message.PhyOffset {
	if t := s.tier.Load(); t != nil {
		return (*t).Uploaded()
	} else if s.set.Tiered {
		return 0
	}
	return Unlimited
}

// tierWith returns the tier if it has got the whole log from start to end, and otherwise nil.
// Another replica may have left a gap in the tier where this broker still has its log.
func (s *Store) tierWith(start, end message.PhyOffset) Tier {
	if tier := s.tier.Load(); tier != nil && end <= s.uploaded() && start >= (*tier).GaplessFrom() {
		return *tier
	}
	return nil
}

// SetTierOff notes that the store has had a tier which is not configured now, and may get it back.
func (s *Store) SetTierOff() { s.tierOff.Store(true) }

// tombstonesKnown returns the offset up to which no tier needs the tombstones.
func (s *Store) tombstonesKnown() message.PhyOffset {
	if t := s.tier.Load(); t != nil {
		return (*t).TombstonesKnown()
	} else if s.HasTier() {
		return 0
	}
	return Unlimited
}

// reserveTimes are the values of the topic attribute reserve.time.
type reserveTimes struct {
	mu      sync.Mutex // leaf
	byTopic map[string]time.Duration
	changed []string // topics whose queues may hide messages by a former value
}

// SetReserveTime sets for how long the messages of a topic can be read; 0 removes the limit. Older
// ones are hidden within cleanResourceInterval. It does not keep the log any longer.
func (s *Store) SetReserveTime(topic string, keep time.Duration) {
	r := &s.reserves
	r.mu.Lock()
	defer r.mu.Unlock()
	if old := r.byTopic[topic]; old > 0 && old != keep {
		delete(r.byTopic, topic)
		r.changed = append(r.changed, topic)
	}
	if keep > 0 {
		if r.byTopic == nil {
			r.byTopic = map[string]time.Duration{}
		}
		r.byTopic[topic] = keep
	}
}

// ReserveTime returns the value of SetReserveTime, or else fallback.
func (s *Store) ReserveTime(topic string, fallback time.Duration) time.Duration {
	s.reserves.mu.Lock()
	defer s.reserves.mu.Unlock()
	return cmp.Or(s.reserves.byTopic[topic], fallback)
}

// UnkeptReserveTimes returns the sorted topics whose reserve.time is longer than this store keeps
// any message.
func (s *Store) UnkeptReserveTimes() (topics []string) {
	s.reserves.mu.Lock()
	defer s.reserves.mu.Unlock()
	for topic, keep := range s.reserves.byTopic {
		if !s.set.Tiered && keep > s.cleaner.set().Keep {
			topics = append(topics, topic)
		}
	}
	slices.Sort(topics)
	return topics
}

// ExpireTopics applies the reserve times now. The cleaner calls it periodically. Its effect is not
// saved, so it must also precede the first reader after a start.
func (s *Store) ExpireTopics() {
	s.cleaner.passMu.Lock()
	defer s.cleaner.passMu.Unlock()
	r := &s.reserves
	r.mu.Lock()
	byTopic, changed := maps.Clone(r.byTopic), r.changed
	r.changed = nil
	r.mu.Unlock()
	for _, topic := range changed {
		for _, q := range s.QueuesOf(topic) {
			q.Unexpire()
		}
	}
	var trims []Trim
	for topic, keep := range byTopic {
		for _, q := range s.QueuesOf(topic) {
			if from, to := q.Expire(s.Now() - message.Millis(keep.Milliseconds())); to > from {
				trims = append(trims, Trim{q, from, to})
			}
		}
	}
	s.ReportTrims(trims)
}

// ReportTrims passes trims to the callback of OnTrim.
func (s *Store) ReportTrims(trims []Trim) {
	if callback := s.cleaner.onTrim.Load(); callback != nil && len(trims) > 0 {
		(*callback)(s.MinPhy(), trims)
	}
}
