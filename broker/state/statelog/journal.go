package statelog

import (
	"errors"
	"fmt"
	"iter"
	"time"

	"peregrine/broker/engine"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/store"
)

// Record is one record, which is in the log from Start to End.
type Record struct {
	Start, End message.PhyOffset
	Body       []byte
	// View is all of it. Only Journal.Records sets it.
	View *message.View
	// Invalid is set, and matches ErrInvalid, if a queue lists the record but it cannot be read.
	Invalid error
}

// Hole is a range of the CommitLog whose records, of any topic, are lost.
type Hole struct {
	Start, End message.PhyOffset
	// Unsynced means that a power cut has torn it, so that nothing after it was synced either.
	Unsynced bool
}

// Urgency says who waits for a record.
type Urgency uint8

// The urgencies.
const (
	// Periodic is for a batch that no request waits for.
	Periodic Urgency = iota
	// Awaited may pass the disk limit; see store.Message.
	Awaited
	// Synced is Awaited, and slaves sync it before they report it. So it survives a power cut of
	// all replicas also under ASYNC_FLUSH.
	Synced
)

// Journal is the CommitLog, as a Log and a Follower use it.
type Journal interface {
	// Append stores a record of Topic.
	Append(body []byte, urgency Urgency) (Record, error)
	// BodyBytesMax returns a size of body that Append accepts.
	BodyBytesMax() int
	// Records yields the records from one offset to another, each valid until the next. With a
	// topic, it yields only those of its queue 0, and as far as they are dispatched. An error ends
	// the sequence.
	Records(topic string, from, end message.PhyOffset) iter.Seq2[*Record, error]
	// Applied returns an offset before which all records are in their queues, and in the tables
	// that the reader depends on.
	Applied() (message.PhyOffset, error)
	// Confirmed returns an offset at or after the end of every dispatched record.
	Confirmed() message.PhyOffset
	// Holes returns the ranges at or after an offset that recovery has skipped, in order.
	Holes(from message.PhyOffset) []Hole
	// End returns the end of the CommitLog.
	End() message.PhyOffset
	// Await, Sync and Final block until the log before end may be acknowledged, is on this broker's
	// disk, and cannot be truncated by a failover.
	Await(end message.PhyOffset) error
	Sync(end message.PhyOffset) error
	Final(end message.PhyOffset) error
	// RetainFrom keeps the log from the offset that first returns. It may call save to move that.
	RetainFrom(first func() message.PhyOffset, save func())
	// Abort ends the broker.
	Abort(error)
}

// CommitLog is the Journal of a broker.
type CommitLog struct {
	Store  *store.Store
	Engine *engine.Engine
	Config func() *config.Config
	Host   message.Host
	Tables *Log // nil in the Journal of that Log itself
	Fatal  func(error)
}

// Abort implements Journal.
func (c CommitLog) Abort(err error) { c.Fatal(err) }

var topicName = []byte(Topic)

// Append implements Journal. It bypasses the checks for overload, so that an administrator can
// still stop the producer that causes it.
func (c CommitLog) Append(body []byte, urgency Urgency) (Record, error) {
	batch := []store.Message{{
		Record: message.Record{Topic: topicName, Body: body, BodyCRC: message.BodyCRC(body), BornHost: c.Host, StoreHost: c.Host},
		Queue:  c.Store.Queue(Topic, 0).Sequence(), Accepted: true, Drains: true, Urgent: urgency != Periodic,
	}}
	if urgency == Synced {
		batch[0].Flag = message.FlagSynced
	}
	end := c.Store.Append(batch)
	c.Engine.Gate().Appended(end)
	c.Engine.WakeDispatcher()
	return Record{Start: batch[0].PhyOffset, End: end, Body: body}, batch[0].Err
}

// BodyBytesMax implements Journal. It leaves little of a small file unused.
func (c CommitLog) BodyBytesMax() int { return int(c.Store.SegmentBytes() / 4) }

// Records implements Journal.
func (c CommitLog) Records(topic string, from, end message.PhyOffset) iter.Seq2[*Record, error] {
	return func(yield func(*Record, error) bool) {
		var err error
		if topic == "" {
			err = c.readLog(from, end, yield)
		} else if q := c.Store.LookupQueue([]byte(topic), 0); q != nil {
			err = readQueue(q, from, yield)
		}
		if err != nil {
			yield(nil, err)
		}
	}
}

func (c CommitLog) readLog(from, end message.PhyOffset, yield func(*Record, error) bool) error {
	records := c.Store.Records(from)
	r := &Record{View: &records.View}
	for records.Next(end) {
		r.Start = r.View.PhyOffset
		r.End = records.Offset()
		r.Body = r.View.Body
		if !yield(r, nil) {
			return nil
		}
	}
	return records.Err()
}

func readQueue(q *store.Queue, from message.PhyOffset, yield func(*Record, error) bool) error {
	end := q.Max()
	first, err := q.Search(q.Min(), end, from)
	if err != nil {
		return err
	}
	var buf []byte
	var v message.View
	var r Record
	cursor := q.Cursor(first, end, make([]store.Unit, 256), store.Blocking)
	for cursor.Next() {
		u := *cursor.Unit()
		if u.Hidden() {
			continue
		}
		buf, err = q.ReadRecord(buf[:0], cursor.Offset(), u, &v)
		r = Record{Start: u.Phy, End: u.Phy + message.PhyOffset(u.Size), Body: v.Body, View: &v}
		if errors.Is(err, store.ErrNoRecord) || errors.Is(err, store.ErrOutOfRange) {
			r.Invalid = fmt.Errorf("%w: %w", ErrInvalid, err)
		} else if err != nil {
			return err
		}
		if !yield(&r, nil) {
			return nil
		}
	}
	return cursor.Err()
}

// Applied implements Journal.
func (c CommitLog) Applied() (message.PhyOffset, error) {
	end := c.Engine.Dispatched()
	if c.Tables == nil {
		return end, nil
	}
	return end, c.Tables.catchUpTo(end)
}

// Confirmed implements Journal.
func (c CommitLog) Confirmed() message.PhyOffset { return c.Store.Confirmed() }

// Holes implements Journal.
func (c CommitLog) Holes(from message.PhyOffset) (holes []Hole) {
	for _, r := range c.Store.HolesFrom(from) {
		holes = append(holes, Hole{Start: r.Phy, End: r.Phy + message.PhyOffset(r.Bytes), Unsynced: r.Kind == store.CorruptUnsynced})
	}
	return holes
}

// End implements Journal.
func (c CommitLog) End() message.PhyOffset { return c.Store.Wrote() }

// Await implements Journal.
func (c CommitLog) Await(end message.PhyOffset) error {
	cfg := c.Config()
	err := c.Engine.Gate().Wait(end, after(cfg.SyncFlushTimeout), after(cfg.SlaveTimeout))
	if errors.Is(err, engine.ErrSlaveTimeout) {
		return errors.New("too few replicas have confirmed the change within slaveTimeout")
	}
	return err
}

// Sync implements Journal.
func (c CommitLog) Sync(end message.PhyOffset) error {
	if c.Store.Flushed() >= end {
		return nil // also after the engine has stopped
	}
	return c.Engine.WaitDurable(end, after(c.Config().SyncFlushTimeout))
}

// Final implements Journal.
func (c CommitLog) Final(end message.PhyOffset) error {
	return c.Engine.Gate().WaitFinal(end, after(c.Config().SlaveTimeout))
}

// RetainFrom implements Journal.
func (c CommitLog) RetainFrom(first func() message.PhyOffset, save func()) {
	c.Store.RetainFrom(func() message.PhyOffset {
		// Save if the records that are needed begin before the newest log file, which is the only
		// file that retention never deletes. On a full disk, retention cannot wait for the next
		// periodic save to release an older file.
		end := c.Store.Wrote()
		if first() < end-end%message.PhyOffset(c.Store.SegmentBytes()) {
			save()
		}
		return first()
	})
}

func after(millis int64) time.Time { return time.Now().Add(time.Duration(millis) * time.Millisecond) }
