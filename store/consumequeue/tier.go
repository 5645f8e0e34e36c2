package consumequeue

import (
	"context"
	"errors"

	"peregrine/internal/account"
	"peregrine/internal/message"
)

// Tier is an Archive that ends at Min and is too slow to wait for: if a method needs data that is
// not in memory, it starts to fetch it and returns a *PendingError. It comes after the Archive of
// SetArchive, if the queue has both. ReadRecord also accepts offsets at or past Min, whose log file
// has just been deleted. StoreTimeAt may return the time of an earlier message.
type Tier interface {
	Archive
	// OffsetAtTime returns the offset of the first message stored at or after t. It returns the end
	// or more if there is none.
	OffsetAtTime(t message.Millis) (message.QueueOffset, error)
}

// PendingError means that a read should be repeated once Done is closed. A Tier takes at most a few
// seconds for that.
type PendingError struct {
	Done <-chan struct{}
	// Owner, if set, takes the account that the fetch counts for; see store.ChargeFetch.
	Owner chan<- account.ID
	// DiskRead is set if a Consumer waits for the local disk and not for a Tier. It ends with Done,
	// which takes as long as the disk does.
	DiskRead context.Context
}

func (e *PendingError) Error() string {
	if e.DiskRead != nil {
		return "the messages are being read from the disk; try again"
	}
	return "the messages are being fetched from the tier; try again"
}

// Pending returns the channel of the *PendingError in err, or nil.
func Pending(err error) <-chan struct{} {
	if pending, ok := errors.AsType[*PendingError](err); ok {
		return pending.Done
	}
	return nil
}

// SetTier gives the queue a tier for the rest of its life.
func (q *Queue) SetTier(t Tier) { q.tier.Store(&t) }

// Tier returns the value of SetTier, or nil.
//
// hot: 0 allocs, no locks
func (q *Queue) Tier() Tier {
	if t := q.tier.Load(); t != nil {
		return *t
	}
	return nil
}

// FindTime is OffsetAtTime for a queue that may have a Tier, whose errors it returns.
func (q *Queue) FindTime(t message.Millis, upper bool) (message.QueueOffset, error) {
	tier := q.Tier()
	if tier == nil || (q.HasArchive() && q.archiveOf(q.First()) != Archive(tier) && q.archiveAfter(t)) {
		return q.OffsetAtTime(t, upper), nil
	}
	for {
		begin := q.table.log.MinPhy()
		offset, err := q.findInTier(tier, t, upper)
		if err == nil && q.Moved().End > 0 {
			offset = q.correctForMoved(offset, tier, t, upper)
		}
		if err != nil || q.table.log.MinPhy() == begin {
			return offset, err
		}
	}
}

// correctForMoved takes the result of findInTier, which knows nothing of moved records. They can
// lie before, after or in a gap of those that the tier has. OffsetAtTime sees them, but passes over
// the parts of the tier that have not been fetched.
func (q *Queue) correctForMoved(found message.QueueOffset, tier Tier, t message.Millis, upper bool) message.QueueOffset {
	withMoved := q.OffsetAtTime(t, upper)
	first, end := tier.Bounds()
	if isInTier := first <= found && found < end; isInTier && (!upper || withMoved < q.Moved().End) {
		return min(found, withMoved)
	}
	if withMoved < q.Moved().End {
		return withMoved
	}
	return max(found, min(withMoved, q.Moved().End))
}

// findInTier is FindTime, provided that no log file is deleted meanwhile.
func (q *Queue) findInTier(tier Tier, t message.Millis, upper bool) (message.QueueOffset, error) {
	first := q.First()
	// Find the first offset whose record can really be read from the log. Min can be lower, because
	// it follows the deletion of log files with a delay.
	stored, local := q.logStoreTimeAt(0)
	local = q.BatchStart(local)
	isPastTier := stored < t || (upper && stored == t)
	if first >= local || (stored >= 0 && isPastTier) {
		return q.offsetAtTime(max(first, local), t, upper), nil
	}
	if !upper {
		at, err := tier.OffsetAtTime(t)
		return max(first, min(at, local)), err
	}
	at, err := tier.OffsetAtTime(min(t, 1<<62) + 1)
	return max(first, min(at, local)-1), err
}

// archiveAfter reports whether the last message of the Archive was stored after t.
func (q *Queue) archiveAfter(t message.Millis) bool {
	a := *q.archive.Load()
	_, end := a.Bounds()
	stored, _, err := a.StoreTimeAt(end - 1)
	return err == nil && stored >= t
}
