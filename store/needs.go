package store

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// Who still needs a record
//
// Every service that refers to the log declares that here, in one of three ways. "Who still needs a
// record" in docs/internals/retention.md has the rule and lists the services.
//
//   - RetainFrom is for records from which a restart would rebuild what the service has not saved.
//     That ends within seconds, so even a full disk waits for it.
//   - RetainBacklogs is for pending messages, which can wait for hours. They may leave the log once
//     the tier has them, so the service must be able to read them from there.
//   - RetainUnconsumed is for the messages that an active consumer group has not passed. They too
//     may leave the log for the tier.
//
// Pending and unconsumed messages are owed. cleaner.verdictOn decides whether their file must stay.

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

// The kinds of owed messages. All but the last are pending messages.
const (
	BacklogDelayed    BacklogKind = iota // delay levels and consumer retries
	BacklogHalf                          // open transactions
	BacklogPopped                        // popped and not acknowledged
	BacklogUnconsumed                    // not passed by an active group
	backlogKinds
)

func (k BacklogKind) String() string {
	return [...]string{"delayed", "half", "popped", "unconsumed"}[k]
}

// Backlog is the part of a queue that a service has yet to read.
type Backlog struct {
	Kind  BacklogKind
	Group string // only for BacklogUnconsumed
	Queue *Queue
	From  message.QueueOffset
	// Count returns how many of the offsets [from, to) are pending messages. If it is nil, all are.
	Count func(from, to message.QueueOffset) int64
	// CopyForward, if set, copies those messages to the end of the log, so that they leave the
	// backlog. Only the cleaner calls it.
	CopyForward func(from, to message.QueueOffset) error
	// Origin is the queue that the messages came from, if they are such copies.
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

// RetainUnconsumed adds the backlogs of the active consumer groups, which are listed like those of
// RetainBacklogs. With cleanFileForciblyEnable=true they are never listed.
func (s *Store) RetainUnconsumed(backlogs iter.Seq[Backlog]) { s.cleaner.unconsumed.add(backlogs) }

// BeforeDeletion adds a function that copies messages out of the log range [start, end) right
// before retention deletes it, although they hold no file. After an error the file stays for
// another attempt, but only if mayWait is set.
func (s *Store) BeforeDeletion(rescue func(start, end message.PhyOffset, mayWait bool) error) {
	s.cleaner.rescues.add(rescue)
}

// StopDeletions returns when retention deletes no more log files. Call it before dispatch stops. A
// deletion may append copies of messages, and no queue would get them after a clean shutdown.
func (s *Store) StopDeletions() {
	s.cleaner.copyMu.Lock()
	defer s.cleaner.copyMu.Unlock()
	s.cleaner.isStopped = true
}

func (s *Store) listBacklogs() []Backlog { return listLive(&s.cleaner.backlogs) }

func (s *Store) listUnconsumed() []Backlog {
	if s.cleaner.set().Forced {
		return nil
	}
	return listLive(&s.cleaner.unconsumed)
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
	for _, b := range append(s.listUnconsumed(), s.listBacklogs()...) {
		if from, ok := starts[b.Queue]; !ok || b.From < from {
			starts[b.Queue] = b.From
		}
	}
	return starts, s.syncSuccessors()
}

// syncSuccessors makes the records durable that have ended pending messages, such as the delivered
// copy of a delayed one. A power cut must not take the copy after its source has been deleted.
func (s *Store) syncSuccessors() error {
	if len(s.cleaner.backlogs.all()) == 0 {
		return nil
	}
	_, err := s.log.Sync(s.Wrote())
	return err
}

// backlogCounts has a number of messages for each BacklogKind.
type backlogCounts [backlogKinds]int64

// onlyInLog counts the pending messages in the log range [start, end) that the tier lacks.
func (s *Store) onlyInLog(start, end message.PhyOffset) (counts backlogCounts, _ error) {
	err := s.eachOnlyInLog(s.listBacklogs(), start, end, func(b Backlog, from, to message.QueueOffset) {
		counts[b.Kind] += b.count(from, to)
	})
	return counts, err
}

// isWorthCopying estimates whether the pending messages take less than half of f. Otherwise a disk
// that is full of popped messages would be copied round and round, and gain no space.
func (c *cleaner) isWorthCopying(f *format.Segment) bool {
	var bytes int64
	err := c.s.eachOnlyInLog(c.s.listBacklogs(), f.Start, f.End, func(b Backlog, from, to message.QueueOffset) {
		first, _ := b.Queue.LogUnitAt(from) // an error shows again when the message is copied
		bytes += b.count(from, to) * int64(first.Size)
	})
	return err == nil && 2*bytes < int64(f.End-f.Start)
}

// copyForward asks the services to do without f, and logs a failure. A slave has nothing to ask.
func (c *cleaner) copyForward(f *format.Segment) error {
	var failed error
	err := c.s.eachOnlyInLog(c.s.listBacklogs(), f.Start, f.End, func(b Backlog, from, to message.QueueOffset) {
		if b.CopyForward != nil {
			failed = cmp.Or(failed, b.CopyForward(from, to))
		}
	})
	if err = cmp.Or(err, failed); err != nil {
		c.s.logger.Warn("copying popped messages out of the oldest commitlog file failed", "file", f.Path, "err", err,
			"hint", "add space, or delete the group or reset its offsets")
	}
	return err
}

// firstOnlyInLog returns the log offset of the first message of b that the tier lacks, or
// Unlimited. If a unit cannot be read, it assumes the worst, which is the start of the log.
func (s *Store) firstOnlyInLog(b Backlog) message.PhyOffset {
	q, last := b.Queue, b.Queue.Max()
	from := max(b.From, q.Min())
	var err error
	if tier := s.tier.Load(); tier != nil && from < last && (*tier).Holds(q, from) {
		from, err = q.SearchNearEnd(from, last, s.uploaded())
	}
	if err == nil && from >= last {
		return Unlimited
	}
	first, readErr := q.LogUnitAt(from)
	if err != nil || readErr != nil {
		return s.MinPhy()
	}
	return max(first.Phy, s.MinPhy())
}

// eachOnlyInLog visits the parts of some backlogs that are in the log range [start, end), and that
// the tier lacks.
func (s *Store) eachOnlyInLog(list []Backlog, start, end message.PhyOffset, visit func(b Backlog, from, to message.QueueOffset)) error {
	tier := s.tier.Load()
	uploaded := tier != nil && end <= s.uploaded()
	for _, b := range list {
		q := b.Queue
		last := q.Max()
		from, err := q.Search(min(max(b.From, q.Min()), last), last, start)
		to := from
		if err == nil {
			to, err = q.Search(from, last, end)
		}
		switch {
		case err != nil && !q.Gone():
			return err
		case err != nil, from == to, uploaded && (*tier).Holds(q, from):
		default:
			visit(b, from, to)
		}
	}
	return nil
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

// noteKept explains, once for each file, why it stays although it has expired or its space is
// needed. A consumer can hold it for a long time and a configuration for ever, and with it all
// later files.
func (c *cleaner) noteKept(f *format.Segment, pending backlogCounts) {
	if c.keptAt == f.End || pending == (backlogCounts{}) {
		return
	}
	c.keptAt = f.End
	c.s.logger.Warn("the oldest commitlog file is kept for its pending messages", "file", f.Path,
		"delayed", pending[BacklogDelayed], "half", pending[BacklogHalf], "popped", pending[BacklogPopped],
		"hint", "if this lasts, look for delay levels that are no longer configured and for POP groups that have stopped")
}

// lossCounts are the pending messages that retention has deleted.
type lossCounts [backlogKinds]atomic.Int64

// noteLost reports the pending messages of a file that is being deleted.
func (c *cleaner) noteLost(path string, lost backlogCounts, force bool) {
	for kind, n := range lost {
		switch {
		case n > 0 && force:
			c.s.Losses().Report(true, c.s.logger.Error, "the disk limit has deleted pending messages",
				"kind", BacklogKind(kind).String(), "messages", n, "file", path,
				"hint", "add space or set peregrine.tier; unless cleanFileForciblyEnable is true, only expired files go")
		case n > 0:
			c.s.Losses().Report(true, c.s.logger.Warn, "popped messages have expired without an acknowledgement",
				"messages", n, "file", path, "hint", "look for a group that has stopped or is stuck with peregrine group lag")
		}
	}
}

// unconsumedIn counts, by group, the unconsumed messages of f that the tier lacks.
func (c *cleaner) unconsumedIn(f *format.Segment) (map[string]int64, error) {
	byGroup := map[string]int64{}
	err := c.s.eachOnlyInLog(c.s.listUnconsumed(), f.Start, f.End, func(b Backlog, from, to message.QueueOffset) {
		byGroup[b.Group] += b.count(from, to)
	})
	return byGroup, err
}

// noteUnconsumedLost lists the result of unconsumedIn for a file that is being deleted.
func (c *cleaner) noteUnconsumedLost(path string, byGroup map[string]int64) {
	var total int64
	for _, n := range byGroup {
		total += n
	}
	if groups := slices.Sorted(maps.Keys(byGroup)); total > 0 {
		c.s.Losses().Report(true, c.s.logger.Error, "expired messages were deleted before an active group had consumed them",
			"groups", strings.Join(groups[:min(len(groups), holdsMax)], ","), "messages", total, "file", path,
			"hint", "the disk is above diskMaxUsedSpaceRatio; add space, and see peregrine group why")
	}
}
