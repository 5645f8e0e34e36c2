package pop

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"io/fs"
	"maps"
	"math"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/statefile"
	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/wire"
)

// Apache RocketMQ commits a group's offset when it pops. What is unacknowledged below that offset
// is known only from checkpoints and acks, which wait in the timer queue until they are due and
// then move to the revive queues (PopReviveService). Ordered pops are in consumerOrderInfo.json.
const (
	reviveGroup    = "CID_RMQ_SYS_REVIVE_GROUP"
	orderInfoName  = "consumerOrderInfo.json"
	timercheckName = "timercheck"
	timerLogName   = "timerlog"
)

var (
	checkpointTags = []message.TagsCode{message.TagsCodeOf([]byte("ck"))}
	ackTags        = []message.TagsCode{message.TagsCodeOf([]byte("ack")), message.TagsCodeOf([]byte("bAck"))}
)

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
	lease
	open []message.QueueOffset
}

// checkpoints holds those that have an open offset.
type checkpoints map[reviveKey]*checkpoint

// apacheLease returns the lease for times that Apache RocketMQ has stored.
func apacheLease(popTime, invisible message.Millis) lease {
	const far = 1 << 56 // within what parseRecord accepts, or the snapshot would be unreadable
	popTime, invisible = min(max(popTime, 0), far), min(max(invisible, 0), far)
	return lease{popTime: popTime, invisible: invisible, due: popTime + invisible}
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
		c = &checkpoint{lease: apacheLease(r.PopTime, r.Invisible)}
		if r.Suspended {
			c.flags = flagSuspended
		}
		for i := range min(max(r.Count, len(r.Diffs)), CountMax) {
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

// hasApacheTimers reports whether the timer service of Apache RocketMQ may have used the directory.
func (s *Service) hasApacheTimers() bool {
	_, check := s.o.FS.Stat(filepath.Join(s.o.Dir, timercheckName))
	_, log := s.o.FS.Stat(filepath.Join(s.o.Config.StorePathRootDir, timerLogName))
	return !errors.Is(check, fs.ErrNotExist) || !errors.Is(log, fs.ErrNotExist)
}

// apacheQueues returns the revive queues, and the timer queue if that may hold checkpoints.
func (s *Service) apacheQueues() (timers *store.Queue, revive []*store.Queue) {
	for q := range s.o.Store.Queues {
		if strings.HasPrefix(q.Topic(), topics.RevivePrefix) && q.Max() > 0 {
			revive = append(revive, q)
		}
	}

	// Otherwise the queue holds only this broker's timers, and reading it would slow every start.
	if s.file.apacheTimers {
		timers = s.o.Store.LookupQueue([]byte(topics.TimerTopic), 0)
	}
	return timers, revive
}

func markName(q *store.Queue) string { return q.Topic() + " " + strconv.Itoa(int(q.ID())) }

// importedNow returns the marks for a snapshot. While this broker runs, no checkpoint is added.
func (s *Service) importedNow() importMarks {
	marks := importMarks{}
	timers, queues := s.apacheQueues()
	if timers != nil && timers.Max() > 0 {
		queues = append(queues, timers)
	}
	for _, q := range queues {
		marks[markName(q)] = q.Max()
	}
	return marks
}

// scanApache calls visit for the records of q that have one of the tags, starting at from or after
// the last takeover.
func (s *Service) scanApache(q *store.Queue, from message.QueueOffset, tags []message.TagsCode, visit func(string, *message.View)) error {
	// An earlier takeover has the records before the mark, and their messages may be acknowledged
	// by now. A mark beyond the end is from a queue that has been replaced.
	if mark := s.file.imported[markName(q)]; mark <= q.Max() {
		from = max(from, mark)
	}

	var buf []byte
	var v message.View
	c := q.Cursor(max(from, q.Min()), q.Max(), make([]store.Unit, 1024), store.Blocking)
	for c.Next() {
		u := c.Unit()

		// The tag in the unit saves reading other records, unless an ext address has taken its
		// place.
		if u.Hidden() || !slices.Contains(tags, u.Tags) && !u.Tags.IsExtAddress() {
			continue
		}
		var err error
		if buf, err = q.ReadRecord(buf[:0], c.Offset(), *u, &v); err == nil {
			tag, _ := message.GetProperty(v.Properties, message.PropertyTags)
			visit(string(tag), &v)
		} else if !isMissing(err) {
			return err
		}
	}
	if errors.Is(c.Err(), store.ErrOutOfRange) { // retention has overtaken the cursor
		return s.scanApache(q, c.Offset()+1, tags, visit)
	}
	return c.Err()
}

// readCheckpoints returns the checkpoints that Apache RocketMQ has not handled. It reads each
// before its acks, so that only unacknowledged ones stay in memory.
func (s *Service) readCheckpoints() (checkpoints, error) {
	all := checkpoints{}
	timers, revive := s.apacheQueues()
	scanRevive := func(tags []message.TagsCode) (err error) {
		for _, q := range revive {
			from, ok := s.o.Offsets.Query([]byte(reviveGroup), []byte(q.Topic()), q.ID())
			if ok {
				from++ // this group commits the last offset that it has handled
			}
			err = errors.Join(err, s.scanApache(q, from, tags, func(tag string, v *message.View) { all.add(tag, v.Body) }))
		}
		return err
	}

	if err := scanRevive(checkpointTags); err != nil {
		return nil, err
	}
	if timers != nil {
		if err := s.readTimerQueue(timers, all); err != nil {
			return nil, err
		}
	}
	return all, scanRevive(ackTags)
}

// readTimerQueue adds the checkpoints and acks that Apache RocketMQ has put into the timer queue.
func (s *Service) readTimerQueue(timers *store.Queue, all checkpoints) error {
	// Apache's TimerCheckpoint says that it has delivered the timers that are due before readTime
	// and have an offset below enqueued. Without the file, none counts as delivered.
	var readTime int64
	var enqueued message.QueueOffset
	if data, err := sysio.ReadFile(s.o.FS, filepath.Join(s.o.Dir, timercheckName)); len(data) >= 32 {
		be := binary.BigEndian
		readTime = int64(be.Uint64(data))
		enqueued = message.QueueOffset(min(be.Uint64(data[16:]), be.Uint64(data[24:])))
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	return s.scanApache(timers, 0, slices.Concat(checkpointTags, ackTags), func(tag string, v *message.View) {
		target, _ := message.GetProperty(v.Properties, message.PropertyRealTopic)
		text, _ := message.GetProperty(v.Properties, message.PropertyTimerOutMs)
		due, err := strconv.ParseInt(string(text), 10, 64)
		delivered := err == nil && due < readTime && v.QueueOffset < enqueued

		// A producer's timer can have the same tags, but not this destination. A delivered
		// checkpoint is in a revive queue, whose offset tells whether Apache has handled it. An ack
		// is true wherever it is found.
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
	data, err := statefile.Standard(data)
	if err == nil {
		err = json.Unmarshal(data, &file)
	}
	return file.Table, err
}

// entries returns what builds the batch in a queue with these offsets. It returns nothing unless
// the first unacknowledged message is the committed one; the queue then continues from there.
func (o *orderInfo) entries(id message.QueueID, committed, end message.QueueOffset) (entries []entry) {
	for i, offset := range o.Offsets[:min(len(o.Offsets), CountMax)] {
		if i > 0 {
			offset += o.Offsets[0]
		}
		acked := o.AckedBits>>i&1 != 0
		switch {
		case len(entries) == 0 && acked:
			continue // a batch starts with an unacknowledged message
		case offset >= end:
			return nil // the queue has lost the message
		case len(entries) == 0 && offset != committed:
			return nil // Apache saves the two files separately, and they disagree
		case len(entries) > 0 && offset <= entries[len(entries)-1].offset:
			return nil // corrupt: the offsets must increase
		case len(entries) == 0:
			entries = append(entries, entry{op: opSeek, id: id, offset: offset})
		}

		e := entry{op: opDeliver, id: id, offset: offset, lease: apacheLease(o.PopTime, o.Invisible)}
		if visible, changed := o.Visible[offset]; changed {
			e.lease = apacheLease(o.PopTime, visible-o.PopTime)
		}
		e.flags = flagOrdered
		e.repeats = min(max(o.Counts[offset], 0), math.MaxInt32/2) // leaves room to count on
		if acked {
			e.flags |= flagAcked
		}
		entries = append(entries, e)
	}
	if len(entries) > 0 && len(o.AttemptID) <= attemptIDBytesMax {
		entries = append(entries, entry{op: opAttempt, id: id, attempt: o.AttemptID})
	}
	return entries
}

// position returns a group's committed offset and the end of the queue. ok is false if either is
// missing.
func (s *Service) position(group, topic string, id message.QueueID) (committed, end message.QueueOffset, ok bool) {
	committed, ok = s.o.Offsets.Query([]byte(group), []byte(topic), id)
	if q := s.o.Store.LookupQueue([]byte(topic), id); ok && q != nil {
		return min(committed, q.Max()), q.Max(), true
	}
	return 0, 0, false
}

// takeOver adds the deliveries that Apache RocketMQ has left, and reports whether there were any.
// They keep their handles and times.
func (s *Service) takeOver(now message.Millis) (bool, error) {
	var table orderTable
	if _, err := statefile.New(s.o.FS, filepath.Join(s.o.Dir, orderInfoName), s.o.Logger).Load(func(data []byte) (err error) {
		if table, err = parseOrderInfo(data); err != nil {
			table = nil // a corrupt file may have filled it in part
		}
		return err
	}); err != nil {
		return false, err
	}
	all, err := s.readCheckpoints()
	if err != nil {
		return false, err
	}

	// The batches come first: each begins with a seek, which would forget other deliveries.
	ordered, others := 0, 0
	for name, queues := range table {
		topic, group, _ := strings.Cut(name, "@")
		for id, info := range queues {
			if committed, end, ok := s.position(group, topic, id); ok {
				if entries := info.entries(id, committed, end); entries != nil {
					s.applyAll(subKey{group, topic}, entries)
					ordered++
				}
			}
		}
	}
	// In this order deliveries are appended, and the latest pop of a message wins.
	for _, key := range slices.SortedFunc(maps.Keys(all), compareReviveKeys) {
		others += s.adopt(key, all[key])
	}
	if ordered+others == 0 {
		return false, nil
	}

	// The saved offsets are Apache's, which are past the deliveries that were just added.
	s.each(func(sub *subscription) { sub.resume(trustNone, now, false) })
	s.o.Logger.Info("took over unacknowledged POP messages from Apache RocketMQ", "messages", others, "orderedQueues", ordered)
	return true, nil
}

func compareReviveKeys(a, b reviveKey) int {
	return slices.Compare([]int64{int64(a.PopTime), int64(a.Start)}, []int64{int64(b.PopTime), int64(b.Start)})
}

// adopt adds the deliveries of a checkpoint and returns their number. Messages from the committed
// offset on need none: they are delivered in any case.
func (s *Service) adopt(key reviveKey, c *checkpoint) (n int) {
	committed, _, ok := s.position(key.Group, key.Topic, key.QueueID)
	if !ok {
		return 0
	}
	topic, retry := wire.PopBaseTopic(key.Group, key.Topic)
	sub := s.lock(subKey{key.Group, topic}, true)
	defer sub.mu.Unlock()

	if sub.queue(retry, key.QueueID) == nil {
		sub.apply(&entry{op: opSeek, retry: retry, id: key.QueueID, offset: committed})
	}
	q := sub.queue(retry, key.QueueID)

	// A queue's ordered deliveries must be its last; see queue.deliveries.
	for _, offset := range c.open {
		if batch := q.batch(); offset >= 0 && offset < min(committed, q.next) && (len(batch) == 0 || offset < batch[0].offset) {
			sub.apply(&entry{op: opDeliver, retry: retry, id: q.id, offset: offset, lease: c.lease})
			n++
		}
	}
	return n
}

// finishTakeOver keeps Apache RocketMQ, if it runs again, from acting on what was taken over. The
// snapshot must have it.
func (s *Service) finishTakeOver() error {
	// With these offsets, Apache's revive service counts all checkpoints as handled.
	_, revive := s.apacheQueues()
	for _, q := range revive {
		s.o.Offsets.Set(reviveGroup, q.Topic(), q.ID(), q.Max()-1)
	}
	if err := s.o.Offsets.Persist(); err != nil {
		return err
	}

	// The backup goes first. If a crash left it alone, its older batches would be loaded.
	for _, name := range []string{orderInfoName + ".bak", orderInfoName} {
		if err := s.o.FS.Remove(filepath.Join(s.o.Dir, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return s.o.FS.SyncDir(s.o.Dir)
}
