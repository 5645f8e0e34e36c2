// Package apachepop reads the unacknowledged POP messages that Apache RocketMQ 5.5.0 has left in a
// store.
//
// Apache RocketMQ commits a group's offset when it pops. What is unacknowledged below that offset
// is known only from checkpoints and acks, which wait in the timer queue until they are due and
// then move to the revive queues (PopReviveService). Ordered pops are in consumerOrderInfo.json.
package apachepop

import (
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/migrate/apachetimer"
	"peregrine/broker/state/statefile"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
)

const (
	reviveGroup   = "CID_RMQ_SYS_REVIVE_GROUP"
	orderInfoName = "consumerOrderInfo.json"

	// countMax is the most messages of one pop.
	countMax = 32
)

var (
	checkpointTags = []message.TagsCode{message.TagsCodeOf([]byte("ck"))}
	ackTags        = []message.TagsCode{message.TagsCodeOf([]byte("ack")), message.TagsCodeOf([]byte("bAck"))}
)

// Source is a store whose log is dispatched.
type Source struct {
	Dir     apachetimer.Dir
	Store   *store.Store
	Offsets *offsets.Table
	Logger  *slog.Logger
	// HasTimers is the result of Dir.WasUsed.
	HasTimers bool
	// Taken is the result of Marks at the last takeover.
	Taken Marks
}

// Marks hold, by "topic queue", how far Apache's queues were taken over.
type Marks map[string]message.QueueOffset

// Pop is the messages of one queue that a group has popped together.
type Pop struct {
	Group, Topic string // the topic may be a retry topic
	QueueID      message.QueueID
	Committed    message.QueueOffset // the group's offset
	Messages     []Message

	Ordered   bool   // it begins at Committed, with an unacknowledged message
	AttemptID string // of an ordered one
}

// Message is a delivery. Its numbers are not negative, and far from overflowing.
type Message struct {
	Offset             message.QueueOffset
	PopTime, Invisible message.Millis
	Repeats            int32
	Suspended          bool
	Acked              bool // only in an ordered Pop
}

// reviveKey is what a checkpoint and its acks have in common.
type reviveKey struct {
	Group   string              `json:"c"`
	Topic   string              `json:"t"`
	QueueID message.QueueID     `json:"q"`
	Start   message.QueueOffset `json:"so"`
	PopTime message.Millis      `json:"pt"`
}

// reviveRecord has the fields of PopCheckPoint, AckMsg and BatchAckMsg.
type reviveRecord struct {
	reviveKey
	Invisible message.Millis        `json:"it"`
	Count     int                   `json:"n"`
	Diffs     []message.QueueOffset `json:"d"`
	AckedBits int32                 `json:"bm"`
	Suspended bool                  `json:"sp"`
	Acked     message.QueueOffset   `json:"ao"`
	AckedList []message.QueueOffset `json:"aol"`
}

// checkpoint is a pop of Apache RocketMQ with the offsets that are not acknowledged.
type checkpoint struct {
	Message // but for its Offset
	open    []message.QueueOffset
}

// checkpoints holds those that have an open offset.
type checkpoints map[reviveKey]*checkpoint

// popped returns a Message with times that Apache RocketMQ has stored.
func popped(popTime, invisible message.Millis) Message {
	const far = 1 << 56
	return Message{PopTime: min(max(popTime, 0), far), Invisible: min(max(invisible, 0), far)}
}

// add merges a record with the given tag. It ignores anything else, as Apache RocketMQ does.
func (all checkpoints) add(tag string, body []byte) {
	var r reviveRecord
	if json.Unmarshal(body, &r) != nil {
		return
	}

	// A checkpoint can be read twice, from the timer queue and from a revive queue. The second must
	// not reopen what is acknowledged.
	c := all[r.reviveKey]
	switch {
	case tag == "ck" && c == nil:
		c = &checkpoint{Message: popped(r.PopTime, r.Invisible)}
		c.Suspended = r.Suspended
		for i := range min(max(r.Count, len(r.Diffs)), countMax) {
			// Without a list of distances, the offsets are consecutive.
			offset := r.Start + message.QueueOffset(i)
			if i < len(r.Diffs) {
				offset = r.Start + r.Diffs[i]
			}
			if r.AckedBits>>i&1 == 0 {
				c.open = append(c.open, offset)
			}
		}
		all[r.reviveKey] = c
	case c == nil:
		return // an ack whose checkpoint is handled or complete
	case tag == "ack":
		c.open = slices.DeleteFunc(c.open, func(offset message.QueueOffset) bool { return offset == r.Acked })
	case tag == "bAck":
		c.open = slices.DeleteFunc(c.open, func(offset message.QueueOffset) bool { return slices.Contains(r.AckedList, offset) })
	}
	if len(c.open) == 0 {
		delete(all, r.reviveKey)
	}
}

// queues returns the revive queues, and the timer queue if that may hold checkpoints.
func (s *Source) queues() (timers *store.Queue, revive []*store.Queue) {
	for q := range s.Store.Queues {
		if strings.HasPrefix(q.Topic(), topics.RevivePrefix) && q.Max() > 0 {
			revive = append(revive, q)
		}
	}

	// Read the timer queue only if Apache RocketMQ may have written to it. Otherwise it holds only
	// peregrine's timers, and reading it would slow every start.
	if s.HasTimers {
		timers = s.Store.LookupQueue([]byte(topics.TimerTopic), 0)
	}
	return timers, revive
}

func markName(q *store.Queue) string { return q.Topic() + " " + strconv.Itoa(int(q.ID())) }

// Marks returns those for the next takeover. While peregrine runs, no checkpoint is added.
func (s *Source) Marks() Marks {
	marks := Marks{}
	timers, queues := s.queues()
	if timers != nil && timers.Max() > 0 {
		queues = append(queues, timers)
	}
	for _, q := range queues {
		marks[markName(q)] = q.Max()
	}
	return marks
}

// scan calls visit for the records of q that have one of the tags, starting at from or after
// the last takeover. It leaves out the units that skip selects; skip may be nil.
func (s *Source) scan(
	q *store.Queue, from message.QueueOffset, tags []message.TagsCode, skip func(*store.Cursor) bool, visit func(string, *message.View),
) error {
	// An earlier takeover has the records before the mark, and their messages may be acknowledged
	// by now. A mark beyond the end is from a queue that has been replaced.
	if mark := s.Taken[markName(q)]; mark <= q.Max() {
		from = max(from, mark)
	}

	var buf []byte
	var v message.View
	c := q.Cursor(max(from, q.Min()), q.Max(), make([]store.Unit, 1024), store.Blocking)
	for c.Next() {
		u := c.Unit()

		// The tag in the unit saves reading other records, unless an ext address has taken its
		// place.
		hasOtherTag := !slices.Contains(tags, u.Tags) && !u.Tags.IsExtAddress()
		if u.Hidden() || hasOtherTag || (skip != nil && skip(&c)) {
			continue
		}
		var err error
		if buf, err = q.ReadRecord(buf[:0], c.Offset(), *u, &v); err == nil {
			tag, _ := message.GetProperty(v.Properties, message.PropertyTags)
			visit(string(tag), &v)
		} else if !errors.Is(err, store.ErrOutOfRange) && !errors.Is(err, store.ErrNoRecord) {
			return err
		}
	}
	if errors.Is(c.Err(), store.ErrOutOfRange) { // retention has overtaken the cursor
		return s.scan(q, c.Offset()+1, tags, skip, visit)
	}
	return c.Err()
}

// readCheckpoints returns the checkpoints that Apache RocketMQ has not handled. It reads each
// before its acks, so that only unacknowledged ones stay in memory.
func (s *Source) readCheckpoints() (checkpoints, error) {
	all := checkpoints{}
	timers, revive := s.queues()
	scanRevive := func(tags []message.TagsCode) (err error) {
		for _, q := range revive {
			from, ok := s.Offsets.Query([]byte(reviveGroup), []byte(q.Topic()), q.ID())
			if ok {
				from++ // this group commits the last offset that it has handled
			}
			err = errors.Join(err, s.scan(q, from, tags, nil, func(tag string, v *message.View) { all.add(tag, v.Body) }))
		}
		return err
	}

	if err := scanRevive(checkpointTags); err != nil {
		return nil, err
	}
	if timers != nil {
		if err := s.readTimerQueue(timers, revive, all); err != nil {
			return nil, err
		}
	}
	return all, scanRevive(ackTags)
}

// readTimerQueue adds the checkpoints and acks that Apache RocketMQ has put into the timer queue.
func (s *Source) readTimerQueue(timers *store.Queue, revive []*store.Queue, all checkpoints) error {
	// If Apache's checkpoint file is missing, progress is zero and no timer counts as delivered.
	progress, _, err := s.Dir.Checkpoint()
	if err != nil {
		return err
	}

	// Up to listed, read only the records that Apache's timer log names as pending. A single long
	// retry can be followed by millions of records that Apache is done with.
	pending := map[message.PhyOffset]bool{}
	first := store.Unlimited
	listed := s.Dir.EachPending(s.Store, func(phy message.PhyOffset, isPop bool) bool {
		if isPop || len(revive) == 0 {
			pending[phy] = true
			first = min(first, phy)
		}
		return len(revive) > 0 // without a revive queue, all checkpoints are pending
	})
	from, err := timers.Search(timers.Min(), timers.Max(), first)
	if err != nil {
		return err
	}
	isDone := func(c *store.Cursor) bool { return len(revive) > 0 && c.Offset() < listed && !pending[c.Unit().Phy] }

	return s.scan(timers, min(from, listed), slices.Concat(checkpointTags, ackTags), isDone, func(tag string, v *message.View) {
		target, _ := message.GetProperty(v.Properties, message.PropertyRealTopic)
		text, _ := message.GetProperty(v.Properties, message.PropertyTimerOutMs)
		due, err := strconv.ParseInt(string(text), 10, 64)
		delivered := err == nil && due < int64(progress.ReadTime) && v.QueueOffset < progress.QueueOffset

		// Take only the records that are addressed to a revive topic, since a producer's timer can
		// have the same tags. Skip a checkpoint that Apache has already delivered: it is in a
		// revive queue, whose offset tells whether Apache has handled it. An ack is valid wherever
		// it is found.
		if strings.HasPrefix(string(target), topics.RevivePrefix) && (tag != "ck" || !delivered) {
			all.add(tag, v.Body)
		}
	})
}

// orderInfo is the batch of one queue (ConsumerOrderInfoManager.OrderInfo).
type orderInfo struct {
	PopTime   message.Millis                         `json:"popTime"`
	Invisible message.Millis                         `json:"i"`
	Offsets   []message.QueueOffset                  `json:"o"` // the first, then distances from it
	Visible   map[message.QueueOffset]message.Millis `json:"ot"`
	Counts    map[message.QueueOffset]int32          `json:"oc"`
	AckedBits int64                                  `json:"cm"`
	AttemptID string                                 `json:"a"`
}

// orderTable holds batches by topic@group and queue.
type orderTable map[string]map[message.QueueID]orderInfo

func parseOrderInfo(data []byte) (orderTable, error) {
	var file struct {
		Table orderTable `json:"table"`
	}
	_, err := statefile.Decode(data, &file)
	return file.Table, err
}

// messages returns the batch in a queue with these offsets. It returns nothing unless
// the first unacknowledged message is the committed one; the queue then continues from there.
func (o *orderInfo) messages(committed, end message.QueueOffset) (batch []Message) {
	for i, offset := range o.Offsets[:min(len(o.Offsets), countMax)] {
		if i > 0 {
			offset += o.Offsets[0]
		}
		acked := o.AckedBits>>i&1 != 0
		switch {
		case len(batch) == 0 && acked:
			continue // a batch starts with an unacknowledged message
		case offset >= end:
			return nil // the queue has lost the message
		case len(batch) == 0 && offset != committed:
			// Apache RocketMQ saves the offsets and the batches in separate files, and here they
			// disagree.
			return nil
		case len(batch) > 0 && offset <= batch[len(batch)-1].Offset:
			return nil // corrupt: the offsets must increase
		}

		m := popped(o.PopTime, o.Invisible)
		if visible, changed := o.Visible[offset]; changed {
			m = popped(o.PopTime, visible-o.PopTime)
		}
		m.Offset = offset
		m.Acked = acked
		// The count is capped so that further deliveries cannot overflow it.
		m.Repeats = min(max(o.Counts[offset], 0), math.MaxInt32/2)
		batch = append(batch, m)
	}
	return batch
}

// position returns a group's committed offset and the end of the queue. ok is false if either is
// missing.
func (s *Source) position(group, topic string, id message.QueueID) (committed, end message.QueueOffset, ok bool) {
	committed, ok = s.Offsets.Query([]byte(group), []byte(topic), id)
	if q := s.Store.LookupQueue([]byte(topic), id); ok && q != nil {
		return min(committed, q.Max()), q.Max(), true
	}
	return 0, 0, false
}

// Read returns the ordered pops, and then the others from the oldest on. It changes nothing.
func (s *Source) Read() ([]Pop, error) {
	pops, err := s.readOrdered()
	if err != nil {
		return nil, err
	}
	all, err := s.readCheckpoints()
	if err != nil {
		return nil, err
	}
	for _, key := range slices.SortedFunc(maps.Keys(all), compareReviveKeys) {
		committed, _, ok := s.position(key.Group, key.Topic, key.QueueID)
		if !ok {
			continue
		}
		p := Pop{Group: key.Group, Topic: key.Topic, QueueID: key.QueueID, Committed: committed}
		for _, offset := range all[key].open {
			// Messages from the committed offset on are delivered in any case.
			if offset >= 0 && offset < committed {
				m := all[key].Message
				m.Offset = offset
				p.Messages = append(p.Messages, m)
			}
		}
		pops = append(pops, p)
	}
	return pops, nil
}

func (s *Source) configDir() string { return filepath.Join(s.Dir.Root, "config") }

func (s *Source) readOrdered() (pops []Pop, _ error) {
	var table orderTable
	_, err := statefile.New(s.Dir.FS, filepath.Join(s.configDir(), orderInfoName), s.Logger).Load(func(data []byte) (err error) {
		if table, err = parseOrderInfo(data); err != nil {
			table = nil // a corrupt file may have filled it in part
		}
		return err
	})
	for name, queues := range table {
		topic, group, _ := strings.Cut(name, "@")
		for id, info := range queues {
			committed, end, ok := s.position(group, topic, id)
			if batch := info.messages(committed, end); ok && batch != nil {
				pops = append(pops, Pop{Group: group, Topic: topic, QueueID: id, Committed: committed, Messages: batch,
					Ordered: true, AttemptID: info.AttemptID})
			}
		}
	}
	return pops, err
}

func compareReviveKeys(a, b reviveKey) int {
	return slices.Compare([]int64{int64(a.PopTime), int64(a.Start)}, []int64{int64(b.PopTime), int64(b.Start)})
}

// Finish keeps Apache RocketMQ, if it runs again, from acting on what was taken over. The
// caller must have saved that.
func (s *Source) Finish() error {
	// With these offsets, Apache's revive service counts all checkpoints as handled.
	_, revive := s.queues()
	for _, q := range revive {
		s.Offsets.Set(reviveGroup, q.Topic(), q.ID(), q.Max()-1)
	}
	if err := s.Offsets.Persist(); err != nil {
		return err
	}

	// Remove the backup first. If a crash left only the backup, the next start would load its older
	// batches.
	for _, name := range []string{orderInfoName + ".bak", orderInfoName} {
		if err := s.Dir.FS.Remove(filepath.Join(s.configDir(), name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return s.Dir.FS.SyncDir(s.configDir())
}
