package store

import (
	"errors"
	"iter"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/store/internal/base"
)

// Who still needs a record
//
// Every service that refers to the log declares that here, in one of three ways. "Who still needs a
// record" in docs/internals/retention.md has the rule and lists the services.
//
//   - RetainFrom is for records from which a restart would rebuild what the service has not saved.
//     That ends within seconds, so even a full disk waits for it.
//   - RetainBacklogs is for pending messages, which can wait for hours.
//   - RetainUnread is for the messages that an active consumer group has not passed, and for dead
//     letters that no operator has handled.
//
// The messages of the last two are owed. They may leave the log once the tier has them or they have
// been moved, so the service must read them through their Queue. decide says whether their file
// must stay.

// RetainFrom adds a function that returns the offset of the first dispatched record that must
// not be deleted yet, even on a full disk. It is called by one goroutine at a time, and only when
// a file is about to be deleted or a snapshot taken, so it may save or ask its service to.
func (s *Store) RetainFrom(first func() message.PhyOffset) { s.cleaner.retainFrom.add(first) }

// RetainedFrom returns the lowest result of the functions of RetainFrom, or Unlimited. The state
// files need no earlier record from now on. It may wait for the disk.
func (s *Store) RetainedFrom() message.PhyOffset { return s.cleaner.retainedFrom() }

func (c *cleaner) retainedFrom() message.PhyOffset {
	c.asking.Lock()
	defer c.asking.Unlock()
	first := Unlimited
	for _, from := range c.retainFrom.all() {
		first = min(first, from())
	}
	return first
}

// BacklogKind says what the messages of a Backlog wait for.
type BacklogKind uint8

// The kinds of owed messages. The first three are pending messages.
const (
	BacklogDelayed     BacklogKind = iota // delay levels and consumer retries
	BacklogHalf                           // open transactions
	BacklogPopped                         // popped and not acknowledged
	BacklogUnconsumed                     // not passed by an active group
	BacklogDeadLetters                    // neither redriven nor skipped
	backlogKinds
)

func (k BacklogKind) String() string {
	return [...]string{"delayed", "half", "popped", "unconsumed", "dead"}[k]
}

// Backlog is the part of a queue that a service has yet to read. Only the cleaner calls Only and
// Selects.
type Backlog struct {
	Kind  BacklogKind
	Group string // only for BacklogUnconsumed
	Queue *Queue
	From  message.QueueOffset
	// Only, if set, returns those of the offsets [from, to) that the service still needs.
	Only func(from, to message.QueueOffset) []message.QueueOffset
	// Selects, if set, reports whether the filter of the group may select a message. It may read
	// the message.
	Selects func(message.QueueOffset, Unit) bool
	// Count returns how many of the offsets [from, to) would be lost if they were deleted. If it is
	// nil, all would.
	Count func(from, to message.QueueOffset) int64
	// Origin is the queue that the messages came from, if they are copies of popped messages.
	Origin *Queue
}

func (b Backlog) count(from, to message.QueueOffset) int64 {
	if b.Count == nil {
		return int64(to - from)
	}
	return b.Count(from, to)
}

// RetainBacklogs adds the backlogs of a service. They are listed on the goroutines of the cleaner
// and of the tier, so listing them must not wait for either.
func (s *Store) RetainBacklogs(backlogs iter.Seq[Backlog]) { s.cleaner.backlogs.add(backlogs) }

// RetainUnread adds backlogs of consumer groups or of dead letters, which are listed like those of
// RetainBacklogs. With cleanFileForciblyEnable=true they are never listed.
func (s *Store) RetainUnread(backlogs iter.Seq[Backlog]) { s.cleaner.unread.add(backlogs) }

// StopDeletions returns when retention deletes no more files. Call it before the services stop,
// since they could no longer say what they need.
func (s *Store) StopDeletions() {
	s.cleaner.deleteMu.Lock()
	defer s.cleaner.deleteMu.Unlock()
	s.cleaner.isStopped = true
}

func (s *Store) listBacklogs() []Backlog { return listLive(&s.cleaner.backlogs) }

// listOwed lists the unread messages first. A message that is popped meanwhile is then in both
// lists, and in the other order it would be in neither.
func (s *Store) listOwed() (list []Backlog) {
	if s.cleaner.set().Forcing != base.ForceAlways {
		list = listLive(&s.cleaner.unread)
	}
	return append(list, s.listBacklogs()...)
}

func listLive(services *hooks[iter.Seq[Backlog]]) (list []Backlog) {
	for _, backlogs := range services.all() {
		for b := range backlogs {
			if b.Queue != nil && !b.Queue.Gone() {
				list = append(list, b)
			}
		}
	}
	return list
}

// BacklogStarts returns, for each queue with a backlog, the first offset that must not expire in
// the tier. It syncs the log.
func (s *Store) BacklogStarts() (map[*Queue]message.QueueOffset, error) {
	starts := map[*Queue]message.QueueOffset{}
	for _, b := range s.listOwed() {
		if from, ok := starts[b.Queue]; !ok || b.From < from {
			starts[b.Queue] = b.From
		}
	}
	return starts, s.syncSuccessors()
}

// syncSuccessors makes the records durable that have ended pending messages, such as the delivered
// copy of a delayed one. Neither a power cut nor a failover must take the copy after its source has
// been deleted. A slave acts only on confirmed records anyway.
func (s *Store) syncSuccessors() error {
	if len(s.cleaner.backlogs.all()) == 0 {
		return nil
	}
	end := s.Wrote()
	if _, err := s.log.Sync(end); err != nil {
		return err
	}
	for pause := time.Millisecond; s.log.ConfirmLimit() < end && !s.log.IsReplica(); pause *= 2 {
		if pause > confirmPauseMax || !s.cleaner.pause(pause) {
			return errUnconfirmed
		}
	}
	return nil
}

var errUnconfirmed = errors.New("too few replicas have the newest records of the log")

// firstOwed returns the log offset of the first message of b that the tier lacks, or Unlimited. If
// a unit cannot be read, it assumes the worst, which is the start of the log.
func (s *Store) firstOwed(b Backlog) message.PhyOffset {
	q, last := b.Queue, b.Queue.Max()
	if x := q.Moved(); b.From < min(x.End, q.Min()) {
		if next, err := s.moved.Find(q.Name(), b.From, 1); err == nil && len(next) > 0 {
			return next[0].Unit.Phy
		}
		return x.FirstPhy
	}
	from := max(b.From, q.Min())
	if from >= last {
		return Unlimited
	}
	first, err := q.LogUnitAt(from)
	if tier := s.tierWith(first.Phy, first.Phy); err == nil && tier != nil && tier.Holds(q, from) {
		from, err = q.SearchNearEnd(from, last, s.uploaded())
		if err == nil && from >= last {
			return Unlimited
		}
		if err == nil {
			first, err = q.LogUnitAt(from)
		}
	}
	if err != nil {
		return s.MinPhy()
	}
	return max(first.Phy, s.MinPhy())
}

// awaitsUpload reports whether the log before end must stay because it is not in the tier. Only a
// tier that is failing is not waited for when the disk limit forces a deletion.
func (s *Store) awaitsUpload(end message.PhyOffset, force bool) bool {
	// The comparison is strict on purpose. A round of uploads often ends exactly with its file, and
	// that file must stay until the next round. A store that has lost its manifest recognizes its
	// tier by finding the last uploaded record in its log.
	if end < s.uploaded() {
		return false
	}
	tier := s.tier.Load()
	return !force || (tier != nil && (*tier).UploadNow())
}

// lossCounts are the owed messages that retention has deleted.
type lossCounts [backlogKinds]atomic.Int64

var errServiceIsRecovering = errors.New("a service has yet to rebuild its state from the log")
