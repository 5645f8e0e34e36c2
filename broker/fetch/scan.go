package fetch

import (
	"cmp"
	"errors"

	"peregrine/broker/tables/topics"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Result is the outcome of a Scan. Reuse it: it also holds the scratch space.
type Result struct {
	Status   Status
	Code     wire.ResponseCode
	Next     message.QueueOffset // where the next pull starts
	Min, Max message.QueueOffset // bounds of the queue
	Messages int
	Bytes    int // total size of the records
	// Suggested is the id of the broker that the consumer should pull from next.
	Suggested int64

	// Mapped holds the records of a NonBlocking scan; adjacent ones share a slice. The slices point
	// into the log's mapping, which is not pinned. Write or copy them before waiting for anything.
	Mapped [][]byte
	// Copied is the buffer that a Blocking scan appends the records to. The caller owns and resets
	// it.
	Copied []byte

	units    [unitsPerRead]store.Unit
	parts    []part
	old      bool                 // the last unit is outside the memory window
	work     int                  // see filterWorkMax
	reader   *store.MessageReader // of a scan with an SQL92 filter
	consumer store.Consumer       // of a Blocking scan
	statsKey []byte
}

// ErrTooLarge means that the next message exceeds Request.MaxBytes. Result.Bytes is its size.
var ErrTooLarge = errors.New("fetch: the next message is larger than the memory reserved for the pull response")

// BatchBytes returns the size limit of a result with more than one message.
func (s *Service) BatchBytes() int {
	cfg := s.config.Load()
	return min(max(cfg.MaxTransferBytesOnMessageInMemory, cfg.MaxTransferBytesOnMessageInDisk, 1), pullBodyMax)
}

// Scan reads the messages of an accepted request, in commit log format, into res. If an
// administrator has reset the group's offset, it returns that offset instead.
//
// A NonBlocking scan is safe on an event loop. Its only error is store.ErrWouldBlock: repeat it as
// Blocking on another goroutine. A Blocking scan validates each record and skips corrupt ones.
// Only a Blocking scan evaluates an SQL92 filter. It waits neither for a tier nor for the log's
// disk; see store.Pending.
//
// hot: 0 allocs in NonBlocking mode.
func (s *Service) Scan(r *Request, mode store.ReadMode, res *Result) error {
	if r.pending != nil {
		return store.ErrWouldBlock
	}
	start := len(res.Copied)
	err := s.scan(r, mode, res)
	// If retention deleted the units during the read, the queue has a new minimum.
	for tries := 1; err != nil && errors.Is(err, store.ErrOutOfRange) && tries < scanAttemptsMax; tries++ {
		res.Copied = res.Copied[:start]
		err = s.scan(r, mode, res)
	}
	res.Code = res.Status.code(r.Offset)
	res.Suggested = 0 // the master
	if s.config.Load().SlaveReadEnable {
		s.suggestBroker(r, res)
	}
	return err
}

// IsRecent reports whether r begins among the newest units of its queue, at a record that is in
// memory. Such a pull may need a Blocking scan, as for an SQL92 filter, but should not wait behind
// the pulls of old messages. A pull whose filter has yet to be parsed counts as recent. res is
// scratch space.
//
// hot: 0 allocs.
func (s *Service) IsRecent(r *Request, res *Result) bool {
	if r.queue == nil || r.Offset < 0 || r.Offset >= r.queue.Max() {
		return true
	}
	n, _ := r.queue.Units(res.units[:1], r.Offset)
	phy := res.units[0].Phy
	return n > 0 && s.store.IsHot(phy) && s.store.CommitLog().IsResident(phy, phy+1)
}

// AskAgain sets res to a result without messages, after which the consumer repeats its pull at once
// and from the same offset.
func (r *Request) AskAgain(res *Result) {
	res.reset(r.queue)
	res.Status = StatusNoMatchedMessage
	res.Code = wire.ResponsePullRetryImmediately
	res.Next = r.Offset
	res.Suggested = 0 // the master
}

// suggestBroker tells the consumer which replica to pull from next
// (PullMessageProcessor.composeResponseHeader).
//
// hot: 0 allocs.
func (s *Service) suggestBroker(r *Request, res *Result) {
	slave := s.slave.Load()
	switch {
	case slave && res.Code == wire.ResponsePullOffsetMoved:
		// The offset is outside this slave's queue, but may be valid on the master, whose queue can
		// be longer at either end. So tell the consumer to retry with the same offset. If it moved
		// to the slave's offset, it would repeat or skip messages.
		res.Code = wire.ResponsePullRetryImmediately
		res.Next = r.Offset
	case res.old && res.Messages > 0:
		// A consumer that reads from the disk would evict the master's recent pages.
		res.Suggested = r.group.Config().WhichBrokerWhenConsumeSlowly
	case !slave:
		res.Suggested = r.group.Config().BrokerID
	}
}

// hot: 0 allocs in NonBlocking mode.
func (s *Service) scan(r *Request, mode store.ReadMode, res *Result) error {
	res.reset(r.queue)
	// Do not hand an offset reset to a pull that was held. Its member may have lost the queue in a
	// rebalance meanwhile, and would ignore the response, so the reset would be lost. Ask for a new
	// pull instead, which only the queue's owner sends.
	if r.wasHeld && s.offsets.ResetPending(r.group.NameBytes(), r.topic.NameBytes(), r.id) {
		res.Status = StatusResetPending
		res.Next = r.Offset
		return nil
	}
	// A consumer keeps its position in memory, so a response is how a reset reaches it.
	if offset, ok := s.offsets.TakeReset(r.group.NameBytes(), r.topic.NameBytes(), r.id); ok {
		res.Status = StatusOffsetReset
		res.Next = offset
		return nil
	}
	// An orderly consumer of the Java client 4.9.4 pulls at offset -1 if its query of the group's
	// offset has timed out. Correct that to the group's offset. If it were corrected to the start
	// of the queue, the consumer would commit that start, and its group would repeat the whole
	// queue.
	if r.Offset < 0 {
		if offset, ok := s.offsets.Query(r.group.NameBytes(), r.topic.NameBytes(), r.id); ok {
			res.Status = StatusOffsetReset
			res.Next = offset
			return nil
		}
	}
	if r.queue.Compacted() != nil {
		return s.scanCompacted(r, mode, res)
	}
	if res.outOfRange(r, res.Min) {
		return nil
	}
	return s.read(r, mode, s.store.Wrote()-message.PhyOffset(s.MemoryWindow()), res)
}

// reset empties the result of an earlier scan, except for Copied.
//
// hot: 0 allocs.
func (res *Result) reset(q *store.Queue) {
	res.Min = q.First()
	res.Max = q.Max()
	res.Messages = 0
	res.Bytes = 0
	res.parts = res.parts[:0]
	res.Mapped = res.Mapped[:0]
	res.work = 0
}

// outOfRange reports whether r is outside the offsets from lowest to Max, and if so sets Status and
// Next.
//
// hot: 0 allocs.
func (res *Result) outOfRange(r *Request, lowest message.QueueOffset) bool {
	switch {
	case res.Max == 0:
		res.Status = StatusNoMessageInQueue
		res.Next = 0
	case r.Offset < lowest:
		res.Status = StatusOffsetTooSmall
		res.Next = res.Min
	case r.Offset == res.Max && r.skipped && r.Suspend == 0:
		// The pull has skipped to here and then waited in vain. Its consumer asked for an earlier
		// offset, and gets what it would have got without the wait.
		res.Status = StatusNoMatchedMessage
		res.Next = r.Offset
	case r.Offset == res.Max:
		res.Status = StatusOffsetOverflowOne
		res.Next = r.Offset
	case r.Offset > res.Max:
		res.Status = StatusOffsetOverflowBadly
		res.Next = res.Max
	default:
		return false
	}
	return true
}

// read fills res from an offset within the queue. Records before memoryFrom count as on disk.
//
// hot: 0 allocs in NonBlocking mode.
func (s *Service) read(r *Request, mode store.ReadMode, memoryFrom message.PhyOffset, res *Result) error {
	// An expression comes from a client, and may take too long for an event loop.
	if mode == store.NonBlocking && r.filter.IsSQL() {
		return store.ErrWouldBlock
	}
	if mode == store.NonBlocking && r.Restricted && topics.MayBeShared(r.topic.NameBytes()) {
		// Several groups can share this retry topic, so each record must be checked for its group.
		// Only a Blocking scan looks into the records.
		return store.ErrWouldBlock
	}
	res.Status = StatusNoMatchedMessage
	err := s.collect(r, mode, memoryFrom, res)
	if err != nil && respondsAheadOfFetch(r, mode, res, err) {
		store.ChargeFetch(err, r.Account)
		err = nil
	}
	if res.Messages == 0 {
		return err
	}
	// After ErrWouldBlock, what is in memory goes first, and the next pull continues on disk.
	if err != nil && err != store.ErrWouldBlock {
		return err
	}
	res.Status = StatusFound
	return s.mapParts(res)
}

// mapParts fills in res.Mapped. A Blocking scan has no parts.
//
// hot: 0 allocs once res.Mapped has grown.
func (s *Service) mapParts(res *Result) error {
	for _, p := range res.parts {
		// The kernel may have evicted even recent pages. Writing one to the socket would stop the
		// event loop, with all its connections, until the disk has read it.
		if !s.store.CommitLog().IsResident(p.from, p.end()) {
			return store.ErrWouldBlock
		}
		data := s.store.Slice(p.from, p.size)
		if data == nil {
			return store.ErrWouldBlock // a Blocking scan finds out why, such as a deleted file
		}
		res.Mapped = append(res.Mapped, data)
	}
	return nil
}

// collect adds matching records to res until it is full, and sets res.Next to the first unit that
// was neither added nor skipped.
//
// hot: 0 allocs in NonBlocking mode.
func (s *Service) collect(r *Request, mode store.ReadMode, memoryFrom message.PhyOffset, res *Result) (err error) {
	cfg := s.config.Load()
	wanted := max(min(r.Count, max(cfg.MaxTransferCountOnMessageInMemory, cfg.MaxTransferCountOnMessageInDisk)), 1)
	// Without a bound, a filter that matches nothing would walk the whole queue in one pull.
	scanMax := message.QueueOffset(min(max(cfg.MaxFilterMessageSize/unitBytes, wanted), scanUnitsMax))
	c := r.queue.Cursor(r.Offset, min(res.Max, r.Offset+scanMax), res.units[:], mode)
	c.Expect(wanted + 1) // usually every unit matches, and one more shows that the result is full
	if mode == store.Blocking {
		res.consumer = store.Consumer{Group: r.group.Name(), Conn: uint64(r.Conn), Account: r.Account, Tags: r.filter, Count: wanted}
		c.ReadFor(&res.consumer)
	}
	if r.filter.IsSQL() {
		res.reader = &store.MessageReader{Consumer: &res.consumer}
	}

	for c.Next() {
		u, messages := c.Unit(), 1
		if u.Hidden() { // inside a batch record, or in place of a corrupt one
			var more bool
			messages, more = s.hiddenMessages(r, &c)
			if !more {
				break
			}
			if messages == 0 {
				continue
			}
		}
		if !r.filter.Match(u.Tags) {
			if res.Messages >= wanted {
				// The result is full, so stop here instead of skipping further messages, as Apache
				// RocketMQ does. The next pull skips this message.
				break
			}
			continue
		}
		res.old = u.Phy < memoryFrom
		if res.reader != nil { // SQL92 selects single messages, whose size the limits below need
			*u, err = res.reader.Resolve(r.queue, c.Offset(), *u)
			if err != nil {
				break
			}
			if u.Hidden() {
				continue
			}
		}
		if res.full(cfg, wanted, messages, int(u.Size), cmp.Or(r.QuotaBytes, pullBodyMax)) {
			break
		}
		if err = s.add(r, mode, &c, messages, res); err != nil {
			break
		}
	}

	res.Next = c.Offset()
	res.Max = max(res.Max, c.Offset()) // a response must not point past the end that it reports
	// Drop the reader, which holds a record. res lives as long as its goroutine, and would keep
	// that record in memory.
	res.reader = nil
	if err != nil {
		return err
	}
	return c.Err()
}

// full reports whether a record of this many messages and bytes must be left to the next pull
// (DefaultMessageStore.isTheBatchFull).
//
// hot: 0 allocs.
func (res *Result) full(cfg *config.Config, wanted, messages, size, quotaBytes int) bool {
	if res.work >= filterWorkMax {
		return true // other pulls are waiting for this cold reader
	}
	if res.Messages == 0 {
		return false // a record above the limits would otherwise block its queue for ever
	}
	countMax, bytesMax := cfg.MaxTransferCountOnMessageInMemory, cfg.MaxTransferBytesOnMessageInMemory
	if res.old {
		countMax, bytesMax = cfg.MaxTransferCountOnMessageInDisk, cfg.MaxTransferBytesOnMessageInDisk
	}
	return res.Messages+messages > min(countMax, wanted) || res.Bytes+size > min(bytesMax, quotaBytes, pullBodyMax)
}

// add adds the record at the cursor, which has this many messages, to res.
//
// hot: 0 allocs in NonBlocking mode.
func (s *Service) add(r *Request, mode store.ReadMode, c *store.Cursor, messages int, res *Result) error {
	u := c.Unit()
	if mode == store.NonBlocking {
		// Leave a record that is not recent to a Blocking scan. It is probably on the disk. It may
		// also be from before this start, and only a Blocking scan validates such a record and
		// converts a gzip body.
		if s.store.MayBeGzip(c.Queue(), u.Phy) || !s.store.IsHot(u.Phy) {
			return store.ErrWouldBlock
		}
		res.addPart(u, messages)
		return nil
	}
	// Only the first record can exceed the memory that the caller has reserved; see full.
	if res.Messages == 0 && r.MaxBytes > 0 && int(u.Size) > r.MaxBytes {
		res.Bytes = int(u.Size)
		return ErrTooLarge
	}
	return s.addCopy(r, c.UnitOffset(), u, messages, res)
}

// addCopy reads a record of n messages into res.Copied, unless it is corrupt, deleted or filtered
// out.
func (s *Service) addCopy(r *Request, offset message.QueueOffset, u *store.Unit, n int, res *Result) (err error) {
	var view message.View
	start := len(res.Copied)
	if res.reader != nil {
		res.Copied, err = res.reader.Read(r.queue, res.Copied, offset, *u, &view)
	} else {
		res.Copied, err = res.consumer.ReadRecord(r.queue, res.Copied, offset, *u, &view)
	}
	switch {
	case err == nil && r.Restricted && topics.IsForeignRetry(&view):
		res.Copied = res.Copied[:start]
		res.work += int(u.Size)
	case err == nil && r.filter.IsSQL() && !s.selects(r, view.Properties, int(u.Size), res):
		res.Copied = res.Copied[:start]
	case err == nil:
		if view.SysFlag&message.SysFlagCompressed != 0 && message.IsGzip(view.Body) {
			res.convertGzip(start, &view)
		}
		res.Messages += n
		res.Bytes += len(res.Copied) - start
	case errors.Is(err, store.ErrOutOfRange):
		// Retention has deleted the log file, and has yet to trim the queue.
		res.Status = StatusMessageWasRemoving
	case errors.Is(err, store.ErrNoRecord):
		// The record is corrupt. An error would stop the group at this offset for ever.
		s.skipped.Add(1)
	default:
		return err // the record may be readable later, so it is not skipped
	}
	return nil
}

// part is a contiguous range of the log.
type part struct {
	from message.PhyOffset
	size int
}

func (p part) end() message.PhyOffset { return p.from + message.PhyOffset(p.size) }

// addPart adds a record to the result and merges it with the previous one if they are adjacent. A
// part never spans segments, because at least 8 bytes follow a segment's last record.
//
// hot: 0 allocs once res.parts has grown.
func (res *Result) addPart(u *store.Unit, messages int) {
	res.Messages += messages
	res.Bytes += int(u.Size)
	if n := len(res.parts); n > 0 && res.parts[n-1].end() == u.Phy {
		res.parts[n-1].size += int(u.Size)
		return
	}
	res.parts = append(res.parts, part{u.Phy, int(u.Size)})
}
