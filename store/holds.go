package store

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"peregrine/internal/message"
	"peregrine/store/internal/base"
)

// Hold is the messages that retention keeps for one consumer group, or for one kind of other owed
// messages, in the log or moved. Those in the newest log file do not count.
type Hold struct {
	Kind  BacklogKind
	Group string // empty unless Kind is BacklogUnconsumed
	Topic string // of the oldest owed message
	From  message.PhyOffset
	Bytes int64 // an estimate
	// IsExpired says that the oldest owed message is older than fileReservedTime.
	IsExpired bool
	// StopsSendsIn is the time until the disk is full, if the hold goes on growing at its present
	// rate. It is negative if the hold does not grow, or if its messages expire before that.
	StopsSendsIn time.Duration
	// IsLarge says that the hold has taken a quarter of the space that it can take.
	IsLarge bool

	growth float64 // of Bytes, per second
	oldest Place
}

// NeedsAttention reports whether the operator should hear of the hold. Every group that is a little
// behind has a hold, and most of those are harmless. Old dead letters are usual too.
func (h Hold) NeedsAttention() bool {
	return h.IsLarge || (h.IsExpired && h.Kind != BacklogDeadLetters)
}

// Holder names the group or the kind of messages.
func (h Hold) Holder() string {
	if h.Kind == BacklogDeadLetters {
		return "the backlog of dead letters"
	}
	if h.Group == "" {
		return "the backlog of " + h.Kind.String() + " messages"
	}
	return "group " + h.Group
}

// Remedy says how to end the hold.
func (h Hold) Remedy() string {
	if h.Kind == BacklogDeadLetters {
		return `redrive or skip them with "peregrine dlq", or add disk space`
	}
	if h.Kind == BacklogDelayed {
		return "if they are retries, repair the consumers that fail; otherwise wait until they are due, or add disk space"
	}
	if h.Group == "" {
		return "wait for those messages, or add disk space"
	}
	return `let the group catch up, skip its backlog with "peregrine group seek", end its interest in a topic with ` +
		`"peregrine group unsubscribe", remove it with "peregrine group delete", or add disk space`
}

// owed is the result of one look at all backlogs. It does not change once it is published.
type owed struct {
	at             time.Time
	passed         passed // not beyond the dispatched log
	holds          []Hold // largest first
	bytes          int64  // of all holds
	bytesInLog     int64  // the part of bytes that is not moved
	givesUpExpired bool   // see Store.GivesUpExpired
}

// NotableHold returns the largest of Holds that needs attention, or the zero value.
func (r RetentionStats) NotableHold() Hold {
	if i := slices.IndexFunc(r.Holds, Hold.NeedsAttention); i >= 0 {
		return r.Holds[i]
	}
	return Hold{}
}

// SetTimerBytes says how large the files of the pending timers are. Retention does not keep them,
// but the operator of a full disk must hear of them.
func (s *Store) SetTimerBytes(bytes int64) { s.cleaner.timerBytes.Store(bytes) }

// surveyOwed finds the holds, and publishes the result. It reads one unit for each queue with a
// backlog, and some more if the backlog begins before the newest file. The caller holds passMu.
func (c *cleaner) surveyOwed() {
	next := &owed{at: time.Now(), givesUpExpired: c.pressure().mayGiveUp(true) != noKinds}
	next.passed = passed{byHolder: map[holderID]message.PhyOffset{}, others: min(c.dispatched(), c.s.newestFileStart())}
	var backlogs []Backlog
	if c.s.log.OldestDeletable() != nil || c.s.moved.Bytes() > 0 {
		backlogs = c.s.listOwed()
	} else {
		next.passed.others = c.s.MinPhy() // no file can go, so spare the services the question
	}
	byHolder := map[Hold]Hold{}
	if timers := c.timerBytes.Load(); timers > c.disk().totalBytes/timerHoldShare {
		h := Hold{Kind: BacklogDelayed, Topic: message.TimerTopic, From: c.s.newestFileStart(), Bytes: timers}
		byHolder[Hold{Kind: h.Kind}] = h
	}
	for _, b := range backlogs {
		from := c.s.firstOwed(b)
		if b.Kind == BacklogUnconsumed {
			from = max(from, c.onMaster().of(b))
		}
		next.passed.add(b, from)
		if from >= c.s.newestFileStart() {
			continue
		}
		inLog := c.s.bytesOwedInLog(b, from)
		bytes := inLog + movedBytesOwed(b)
		holder := Hold{Kind: b.Kind, Group: b.Group}
		h, known := byHolder[holder]
		if !known || from < h.From {
			h = Hold{Kind: b.Kind, Group: b.Group, Topic: b.Queue.Topic(), From: from, Bytes: h.Bytes,
				oldest: Place{Queue: b.Queue, Offset: b.From}}
		}
		h.Bytes += bytes
		// A backlog of which the group's filter selects nothing is no hold.
		if bytes > 1 {
			byHolder[holder] = h
			next.bytes += bytes
			next.bytesInLog += inLog
		}
	}
	if c.set().Forcing != base.ForceAlways {
		next.holds = slices.SortedFunc(maps.Values(byHolder), func(a, b Hold) int {
			return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), cmp.Compare(a.Group, b.Group), cmp.Compare(a.Kind, b.Kind))
		})
		next.holds = next.holds[:min(len(next.holds), holdsMax)]
	}
	c.forecast(next, c.owed.Load())
	c.owed.Store(next)
	c.surveyTook = time.Since(next.at)
}

// movedBytesOwed estimates the size of the moved messages of a backlog.
func movedBytesOwed(b Backlog) int64 {
	x := b.Queue.Moved()
	if b.From >= min(x.End, b.Queue.Min()) {
		return 0
	}
	from := max(b.From, x.First)
	share := float64(x.End-from) / float64(x.End-x.First)
	if b.Only != nil {
		share = float64(len(b.Only(from, x.End))) / float64(x.Entries)
	}
	return int64(min(share, 1) * float64(x.Bytes))
}

// bytesOwedInLog estimates the rest of a backlog whose first owed message is at a log offset.
func (s *Store) bytesOwedInLog(b Backlog, first message.PhyOffset) int64 {
	q := b.Queue
	from, end := max(b.From, q.Min()), q.Max()
	if s.HasTier() || s.log.IsReplica() {
		from, _ = q.Search(min(from, end), end, first) // after an error, the whole queue counts
	}
	if from >= end {
		return 0
	}
	return estimateBytes(claimsOf([]portion{{b, max(from, q.Min()), end}}, allKinds), 1)
}

// forecast fills in when the holds stop the sends, and gives the log the words for a rejected send.
// last is the result of the previous survey.
func (c *cleaner) forecast(next, last *owed) {
	disk, elapsed := c.disk(), next.at.Sub(last.at)
	isStopped := c.isHeld.Load() && (disk.rejectRoom <= 0 || errors.Is(c.s.AppendError(), ErrDiskFull))
	for i := range next.holds {
		h := &next.holds[i]
		var age time.Duration
		if stored := c.s.storeTimeOf(h); stored >= 0 {
			age = (c.s.log.Now() - stored).Duration()
		}
		h.IsExpired = age > c.set().Keep
		h.StopsSendsIn = -1
		if j := slices.IndexFunc(last.holds, func(old Hold) bool { return old.Holder() == h.Holder() }); j >= 0 && elapsed > 0 {
			// Average the rate over about growthWindow, since consumers commit in steps.
			old := last.holds[j]
			rate := float64(h.Bytes-old.Bytes) / elapsed.Seconds()
			h.growth = cmp.Or(old.growth, rate)
			h.growth += (rate - h.growth) * min(elapsed.Seconds()/growthWindow.Seconds(), 1)
		}
		if c.set().Forcing != base.ForceUnlessOwed || !disk.known {
			continue
		}
		// All that the hold does not take will be deleted when its space is needed.
		stored := int64(c.s.Wrote()-c.s.MinPhy()) + c.s.moved.Bytes()
		room := max(disk.rejectRoom+max(stored-h.Bytes, 0), 0)
		if isStopped && 4*h.Bytes >= next.holds[0].Bytes {
			room = 0
		}
		h.IsLarge = 3*h.Bytes >= room
		if seconds := float64(room) / max(h.growth, 0); room == 0 {
			h.StopsSendsIn = 0
		} else if seconds < (c.set().Keep - age).Seconds() {
			h.StopsSendsIn = time.Duration(seconds * float64(time.Second))
		}
	}
	c.s.log.SetHolder(c.explainRejection(next.holds))
}

// storeTimeOf returns when the oldest message of a hold was stored, or -1.
func (s *Store) storeTimeOf(h *Hold) message.Millis {
	if h.From >= s.MinPhy() {
		return s.log.StoreTimeFrom(h.From)
	}
	stored, _ := h.oldest.Queue.StoreTimeAt(h.oldest.Offset)
	return stored
}

// explainRejection returns what a producer is told about the largest holds when the disk is full.
func (c *cleaner) explainRejection(holds []Hold) string {
	switch {
	case len(holds) == 0 || c.set().Forcing != base.ForceUnlessOwed:
		return ""
	case c.set().HidesGroups:
		return `the log has messages that consumers are still owed; an administrator can see why with "peregrine health"`
	}
	var holders, remedies []string
	for _, h := range holds {
		if 4*h.Bytes < holds[0].Bytes {
			break
		}
		if len(holders) == holdersNamedMax {
			holders = append(holders, `more groups, which "peregrine group list" shows`)
			break
		}
		holders = append(holders, fmt.Sprintf("%s (%s, from topic %s)", h.Holder(), humanize.IBytes(uint64(h.Bytes)), h.Topic))
		if !slices.Contains(remedies, h.Remedy()) {
			remedies = append(remedies, h.Remedy())
		}
	}
	return fmt.Sprintf("the log is kept for %s; %s", strings.Join(holders, " and "), strings.Join(remedies, "; "))
}
