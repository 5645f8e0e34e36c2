package fetch

import (
	"errors"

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
	resident residency
	old      bool                 // the last unit is outside the memory window
	work     int                  // see filterWorkMax
	reader   *store.MessageReader // of a scan with an SQL92 filter
	statsKey []byte
}

// ErrTooLarge means that the next message exceeds Request.MaxBytes. Result.Bytes is its size.
var ErrTooLarge = errors.New("fetch: the message exceeds the reserved size")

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
// Only a Blocking scan evaluates an SQL92 filter. It does not wait for a tier; see store.Pending.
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
	res.Code, res.Suggested = res.Status.code(r.Offset), 0
	if !s.config.Load().SlaveReadEnable {
		return err
	}
	if res.Code == wire.ResponsePullOffsetMoved && s.slave.Load() { // only the master can tell
		res.Code, res.Next = wire.ResponsePullRetryImmediately, r.Offset
	} else if res.old && res.Messages > 0 {
		res.Suggested = r.group.Config().WhichBrokerWhenConsumeSlowly
	} else if !s.slave.Load() {
		res.Suggested = r.group.Config().BrokerID
	}
	return err
}

// hot: 0 allocs in NonBlocking mode.
func (s *Service) scan(r *Request, mode store.ReadMode, res *Result) error {
	res.Min = r.queue.First()
	res.Max = r.queue.Max()
	res.Messages = 0
	res.Bytes = 0
	res.parts = res.parts[:0]
	res.Mapped = res.Mapped[:0]
	res.work = 0
	if offset, ok := s.offsets.TakeReset(r.group.NameBytes(), r.topic.NameBytes(), r.id); ok {
		res.Status, res.Next = StatusOffsetReset, offset
		return nil
	}
	compacted := r.queue.Compacted()
	if res.outOfRange(r.Offset, compacted != nil) {
		if r.skipped && r.Suspend == 0 && res.Status == StatusOffsetOverflowOne {
			res.Status = StatusNoMatchedMessage
		}
		return nil
	}
	if compacted != nil && compacted.Incomplete() && s.slave.Load() {
		res.Status, res.Next = StatusOffsetTooSmall, r.Offset // Scan refers the consumer to the master
		return nil
	}
	if mode == store.NonBlocking && r.filter.IsSQL() {
		return store.ErrWouldBlock
	}
	res.Status = StatusNoMatchedMessage
	err := s.collect(r, mode, res)
	if mode == store.Blocking && res.Next > r.Offset && store.Pending(err) != nil {
		err = nil // the next pull waits for the rest
	}
	if res.Messages == 0 || err != nil && err != store.ErrWouldBlock {
		return err
	}
	res.Status = StatusFound // what is in memory goes first; the next pull continues on disk
	if !res.resident.covers(s.store, res.parts) {
		return store.ErrWouldBlock
	}
	for _, p := range res.parts {
		data := s.store.Slice(p.from, p.size)
		if data == nil {
			return store.ErrWouldBlock
		}
		res.Mapped = append(res.Mapped, data)
	}
	return nil
}

// collect adds matching records to res until it is full, and sets res.Next.
//
// hot: 0 allocs in NonBlocking mode.
func (s *Service) collect(r *Request, mode store.ReadMode, res *Result) (err error) {
	cfg := s.config.Load()
	wanted := max(min(r.Count, max(cfg.MaxTransferCountOnMessageInMemory, cfg.MaxTransferCountOnMessageInDisk)), 1)
	memoryFrom := s.store.Wrote() - message.PhyOffset(s.MemoryWindow())
	if r.queue.Compacted() != nil {
		memoryFrom = 0 // its units have positions in another file
	}
	scanMax := message.QueueOffset(min(max(cfg.MaxFilterMessageSize/unitBytes, wanted), scanUnitsMax))
	c := r.queue.Cursor(r.Offset, min(res.Max, r.Offset+scanMax), res.units[:], mode)
	if r.filter.IsSQL() {
		res.reader = new(store.MessageReader)
	}
	c.Expect(wanted + 1) // usually every unit matches, and one more shows that the result is full
	for c.Next() {
		u, n := c.Unit(), 1
		if u.Hidden() && (!u.IsInner() || !r.filter.IsSQL()) { // SQL92 takes batch records apart
			if u.IsInner() {
				if n = c.Collapse(); n == 0 {
					break
				}
			}
			if u.Hidden() {
				s.skipped.Add(1)
				continue
			}
		}
		if !r.filter.Match(u.Tags) {
			if res.Messages >= wanted {
				break // as Apache RocketMQ does; the next pull skips it
			}
			continue
		}
		// The limits of DefaultMessageStore.isTheBatchFull. The first message always fits.
		count, bytes := cfg.MaxTransferCountOnMessageInMemory, cfg.MaxTransferBytesOnMessageInMemory
		res.old = u.Phy < memoryFrom
		if res.old {
			count, bytes = cfg.MaxTransferCountOnMessageInDisk, cfg.MaxTransferBytesOnMessageInDisk
		}
		if res.reader != nil {
			*u, err = res.reader.Resolve(r.queue, c.Offset(), *u)
			if err != nil {
				break
			}
			if u.Hidden() {
				continue
			}
		}
		if res.Messages > 0 && (res.Messages+n > min(count, wanted) || res.Bytes+int(u.Size) > min(bytes, pullBodyMax)) {
			break
		}
		if res.work >= filterWorkMax {
			break
		}
		switch {
		case mode == store.Blocking && res.Messages == 0 && r.MaxBytes > 0 && int(u.Size) > r.MaxBytes:
			res.Bytes, err = int(u.Size), ErrTooLarge
		case mode == store.Blocking:
			err = s.addCopy(r, c.UnitOffset(), u, n, res)
		case s.store.IsHot(u.Phy):
			res.addPart(u, n)
		default:
			err = store.ErrWouldBlock
		}
		if err != nil {
			break
		}
	}
	res.Next = c.Offset()
	res.Max = max(res.Max, c.Offset())
	res.reader = nil
	if err != nil {
		return err
	}
	return c.Err()
}

// addCopy reads a record of n messages into res.Copied, unless it is corrupt, deleted or filtered
// out.
func (s *Service) addCopy(r *Request, offset message.QueueOffset, u *store.Unit, n int, res *Result) (err error) {
	var view message.View
	start := len(res.Copied)
	if res.reader != nil {
		res.Copied, err = res.reader.Read(r.queue, res.Copied, offset, *u, &view)
	} else {
		res.Copied, err = r.queue.ReadRecord(res.Copied, offset, *u, &view)
	}
	switch {
	case err == nil && r.filter.IsSQL() && !s.selects(r, view.Properties, int(u.Size), res):
		res.Copied = res.Copied[:start]
	case err == nil:
		res.Messages += n
		res.Bytes += int(view.Size)
	case errors.Is(err, store.ErrOutOfRange):
		res.Status = StatusMessageWasRemoving
	case errors.Is(err, store.ErrNoRecord):
		s.skipped.Add(1)
	default:
		return err
	}
	return nil
}

// outOfRange reports whether offset is outside the queue, and if so sets Status and Next. In a
// sparse queue, the offsets before the first message are a gap like any other.
func (res *Result) outOfRange(offset message.QueueOffset, sparse bool) bool {
	switch {
	case res.Max == 0:
		res.Status, res.Next = StatusNoMessageInQueue, 0
	case offset < res.Min && (!sparse || offset < 0):
		res.Status, res.Next = StatusOffsetTooSmall, res.Min
	case offset == res.Max:
		res.Status, res.Next = StatusOffsetOverflowOne, offset
	case offset > res.Max:
		res.Status, res.Next = StatusOffsetOverflowBadly, res.Max
	default:
		return false
	}
	return true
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
