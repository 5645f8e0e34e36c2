package simulation

import (
	"cmp"
	"fmt"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/message"
)

// slack covers store times that stand still after a small step of the clock, and their rounding.
const slack = 2 * time.Second

// model is what clients can know about the broker's messages: from its responses, from what was
// done to it, and from the documents. It never looks inside.
//
// It has two kinds of time. Moments, of type time.Time, are virtual and only order events. Wall
// times, of type wall, are readings of the broker's clock, which steps.
type model struct {
	names    map[string]*topicName
	levelDue map[int]wall
	lights   map[string]*lightQueue
	messages []*sent    // oldest first
	requests []*request // oldest first
	byID     map[string]*sent
	settings map[string]*setting
	locks    map[int]queueLock // by queue

	// What happened before these moments is in the synced log, in the state files, in the copies of
	// compaction topics, and in the tier.
	synced, saved, copied, uploaded watermark

	now             time.Time // of the last call of elapse
	wall            wall      // at that moment
	wallMax         wall      // the highest so far
	stepped         bool      // the clock has been set back
	logBegin        int64     // the log begins here or later
	indexed         time.Time // the index has been on since
	lightsRestarted time.Time // see mayRestartLights
	tierUsed        bool
	anyExpired      bool // a log file may have been older than fileReservedTime
	wasExhausted    bool // the disk has had no room at all
	lowestWall      wall
}

// wall is a reading of the broker's clock, in milliseconds since 1970.
type wall int64

func (w wall) add(d time.Duration) wall { return w + wall(d.Milliseconds()) }

// reached reports whether hours have passed since w, or nearly.
func (w wall) reached(now wall, hours int64) bool {
	return now.add(slack) >= w.add(time.Duration(hours)*time.Hour)
}

// watermark is the moment before which a background task has certainly done its work. Clients
// cannot see that, so it follows from the task's intervals and from how long it has been able to
// run.
type watermark struct {
	before time.Time
	since  time.Time // the task has been able to run
}

func (w *watermark) advance(now time.Time, able bool, takes time.Duration) {
	if !able {
		w.since = now
	} else if done := now.Add(-takes); done.After(w.since) && done.After(w.before) {
		w.before = done
	}
}

func (w *watermark) covers(moment time.Time) bool { return !moment.IsZero() && moment.Before(w.before) }

// topicName is a name that successive topics have.
type topicName struct {
	name    string
	current *topic // nil after a deletion
	// unsettled means that the model does not know which topic has the name, if any. Clients leave
	// it alone until it has been deleted again.
	unsettled bool
	changed   time.Time       // by an administrator
	lastRead  map[int]feature // of the last message that was read, by queue
}

type topic struct {
	*topicName
	kind       feature // batchQueues, compaction or none
	queues     int
	reserve    int64 // hours, or 0
	messages   []*sent
	byID       map[string]*sent
	committed  []firstCommit
	claims     []*claim
	consumers  map[string]bool // the groups that have tried to consume it, and have not unsubscribed
	filter     string          // the only tag that the group that pulls wants, or ""
	filteredAt time.Time       // its first pull with that filter, unless a crash may have undone that
	idempotent bool
	liteGroups map[string]*liteGroup // nil unless it is a parent of lite topics
}

// firstCommit says since when the group that pulls has had an offset in a queue.
type firstCommit struct {
	queue int
	at    time.Time
}

func (t *topic) deleted() bool { return t.current != t }

// sent is a message that was sent, whatever the response. A consumer's retry is a message of its
// own, with the id of the first.
type sent struct {
	id, key, tag string
	body         []byte
	topic        *topic
	queue        int
	light        []string
	lite         string
	inBatch      bool
	overGRPC     bool
	features     feature  // that it has met
	request      *request // nil unless the topic is idempotent
	result       *result  // nil until it is acknowledged

	at      time.Time
	atWall  wall
	synced  bool       // the response said so
	doubt   *allowance // why the send itself may be lost
	never   string     // why it must not be read
	pending *pending   // nil if the send puts it into its queue

	// placed is when it was last found to be in its queue, at offset. It is zero if it may not be.
	placed       time.Time
	placedSynced bool
	offset       int64
	position     int64 // in the log; unless placed, a lower bound
	unlocated    bool  // it is a lower bound anyway, because gRPC does not tell a producer
	repeats      *allowance
	lifetime

	deliveries map[string]*delivery // by group

	counted, metExclusive bool // in the outcome
}

func (m *sent) String() string {
	text := fmt.Sprintf("%s of %s/%d", m.id, m.topic.name, m.queue)
	if m.isPlaced() {
		text += fmt.Sprintf(" (offset %d, position %d)", m.offset, m.position)
	}
	return text
}

func (m *sent) isPlaced() bool { return !m.placed.IsZero() }

// survived ends the doubt that a crash has cast on m, of which the broker has just shown a trace.
func (m *sent) survived() {
	if m.doubt == unanswered || m.doubt == unsynced || m.doubt == notUploaded {
		m.doubt = nil
	}
}

// isReleased reports whether m may have entered its queue.
func (m *sent) isReleased() bool { return m.pending == nil || m.pending.released }

// pending is the part of a delayed, timer or half message that says when it enters its queue.
type pending struct {
	kind  feature
	due   wall
	delay time.Duration // of a level
	// levelDue is the latest due time in its level so far. After a step back it waits for those
	// before.
	levelDue wall
	released bool
	written  wall // the lowest reading of the clock since the send
	// below is an offset that it must precede, because it was committed before that one was sent.
	below int64

	recallHandle string
	recalled     time.Time // when that was acknowledged

	transaction
}

// lifetime says what retention may have done to the record in a message's queue.
type lifetime struct {
	stored wall // or later
	oldest wall // the lowest reading of the clock since, which its log file's time may be

	leftLog     *allowance // why its log file may be deleted
	wasDeleted  *allowance // why it has been; a power cut may have brought the file back since
	missedTier  *allowance // why that may have happened before it was uploaded
	missedCopy  *allowance // likewise, before it was copied for compaction
	expired     *allowance // why it is no longer served, wherever it is
	expiredAt   time.Time
	leftTier    *allowance
	compacted   bool // compaction was on before it was uploaded, so the tier does not serve it
	missedLight bool // light queues were off while it may have been stored
	// waived means that it may have been unreadable at some time, so consumers may have passed it.
	waived bool
	// owedTo has the groups that must get it even so; see owed_test.go.
	owedTo     map[string]bool
	hasExpired bool // its log file may have been older than fileReservedTime
}

// conditions are what the machine does to the broker, for a span of time.
type conditions struct {
	cfg       *config.Config
	running   bool
	cutShort  bool // it was starting or stopping, so background tasks may not have run
	diskUsed  int  // percent
	tierFails bool
	// fullestNode is the percentage of the fullest disk of a cluster. That node may delete files
	// which the master keeps, and the next election may or may not show it.
	fullestNode int
	// The broker learns only after a while that the disk has room, or that the tier works again.
	mayReject, tierMayFail bool
}

func (c conditions) tierOn() bool { return c.cfg.Tier != "" }
func (c conditions) forcesOut() bool {
	return c.running && max(c.diskUsed, c.fullestNode) > 85 && c.cfg.CleanFileForciblyEnable != "false"
}
func (c conditions) rejectsSends() bool { return c.diskUsed > 90 }
func (c conditions) exhausted() bool    { return c.diskUsed >= 100 }

// defaultHours returns how long a topic without a reserve time is kept.
func (c conditions) defaultHours() int64 {
	if c.tierOn() {
		return max(c.cfg.FileReservedTime, c.cfg.TierReservedTime)
	}
	return c.cfg.FileReservedTime
}

// mayLose reports whether the disk limit may delete what is nowhere else. It waits for a tier that
// works, but a slave does not wait for its master's upload.
func (c conditions) mayLose() bool {
	return c.forcesOut() && (!c.tierOn() || c.tierMayFail || c.exhausted() || c.fullestNode > 85)
}

func millis[T int | int64](n T) time.Duration { return time.Duration(n) * time.Millisecond }

// elapse accounts for the time since the last call, during which c has held.
func (o *model) elapse(c conditions, clock wall) {
	began := clock.add(-time.Since(o.now))
	o.now = time.Now()
	for _, r := range o.requests {
		r.elapse(c, millis(int64(clock-o.wall)))
	}
	o.stepped = o.stepped || clock < o.wall
	o.wall = clock
	o.wallMax = max(o.wallMax, clock)
	o.tierUsed = o.tierUsed || c.tierOn()
	o.wasExhausted = o.wasExhausted || c.exhausted() || c.fullestNode >= 100
	o.lowestWall = min(cmp.Or(o.lowestWall, began), clock)
	o.anyExpired = o.anyExpired || o.lowestWall.reached(clock, c.cfg.FileReservedTime)
	if !c.cfg.MessageIndexEnable {
		o.indexed = o.now
	}

	// The messages come first: a file may be deleted early in the span, and the upload come late.
	for _, m := range o.messages {
		if m.pending != nil {
			o.mayDiscard(m, c)
		}
		if m.never != "" || m.topic.deleted() {
			continue
		}
		if m.pending != nil {
			o.wait(m, c, began)
		}
		if m.isReleased() {
			o.updateOwed(m, c)
			o.age(m, c)
		}
	}

	sync := millis(c.cfg.FlushCommitLogThoroughInterval) + slack
	save := millis(c.cfg.FlushConsumerOffsetInterval) + slack
	const longestRetryPause = 10 * time.Second
	upload := sync + save + longestRetryPause + 2*millis(c.cfg.TierIntervalMs)
	works := c.running && !c.cutShort
	writes := works && !c.exhausted()
	o.synced.advance(o.now, works, sync)
	o.saved.advance(o.now, writes, save)
	o.copied.advance(o.now, writes && c.cfg.EnableCompaction, sync+longestRetryPause)
	o.uploaded.advance(o.now, writes && c.tierOn() && !c.tierFails, upload)
}

// mayDiscard also applies to a rollback of which the producer has not told the broker yet.
func (o *model) mayDiscard(m *sent, c conditions) {
	p := m.pending
	if p.kind == transactions && p.ended.IsZero() {
		p.lowest = min(cmp.Or(p.lowest, m.atWall), o.wall)
		// Without the key, the checks go on after 15. But the transaction is then no longer
		// pending, so retention may delete it without listing a loss.
		if p.checks >= cmp.Or(c.cfg.TransactionCheckMax, 15) || p.lowest.reached(o.wall, c.defaultHours()) {
			m.doubt = cmp.Or(m.doubt, discarded)
		}
	}
}

// wait follows a delayed, timer or half message until it is safely in its queue. began is the wall
// time at the start of the span.
func (o *model) wait(m *sent, c conditions, began wall) {
	p := m.pending
	// Timers have a copy outside the log.
	p.written = min(cmp.Or(p.written, m.atWall), o.wall)
	if o.mayLosePending(p.written, c) && p.kind != timers && !(c.tierOn() && o.uploaded.covers(m.at)) {
		m.doubt = cmp.Or(m.doubt, forcedPending)
	}
	recorded := p.told.Add(millis(c.cfg.TransactionOpBatchInterval))
	if !p.told.IsZero() && c.mayLose() && o.tierUsed && !o.uploaded.covers(recorded) {
		m.repeats = decisionInGap
		p.ended = time.Time{}
		p.below = 0
	}
	if p.released || !c.running {
		return
	}

	// A delay is a duration, so it also ends if the clock has been set back.
	due := p.kind != transactions && o.wall >= p.due || p.kind == delays && o.now.Sub(m.at) >= p.delay
	if due || p.verdict == message.SysFlagTransactionCommit {
		p.released = true
		m.stored = began
		m.oldest = began
		m.position = o.logBegin
	}
}

// age applies the rules of retention to a message that may be in its queue.
func (o *model) age(m *sent, c conditions) {
	m.oldest = min(m.oldest, o.wall)
	if !m.isPlaced() {
		m.stored = min(m.stored, o.wall)
		m.missedLight = m.missedLight || !c.cfg.EnableLmq
	}
	uploaded := o.uploaded.covers(m.placed)
	isCompacted := m.topic.kind == compaction
	m.compacted = m.compacted || isCompacted && c.cfg.EnableCompaction && !uploaded

	m.hasExpired = m.hasExpired || m.oldest.reached(o.wall, c.cfg.FileReservedTime)
	var leaves *allowance
	switch {
	case c.forcesOut():
		leaves = forcedOut
	case c.running && m.oldest.reached(o.wall, c.cfg.FileReservedTime):
		leaves = expiredFile
	}
	if leaves != nil {
		m.leftLog = leaves
		// An expired file waits for its upload, and any file waits for the compactor.
		if !uploaded && (c.mayLose() || !c.tierOn()) {
			m.missedTier = leaves
		}
		if !c.cfg.EnableCompaction && !o.copied.covers(m.placed) {
			m.missedCopy = leaves
		}
	}

	if m.topic.reserve > 0 && m.stored.reached(o.wall, m.topic.reserve) && m.expired == nil {
		m.expired = pastReserveTime
		m.expiredAt = o.now
	}
	// Until a pending message is placed, its store time is only the earliest that it can have.
	if !m.isPlaced() || !m.stored.reached(o.wall, m.topic.reserve) {
		m.expiredAt = o.now
	}
	if m.topic.reserve > 0 && o.wall < o.wallMax && m.oldest.reached(o.wall, m.topic.reserve) {
		m.expired = cmp.Or(m.expired, clockWasAhead)
	}
	if m.stored.reached(o.wall, cmp.Or(m.topic.reserve, c.cfg.TierReservedTime)) {
		m.leftTier = expiredInTier
	}
	m.waived = m.waived || c.running && m.whyGone(c, m.leftLog != nil) != nil
	for _, d := range m.deliveries {
		if d.group == fifoGroup && !d.isAcked() && d.hidden != 0 && o.wall >= d.hidden {
			repeatAfter(m) // even if m itself is compacted away before that
		}
		d.age(o, c)
	}
}

// whyGone returns why m may be unreadable although it has entered its queue, or nil.
func (m *sent) whyGone(c conditions, outOfLog bool) *allowance {
	switch {
	case m.expired != nil:
		return m.expired
	case !outOfLog:
		return nil
	case m.topic.kind == compaction && c.cfg.EnableCompaction:
		return m.missedCopy
	case !c.tierOn() || m.compacted:
		return m.leftLog
	}
	return cmp.Or(m.missedTier, m.leftTier)
}

// outOfLog reports whether m has left the log, and was allowed to.
func (o *model) outOfLog(m *sent) bool { return m.leftLog != nil && m.position < o.logBegin }

// setLogBegin takes the broker's word for where its log begins. What is still there has not been
// deleted, whatever was allowed.
func (o *model) setLogBegin(position int64) {
	o.logBegin = position
	for _, m := range o.messages {
		if m.isPlaced() && m.position >= position {
			m.leftLog = nil
			m.missedTier = nil
			m.missedCopy = nil
			m.waived = m.expired != nil
		}
	}
}

// noteDeletions takes the begin of the log before a power cut. That can undo the deletion of a
// file, but not what the tier and the light queues have concluded from it.
func (o *model) noteDeletions(logBegin int64) {
	for _, m := range o.messages {
		if m.position < logBegin {
			m.wasDeleted = cmp.Or(m.leftLog, m.wasDeleted)
		}
	}
}

// ended accounts for the end of a process.
func (o *model) ended(how ending, c conditions) {
	for _, m := range o.messages {
		if m.pending != nil && m.pending.kind == transactions {
			m.pending.checks++ // one may have been on its way
		}
	}
	if how == stopped {
		o.synced.before = time.Now()
		if !c.exhausted() {
			o.saved.before = time.Now()
			return
		}
	}

	o.forgetUnsavedClaims()
	for _, m := range o.messages {
		for _, d := range m.deliveries {
			d.crashed(o)
		}
	}
	if how == powerCut {
		o.undoAfter(&o.synced, unsynced, unsyncedPop)
		o.synced.before = time.Now()
	}
}

// failedOver accounts for a new master, or a new run of the same. It has every acknowledged message
// and change, but may lack the last progress of consumers. A planned handover passes offsets on.
func (o *model) failedOver(planned bool) {
	o.forgetUnsavedClaims()
	for _, m := range o.messages {
		if p := m.pending; p != nil && p.kind == transactions {
			p.checks++ // one may have been on its way
		}
		for _, d := range m.deliveries {
			switch {
			case d.group != pullGroup:
				d.crashed(o)
				d.undoAfter(&o.saved, unreplicatedPop)
			case !planned:
				d.undoAfter(&o.saved, unreplicatedOffset)
			}
		}
	}
}

// restored accounts for the loss of the disk and its restore from the tier, with the log up to end.
func (o *model) restored(end int64) {
	// Changes are records of the log too, so all that were made before a restored message are kept.
	kept := o.uploaded
	for _, m := range o.messages {
		if m.pending == nil && m.isPlaced() && !m.unlocated && m.position < end && m.at.After(kept.before) {
			kept.before = m.at
		}
	}
	for _, name := range o.names {
		name.unsettled = name.unsettled || !name.changed.IsZero() && !kept.covers(name.changed)
	}
	for _, e := range o.settings {
		for i, w := range e.writes {
			e.writes[i].sure = w.sure && kept.covers(w.at)
		}
	}
	for _, m := range o.messages {
		if d := m.deliveries[pullGroup]; d != nil && !d.received && !kept.covers(d.changed) {
			d.waived = true // the reset that would bring it again may be lost
		}
		m.synced = false
		m.placedSynced = false
		// A power cut can bring back a deleted log file, but the tier remembers the deletion. The
		// restored broker must then read the message from the tier.
		m.leftLog = cmp.Or(m.leftLog, m.wasDeleted)
	}
	o.requests = nil // the log is empty
	o.forgetClaims()
	o.undoAfter(&o.uploaded, notUploaded, restoredProgress)
	o.mayRestartLights()
	o.logBegin = 0
	o.synced.before = o.uploaded.before
	o.saved.before = o.uploaded.before
	if o.copied.before.After(o.uploaded.before) {
		o.copied.before = o.uploaded.before
	}
}

// undoAfter puts in doubt whatever has happened since kept.
func (o *model) undoAfter(kept *watermark, lost, repeated *allowance) {
	for _, q := range o.lights {
		if !kept.covers(q.deleted) {
			q.deleted = time.Time{}
		}
	}
	for _, m := range o.messages {
		if !m.synced && !kept.covers(m.at) {
			m.doubt = lost
			if m.pending != nil && m.request != nil {
				m.request.mayLackRecord = true
			}
		}
		if m.isPlaced() && !m.placedSynced && !kept.covers(m.placed) {
			m.placed = time.Time{}
			m.position = min(m.position, o.logBegin)
			if m.pending == nil {
				m.doubt = lost
			}
		}
		if p := m.pending; p != nil {
			p.below = 0
			if !kept.covers(p.ended) {
				p.ended = time.Time{}
			}
			if !p.recalled.IsZero() && !kept.covers(p.recalled) && !m.topic.deleted() {
				p.recalled = time.Time{}
				m.never = ""
				m.doubt = lost
			}
		}
		for _, d := range m.deliveries {
			d.undoAfter(kept, repeated)
		}
	}
}
