package consumequeue

import (
	"slices"

	"peregrine/internal/buffer"
	"peregrine/internal/message"
	"peregrine/store/commitlog"
	"peregrine/store/format"
)

// Views is the one way in which a pull or a pop reads messages. It returns read-only views of
// records, and owns the memory behind them until Release:
//
//   - A record that is in the hot window and in the page cache is viewed in the log's mapping,
//     whose file Views pins. The body of a recent record is not touched. Any other record is
//     validated in the mapping, because it may have come from the disk; see needsValidation.
//   - Any other record is read into a pooled buffer and validated there, which only a Blocking
//     read does. So is a message that has no record of its own, such as one of a batch.
//
// The owner must call Release, and must not wait for a client before that; see commitlog.Pins. It
// may pass Views to another goroutine. The zero value is empty, and NonBlocking.
//
// Apache RocketMQ's counterpart is GetMessageResult.
type Views struct {
	Mode ReadMode
	// Reader takes batch records apart. Its Consumer, if set, has old records fetched ahead.
	Reader MessageReader

	pins     commitlog.Pins
	buffers  []*buffer.Buffer
	lastRead int          // where the latest read began in the last buffer; see Unread
	header   message.View // scratch space of Record; a local variable would escape to the heap
}

// Viewed is a single message that Views has read. Its slices are valid until Views.Release.
type Viewed struct {
	// View has the header and the properties. Its Body may be nil until Load.
	View message.View
	// Record is the encoded form of View. Until Load it may be nil, or have a corrupt body.
	Record []byte

	// These are set while the body has yet to be read into room, or to be validated in the mapping.
	queue   *Queue
	offset  message.QueueOffset
	room    []byte
	mayWait bool // the read is Blocking
}

// Record returns the record of u, the unit at offset, as it is stored. A batch record stays whole.
// The errors are those of Consumer.ReadRecord. In NonBlocking mode the only error is ErrWouldBlock,
// and u must come from a NonBlocking cursor.
//
// hot: 0 allocs, no locks; does not touch a recent record in NonBlocking mode
func (b *Views) Record(q *Queue, offset message.QueueOffset, u format.Unit) ([]byte, error) {
	if err := b.beginRead(q, offset, u); err != nil {
		return nil, err
	}
	// The units of a NonBlocking cursor were written by this process, so they need no check.
	needsCheck := b.Mode == Blocking || q.needsValidation(u)
	if record := b.mapped(q, offset, u); record != nil && (!needsCheck || q.isIntact(record, offset, u, &b.header)) {
		return record, nil
	}
	if b.Mode == NonBlocking {
		return nil, ErrWouldBlock
	}
	return b.keep(b.Reader.Consumer.ReadRecord(q, b.room(int(u.Size)), offset, u, &b.header))
}

// Resolve is MessageReader.Resolve. In NonBlocking mode it returns ErrWouldBlock for a message
// inside a batch, because the unit of its record may be on the disk.
//
// hot: 0 allocs, no locks
func (b *Views) Resolve(q *Queue, offset message.QueueOffset, u format.Unit) (format.Unit, error) {
	if b.Mode == NonBlocking && u.IsInner() {
		return u, ErrWouldBlock
	}
	return b.Reader.Resolve(q, offset, u)
}

// Message reads the single message at offset into m. u is the result of Resolve. The errors are
// those of MessageReader.Read, or only ErrWouldBlock in NonBlocking mode.
//
// Of a large record that must be validated, Message reads only the header and the properties. A
// filter can then reject the message cheaply, and a pop can choose it under a lock. Call m.Load
// before using the body.
//
// hot: 0 allocs, no locks
func (b *Views) Message(q *Queue, offset message.QueueOffset, u format.Unit, m *Viewed) (err error) {
	*m = Viewed{}
	if err := b.beginRead(q, offset, u); err != nil {
		return err
	}
	isExpired := int64(offset) < q.floor.Load() // Reader.Read reports that
	isLarge := int(u.Size) > wholeReadBytesMax
	needsLoad := isLarge && q.table.log.NeedsValidation(u.Phy)
	if !isExpired && !needsLoad && b.viewMapped(q, offset, u, m) {
		return nil
	}
	if b.Mode == NonBlocking {
		return ErrWouldBlock
	}

	room := b.room(int(u.Size))
	if isLarge && !isExpired && int(u.Size) <= cap(room) && q.readEnds(room[:u.Size], offset, u, &m.View) {
		m.View.Body = nil
		m.queue = q
		m.offset = offset
		m.mayWait = true
		m.room, err = b.keep(room[:u.Size], nil)
		return err
	}
	m.Record, err = b.keep(b.Reader.Read(q, room, offset, u, &m.View))
	return err
}

// viewMapped makes m a view of the mapping. If it returns false, the record is not in memory, or
// Queue.ReadRecord must find out what is special about it, and report any corruption.
func (b *Views) viewMapped(q *Queue, offset message.QueueOffset, u format.Unit, m *Viewed) bool {
	log := q.table.log
	record := b.mapped(q, offset, u)
	if record == nil || !q.parseOwn(record, offset, u, &m.View) || m.View.IsBatch() {
		return false
	}
	isLarge := int(u.Size) > wholeReadBytesMax
	isOld := u.Phy < log.RecentStart()
	validatesNow := log.NeedsValidation(u.Phy) || (isOld && !isLarge)
	if validatesNow && log.Validate(record, &m.View, u.Phy) != nil {
		return false
	}
	m.Record = record
	if isOld && !validatesNow {
		// Leave the validation to Load, because a filter may yet reject the message.
		m.queue = q
		m.offset = offset
		m.mayWait = b.Mode == Blocking
	}
	return true
}

// Load reads or validates the body, if Views.Message has left that out. It may then wait for the
// disk, and its errors are those of Queue.ReadRecord. After a NonBlocking read it does not wait,
// and its only error is ErrWouldBlock. After an error, m has no Record.
//
// hot: 0 allocs
func (m *Viewed) Load() error {
	if m.queue == nil {
		return nil
	}
	isMapped := m.Record != nil
	if isMapped && m.queue.table.log.Validate(m.Record, &m.View, m.View.PhyOffset) == nil {
		m.queue = nil
		return nil
	}
	m.Record = nil
	if !m.mayWait {
		return ErrWouldBlock // a Blocking read will report the corruption
	}
	v := m.View
	record, err := m.queue.ReadRecord(m.room[:0], m.offset, format.Unit{Phy: v.PhyOffset, Size: v.Size}, &m.View)
	if err != nil {
		m.View = v
		return err
	}
	m.Record = record
	m.queue = nil
	return nil
}

// Unread frees the buffer space of the latest read, whose view must not be used any more. Without
// it, a filter that rejects thousands of old records would keep them all in memory.
func (b *Views) Unread() {
	if len(b.buffers) > 0 {
		last := b.buffers[len(b.buffers)-1]
		last.B = last.B[:b.lastRead]
	}
}

// Release invalidates all views. b is then empty and NonBlocking, and can be used again.
//
// hot: 0 allocs, no locks
func (b *Views) Release() {
	b.pins.Release()
	for _, buf := range b.buffers {
		buffer.Put(buf)
	}
	clear(b.buffers)
	*b = Views{pins: b.pins, buffers: b.buffers[:0]}
}

func (b *Views) beginRead(q *Queue, offset message.QueueOffset, u format.Unit) error {
	if len(b.buffers) > 0 {
		b.lastRead = len(b.buffers[len(b.buffers)-1].B)
	}
	if c := b.Reader.Consumer; c != nil && b.Mode == Blocking && q.isInLog(offset, u) {
		return c.beforeRecord(q, offset, u)
	}
	return nil
}

// mapped returns the bytes that u points to, or nil if reading them from the mapping could block.
func (b *Views) mapped(q *Queue, offset message.QueueOffset, u format.Unit) []byte {
	log := q.table.log
	// The kernel may have evicted even recent pages. Writing such a page to a socket would stop the
	// event loop, with all its connections, until the disk has read it.
	if !log.IsHot(u.Phy) || !q.isInLog(offset, u) || !log.IsResident(u.Phy, u.Phy+message.PhyOffset(u.Size)) {
		return nil
	}
	record := log.Slice(&b.pins, u.Phy, int(u.Size))
	if buffer.Poisons && record != nil {
		// A mapping usually outlives its pins, so a test would not notice a view that is used after
		// Release. It does notice with a copy, which Release overwrites.
		record, _ = b.keep(append(b.room(len(record)), record...), nil)
	}
	return record
}

// room returns the empty end of the last buffer, with space for size bytes. A corrupt unit can
// claim any size, so the space may be less for a huge record, whose read then allocates.
func (b *Views) room(size int) []byte {
	size = min(size, viewBufferBytesMax)
	previous := 0
	if n := len(b.buffers); n > 0 {
		last := b.buffers[n-1].B
		if cap(last)-len(last) >= size {
			return last[len(last):]
		}
		previous = cap(last)
	}
	// Each buffer is larger than the previous buffer, so that many small records need few buffers.
	next := buffer.Get(max(size, min(2*previous, viewBufferGrowthMax)))
	b.buffers = append(b.buffers, next)
	b.lastRead = 0
	return next.B
}

// keep takes the result of a read into room, and keeps the next read from overwriting it.
func (b *Views) keep(record []byte, err error) ([]byte, error) {
	if err != nil {
		return nil, err
	}
	last := b.buffers[len(b.buffers)-1]
	last.B = last.B[:min(len(last.B)+len(record), cap(last.B))]
	return slices.Clip(record), nil
}

// isInLog reports whether u, the unit at offset, points to a record in the commit log.
func (q *Queue) isInLog(offset message.QueueOffset, u format.Unit) bool {
	return u.Valid() && !u.Hidden() && q.archiveOf(offset) == nil
}

// isIntact parses a mapped record into v, and reports whether it can be delivered as it is. If not,
// Queue.ReadRecord finds out what is special about it, and reports any corruption.
func (q *Queue) isIntact(record []byte, offset message.QueueOffset, u format.Unit, v *message.View) bool {
	return q.parseOwn(record, offset, u, v) && (!q.needsValidation(u) || q.table.log.Validate(record, v, u.Phy) == nil)
}

// needsValidation reports whether the mapped record of u can differ from what this process has
// written. That is so for every record that is not recent: the kernel may have evicted it unseen,
// and another program, such as a backup, may have read it from a faulty disk again.
func (q *Queue) needsValidation(u format.Unit) bool {
	return u.Phy < q.table.log.RecentStart() || q.table.log.NeedsValidation(u.Phy)
}

// parseOwn parses record into v, and reports whether it is the live record of u, the unit at
// offset. It does not look at the body.
func (q *Queue) parseOwn(record []byte, offset message.QueueOffset, u format.Unit, v *message.View) bool {
	if message.ParseView(record, v) != nil || v.Size != u.Size || v.PhyOffset != u.Phy || !q.owns(offset, v) {
		return false
	}
	return q.source == nil || !(q.table.corrupt[u.Phy] || v.IsFiller() || q.table.Expired(v))
}

// readEnds reads the header and the properties of a large record to their places in record, and
// parses them into v. The bytes between them are left as they were. It returns false if the whole
// record must be read instead, for example because the properties are unusually long.
func (q *Queue) readEnds(record []byte, offset message.QueueOffset, u format.Unit, v *message.View) bool {
	const lengthFieldsBytes = 4 // of the topic and of the properties
	log := q.table.log
	head := record[:recordHeadBytes]
	tailAt := max(len(record)-recordTailBytes, len(head))
	tail := record[tailAt:]
	if !q.isInLog(offset, u) || u.Phy+message.PhyOffset(u.Size) > log.Confirmed() {
		return false
	}
	if n, _ := log.ReadAt(head, u.Phy); n < len(head) {
		return false
	}
	if n, _ := log.ReadAt(tail, u.Phy+message.PhyOffset(tailAt)); n < len(tail) {
		return false
	}
	return q.parseOwn(record, offset, u, v) && !v.IsBatch() && len(v.Topic)+len(v.Properties)+lengthFieldsBytes <= len(tail)
}
