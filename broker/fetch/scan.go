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

	// Records are read-only views in commit log format, which are valid until Release; see
	// store.Views for what their owner must not do meanwhile.
	Records [][]byte

	views    store.Views
	current  store.Viewed // the record that add looks into
	units    [unitsPerRead]store.Unit
	old      bool           // the last unit is outside the memory window
	work     int            // see filterWorkMax
	consumer store.Consumer // of a Blocking scan
	statsKey []byte
}

// Release ends the views in Records. It must follow every Scan, even after an error.
//
// hot: 0 allocs.
func (res *Result) Release() {
	res.views.Release()
	res.current = store.Viewed{}
	clear(res.Records)
	res.Records = res.Records[:0]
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
// Blocking on another goroutine. A Blocking scan skips corrupt records. It waits neither for a tier
// nor for the log's disk; see store.Pending.
//
// hot: 0 allocs in NonBlocking mode.
func (s *Service) Scan(r *Request, mode store.ReadMode, res *Result) error {
	// Parsing a filter can take too long for an event loop, and it is Prepare that reports an
	// error.
	if r.pending != nil || !r.filter.Parsed() || r.filter.Parse() != nil {
		return store.ErrWouldBlock
	}
	r.member = s.differingMember(r)
	err := s.scan(r, mode, res)
	// If retention deleted the units during the read, the queue has a new minimum.
	for tries := 1; err != nil && errors.Is(err, store.ErrOutOfRange) && tries < scanAttemptsMax; tries++ {
		err = s.scan(r, mode, res)
	}
	if err == nil && res.hasPassedOver(r) {
		err = s.keepForOthers(r, mode, res)
	}
	res.Code = res.Status.code(r.Offset)
	if res.Code == wire.ResponsePullOffsetMoved && s.movesInPlace(r, res) {
		res.Code = wire.ResponsePullRetryImmediately
	}
	res.Suggested = 0 // the master
	if s.config.Load().SlaveReadEnable {
		s.suggestBroker(r, res)
	}
	return err
}

// movesInPlace reports whether a consumer that must move to res.Next is simply told to pull
// there. After code 21, a push consumer drops the queue for about 20 s. An old Java client that
// broadcasts then reads its former offset from its file again, and may never get further. A newer
// client still gets code 21 for a step back, because only that lowers the offset in its file.
//
// hot: 0 allocs.
func (s *Service) movesInPlace(r *Request, res *Result) bool {
	group := s.clients.LookupGroup(r.group.NameBytes())
	if group == nil || !group.Broadcasting() || group.Settings().ConsumeType != wire.ConsumePassively {
		return false
	}
	// A slave refers the consumer to the master; see suggestBroker.
	return !s.slave.Load() && (res.Status == StatusOffsetTooSmall || r.isFromOldJava)
}

// IsRecent reports whether r begins among the newest units of its queue, at a record that is in
// memory. Such a pull may need a Blocking scan, as for a costly filter, but should not wait behind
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
	if r.rewound != StatusFound {
		res.Status = r.rewound
		res.Next = r.Offset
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

// reset empties the result of an earlier scan.
//
// hot: 0 allocs.
func (res *Result) reset(q *store.Queue) {
	res.Min = q.First()
	res.Max = q.Max()
	res.Messages = 0
	res.Bytes = 0
	res.work = 0
	res.Release()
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
	end := min(res.Max, r.Offset+scanMax)
	if r.handedTo > r.Offset {
		end = min(end, r.handedTo)
	}
	c := r.queue.Cursor(r.Offset, end, res.units[:], mode)
	c.Expect(wanted + 1) // usually every unit matches, and one more shows that the result is full
	if mode == store.Blocking {
		res.consumer = store.Consumer{Group: r.group.Name(), Conn: uint64(r.Conn), Account: r.Account, Filter: r.filter, Count: wanted}
		c.ReadFor(&res.consumer)
		res.views.Mode = mode
		res.views.Reader.Consumer = &res.consumer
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
		if !u.IsInner() && !r.filter.Match(u.Tags) { // an inner unit has no tag
			if res.Messages >= wanted {
				// The result is full, so stop here instead of skipping further messages, as Apache
				// RocketMQ does. The next pull skips this message.
				break
			}
			continue
		}
		res.old = u.Phy < memoryFrom
		if r.selectsEach() { // the limits below need the size of the single message
			*u, err = res.views.Resolve(r.queue, c.Offset(), *u)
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
		c.WarmNext()
		if err = s.add(r, &c, messages, res); err != nil {
			break
		}
	}

	res.Next = c.Offset()
	res.Max = max(res.Max, c.Offset()) // a response must not point past the end that it reports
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
		return true // other pulls are waiting for this thread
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

// add adds the record at the cursor, which has this many messages, to res, unless the record is
// corrupt, deleted or filtered out.
//
// hot: 0 allocs in NonBlocking mode.
func (s *Service) add(r *Request, c *store.Cursor, messages int, res *Result) error {
	u := *c.Unit()
	// Only the first record can exceed the memory that the caller has reserved; see full.
	if res.views.Mode == store.Blocking && res.Messages == 0 && r.MaxBytes > 0 && int(u.Size) > r.MaxBytes {
		res.Bytes = int(u.Size)
		return ErrTooLarge
	}
	record, err := s.view(r, c.UnitOffset(), u, res)
	switch {
	case record != nil:
		res.Records = append(res.Records, record)
		res.Messages += messages
		res.Bytes += len(record)
	case err == nil: // filtered out
		res.views.Unread()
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

// view returns the record of u as the consumer gets it, or nil if the consumer must not get it.
//
// hot: 0 allocs in NonBlocking mode.
func (s *Service) view(r *Request, offset message.QueueOffset, u store.Unit, res *Result) (record []byte, err error) {
	m := &res.current
	isOnLoop := res.views.Mode == store.NonBlocking
	if isOnLoop && s.store.MayBeGzip(r.queue, u.Phy) {
		return nil, store.ErrWouldBlock // converting its body may take long
	}
	// Several groups can share a retry topic, so each of its records must be checked for its group.
	mayBeForeign := topics.MayBeShared(r.topic.NameBytes()) && (r.Restricted || r.readsOwnRetries())
	if r.selectsEach() {
		err = s.viewSelected(r, offset, u, res)
		if err != nil || m.Record == nil {
			return nil, err
		}
	} else {
		m.Record, err = res.views.Record(r.queue, offset, u)
		// An ordinary pull does not look into its records, each of which would be a cache miss.
		if err != nil || (isOnLoop && !mayBeForeign) {
			return m.Record, err
		}
		if message.ParseView(m.Record, &m.View) != nil {
			return nil, store.ErrWouldBlock // a Blocking read would have reported the corruption
		}
	}

	switch {
	case mayBeForeign && topics.IsForeignRetry(&m.View):
		res.work += int(u.Size)
		return nil, nil
	case m.View.SysFlag&message.SysFlagCompressed != 0 && message.IsGzip(m.View.Body):
		return res.convertGzip(m), nil
	}
	return m.Record, nil
}
