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

// Record is one record of the topic. It is in the log from Start to End.
type Record struct {
	Start, End message.PhyOffset
	Body       []byte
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

// Journal is where a Log keeps its records.
type Journal interface {
	// Append stores a record.
	Append(body []byte, urgency Urgency) (Record, error)
	// BodyBytesMax returns a size of body that Append accepts.
	BodyBytesMax() int
	// Records yields the confirmed records that begin at or after an offset. A Body is valid until
	// the next one. An error ends the sequence, unless it matches ErrInvalid.
	Records(from message.PhyOffset) iter.Seq2[Record, error]
	// Holes returns the confirmed ranges at or after an offset that recovery has skipped, in order.
	Holes(from message.PhyOffset) []Hole
	// End returns the end of the CommitLog.
	End() message.PhyOffset
	// Await, Sync and Final block until the log before end may be acknowledged, is on this broker's
	// disk, and cannot be truncated by a failover.
	Await(end message.PhyOffset) error
	Sync(end message.PhyOffset) error
	Final(end message.PhyOffset) error
	// RetainFrom keeps the log from the offset that first returns. It may call save to move that.
	RetainFrom(first func() message.PhyOffset, save func() error)
}

// CommitLog is the Journal of a broker. All fields are required.
type CommitLog struct {
	Store  *store.Store
	Engine *engine.Engine
	Config func() *config.Config
	Host   message.Host
}

var topicName = []byte(Topic)

// Append implements Journal. It bypasses the checks for overload, so that an administrator can
// still stop the producer that causes it.
func (c CommitLog) Append(body []byte, urgency Urgency) (Record, error) {
	batch := []store.Message{{
		Record: message.Record{Topic: topicName, Body: body, BodyCRC: message.BodyCRC(body), BornHost: c.Host, StoreHost: c.Host},
		Queue:  c.Store.Queue(Topic, 0).Sequence(), Accepted: true, Urgent: urgency != Periodic,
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
func (c CommitLog) Records(from message.PhyOffset) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		q := c.Store.LookupQueue(topicName, 0)
		if q == nil {
			return
		}
		end := q.Max()
		first, err := q.Search(q.Min(), end, from)
		if err != nil {
			yield(Record{}, err)
			return
		}
		var buf []byte
		var v message.View
		cursor := q.Cursor(first, end, make([]store.Unit, 64), store.Blocking)
		for cursor.Next() {
			u := *cursor.Unit()
			if u.Hidden() {
				continue
			}
			buf, err = q.ReadRecord(buf[:0], cursor.Offset(), u, &v)
			if errors.Is(err, store.ErrNoRecord) || errors.Is(err, store.ErrOutOfRange) {
				err = fmt.Errorf("%w: %w", ErrInvalid, err)
			}
			if !yield(Record{Start: u.Phy, End: u.Phy + message.PhyOffset(u.Size), Body: v.Body}, err) {
				return
			}
		}
		if err := cursor.Err(); err != nil {
			yield(Record{}, err)
		}
	}
}

// Holes implements Journal.
func (c CommitLog) Holes(from message.PhyOffset) (holes []Hole) {
	for _, r := range c.Store.HolesFrom(from) {
		if end := r.Phy + message.PhyOffset(r.Bytes); end <= c.Store.Confirmed() {
			holes = append(holes, Hole{Start: r.Phy, End: end, Unsynced: r.Kind == store.CorruptUnsynced})
		}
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
		return errors.New("too few replicas have reported it within slaveTimeout")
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
func (c CommitLog) RetainFrom(first func() message.PhyOffset, save func() error) {
	c.Store.RetainFrom(func() message.PhyOffset {
		// The newest file is never deleted. For any other, a full disk must not wait for the
		// scheduler, which also reports a save that fails.
		end := c.Store.Wrote()
		if first() < end-end%message.PhyOffset(c.Store.SegmentBytes()) {
			_ = save()
		}
		return first()
	})
}

func after(millis int64) time.Time { return time.Now().Add(time.Duration(millis) * time.Millisecond) }
