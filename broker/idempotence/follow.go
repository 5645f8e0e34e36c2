package idempotence

import (
	"context"
	"math"
	"slices"
	"sort"
	"time"

	"peregrine/broker/topics"
	"peregrine/broker/transaction"
	"peregrine/internal/message"
	"peregrine/store"
)

// follower builds the tables from the log, until the broker is the master and has read all of it.
type follower struct {
	*Service
	hasher hasher
	reader *store.Reader // nil while there is nothing to follow
	clock  clock

	topic     *topics.Topic       // result of the last lookup in this block
	firstHalf message.QueueOffset // of the half messages that got an entry
	half      []byte
}

func newFollower(s *Service) *follower {
	return &follower{Service: s, hasher: hasher{keys: s.keys}, firstHalf: math.MaxInt64}
}

// run returns true when the tables are those of a master, and false after Stop.
func (f *follower) run(ctx context.Context) bool {
	for pause := followInterval; ; {
		select {
		case end := <-f.leadAt:
			f.advance(ctx, end)
			return ctx.Err() == nil
		case <-ctx.Done():
			return false
		case <-time.After(pause):
		}

		pause = sweepInterval
		if f.reader == nil && !f.o.Topics.HasIdempotent() {
			continue
		}
		// The state log reports the error. A promotion may have come since the select.
		if end, err := f.o.Applied(); err == nil && !f.leading.Load() {
			f.advance(ctx, end)
			pause = followInterval
		}
		f.sweep()
	}
}

// advance reads the log up to end.
func (f *follower) advance(ctx context.Context, end message.PhyOffset) {
	st := f.o.Store
	// An empty log is not followed, because a slave may still move it to where its master's begins.
	if !f.o.Topics.HasIdempotent() || end <= st.MinPhy() {
		f.restartAt(nil)
		return
	}
	// A slave that has just started reads its own log before it has asked a master for the time.
	wasUninformed := f.clock.writers.Asked == 0
	f.clock = readClock(st)
	if f.reader == nil || wasUninformed && f.clock.writers.Differ() {
		f.restartAt(st.Records(f.firstInWindow(ctx, end)))
	}
	if from := end - f.rebuildMax; f.reader.Offset() < from {
		// A file is the nearest place at which a record is known to begin.
		from -= from % message.PhyOffset(st.SegmentBytes())
		if f.reader.Offset() < from {
			f.o.Logger.Warn("idempotence.window is cut short: it covers too much of the log to be read", "bytes", end-f.reader.Offset(),
				"hint", "shorten the window")
			f.cuts.Add(1)
			f.restartAt(st.Records(from))
		}
	}

	for f.reader.Offset() < end && ctx.Err() == nil {
		if err := f.reader.ReadBlock(end); err != nil {
			// Waiting for the disk to recover would keep the topics from taking any message.
			f.o.Logger.Error("idempotence.window is cut short: reading the log failed", "position", f.reader.Offset(), "err", err)
			f.cuts.Add(1)
			f.restartAt(st.Records(end))
		}
		for f.applyBlock() {
			f.applyOps()
		}
	}
}

// restartAt empties the tables, because the log that is skipped may cancel any of their messages.
func (f *follower) restartAt(reader *store.Reader) {
	f.mu.Lock()
	defer f.unlock()
	f.forgetAll()
	f.reader = reader
}

// firstInWindow returns the log offset of the first record that may need an entry, or end. It asks
// the queues, so that a start reads no log for a topic that has been idle.
func (f *follower) firstInWindow(ctx context.Context, end message.PhyOffset) message.PhyOffset {
	st := f.o.Store
	windows := map[string]message.Millis{}
	all, _ := f.o.Topics.Snapshot()
	for _, topic := range all {
		if window := topic.IdempotenceWindow(); window > 0 {
			for _, name := range [...]string{topic.Name(), message.ScheduleTopic, message.TimerTopic, topics.HalfTopic} {
				windows[name] = max(windows[name], window)
			}
		}
	}

	first := end
	for _, q := range slices.Collect(st.Queues) {
		if window := windows[q.Topic()]; window > 0 && ctx.Err() == nil {
			first = f.firstInQueue(q, window, first)
		}
	}
	return first
}

// firstInQueue returns the log offset of a queue's first record within window, or limit if that is
// lower.
func (f *follower) firstInQueue(q *store.Queue, window message.Millis, limit message.PhyOffset) message.PhyOffset {
	log := f.o.Store.CommitLog()
	from := q.Min()
	sort.Search(int(q.Max()-from), func(i int) bool {
		for u := range q.LogUnits(from + message.QueueOffset(i)) { // the next that leads to a record
			if u.Phy < limit && f.clock.age(u.Phy, log.StoreTimeFrom(u.Phy)) > window {
				return false
			}
			limit = min(limit, u.Phy)
			break
		}
		return true
	})
	return limit
}

// applyBlock applies the records of the block. It stops early at an op message and returns true,
// because that needs further reads, for which the lock is not held.
func (f *follower) applyBlock() (atOps bool) {
	f.mu.Lock()
	defer f.unlock()
	f.topic = nil
	for f.reader.NextInBlock() {
		v := &f.reader.View
		if string(v.Topic) == topics.OpHalfTopic && v.QueueID == 0 {
			return true
		}
		if topic := f.topicOf(v.Topic, v.Properties); topic != nil {
			f.apply(topic, v)
		}
	}
	return false
}

// topicOf returns the topic to which a record was sent, or nil if that is of no interest. The
// caller holds mu.
func (f *follower) topicOf(name, properties []byte) *topics.Topic {
	switch string(name) {
	case message.ScheduleTopic, message.TimerTopic, topics.HalfTopic, topics.CheckMaxTimeTopic:
		name, _ = message.GetProperty(properties, message.PropertyRealTopic)
	}
	if f.topic == nil || f.topic.Name() != string(name) {
		f.topic = f.o.Topics.Lookup(name)
	}
	// A table must learn of cancellations also while its topic has no window, which may come back.
	if f.topic == nil || f.topic.IdempotenceWindow() == 0 && f.byTopic[f.topic] == nil {
		return nil
	}
	return f.topic
}

// apply does for a record what the master did when it appended it. The caller holds mu.
func (f *follower) apply(topic *topics.Topic, v *message.View) {
	r := v.Record()
	id := f.hasher.identify(&r)
	age := f.clock.age(v.PhyOffset, v.StoreTimestamp)
	switch {
	case id.kind == kindRecall, string(v.Topic) == topics.CheckMaxTimeTopic:
		f.cancel(&cancellation{id, topic}, f.clock.moment)
	case v.PreparedTransactionOffset != 0:
		// It is a delayed copy or a commit. The op message after the latter must not be taken for a
		// rollback.
		isCommit := v.SysFlag&message.SysFlagTransactionMask == message.SysFlagTransactionCommit
		if e := f.openHalf(topic, &id); isCommit && e != nil && e.phy <= v.PreparedTransactionOffset {
			e.set(kindPlain, 0)
		}
	case id.kind == kindNone && string(v.Topic) == topics.HalfTopic:
		if e := f.openHalf(topic, &id); e != nil {
			e.setLastCopy(v.QueueOffset)
		}
	case id.kind != kindNone && age <= topic.IdempotenceWindow():
		e := f.tableOf(topic).add(&id, f.clock.moment-moment(age))
		e.phy = v.PhyOffset
		e.queueOffset = v.QueueOffset
		e.size = v.Size
		if id.kind == kindHalf {
			f.firstHalf = min(f.firstHalf, v.QueueOffset)
		}
	}
}

// applyOps forgets the half messages that the current op message ends, unless they were committed.
func (f *follower) applyOps() {
	op := &f.reader.View
	halves := f.o.Store.LookupQueue([]byte(topics.HalfTopic), 0)
	transaction.EachOp(op.Body, func(offset message.QueueOffset) {
		if halves == nil || offset < max(f.firstHalf, halves.Min()) {
			return
		}
		if err := f.applyOp(halves, offset); err != nil {
			f.cuts.Add(1)
			f.mu.Lock()
			defer f.unlock()
			f.halvesFrom = op.PhyOffset
		}
	})
}

func (f *follower) applyOp(halves *store.Queue, offset message.QueueOffset) error {
	// The offset may be that of a copy, so only the record tells which message is meant.
	closed, err := f.readHalf(halves, offset)
	if err != nil {
		return err
	}
	id := f.hasher.identify(&closed)
	f.mu.Lock()
	e := f.openHalf(f.topicOf(closed.Topic, closed.Properties), &id)
	f.unlock() // until the rebuild ends, only this goroutine changes entries
	if e == nil {
		return nil
	}

	// A round of checks also closes a half message that it has copied. The transaction then goes
	// on, and its end will name the last copy. But that may be of an equal message in another one.
	if e.lastCopy() > offset {
		copied, err := f.readHalf(halves, e.lastCopy())
		if err != nil || copied.BornTimestamp == closed.BornTimestamp && f.hasher.identify(&copied).queueID == id.queueID {
			return err
		}
	}
	e.set(kindNone, 0)
	return nil
}

// readHalf returns a record whose slices are valid until the next call.
func (f *follower) readHalf(halves *store.Queue, offset message.QueueOffset) (message.Record, error) {
	var v message.View
	u, err := halves.LogUnitAt(offset)
	if err == nil {
		f.half, err = f.o.Store.ReadRecord(f.half[:0], u.Phy, &v)
	}
	return v.Record(), err
}

// clock converts store times to ages at one moment.
type clock struct {
	moment  moment
	now     message.Millis
	steps   []clockStep
	writers store.Clocks
	// sinceAsked bounds the age of the records from writers.End on, which is exact whatever happens
	// to either clock.
	sinceAsked message.Millis
}

// clockStep is a place in the log at which store times go back.
type clockStep struct {
	phy message.PhyOffset
	by  message.Millis
}

func readClock(st *store.Store) clock {
	c := clock{moment: currentMoment(), now: st.Now(), writers: st.Clocks()}
	c.sinceAsked = message.SteadyNow() - c.writers.Asked
	// The newest record is ahead if its clock was set back.
	c.now = max(c.now, st.LastStoreTime()-c.writers.Ahead(st.Wrote()-1))
	for _, step := range st.CommitLog().ClockSteps() {
		isHandover := c.writers.Ahead(step.Phy) != c.writers.Ahead(step.Phy-1) // which age allows for
		if after := st.CommitLog().StoreTimeFrom(step.Phy); after >= 0 && !isHandover {
			c.steps = append(c.steps, clockStep{step.Phy, step.Before - after})
		}
	}
	return c
}

// age returns how long ago the record at phy was stored. Without the steps, a clock that is set
// back by an hour would bring all messages of that hour into the window.
func (c *clock) age(phy message.PhyOffset, stored message.Millis) message.Millis {
	age := c.now + c.writers.Ahead(phy) - stored
	for i := len(c.steps) - 1; i >= 0 && c.steps[i].phy > phy; i-- {
		age += c.steps[i].by
	}
	if c.writers.Asked != 0 && phy >= c.writers.End {
		age = min(age, c.sinceAsked)
	}
	return max(age, 0)
}
