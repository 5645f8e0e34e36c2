package consumequeue

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// pool is a sync.Pool of *T.
type pool[T any] struct{ pool sync.Pool }

func (p *pool[T]) get() *T {
	if b, ok := p.pool.Get().(*T); ok {
		return b
	}
	return new(T)
}

func (p *pool[T]) put(b *T) { p.pool.Put(b) }

// AppendUnits makes consecutive units visible, starting at offset first. They are usually written
// later, and are not durable until Flush. Dispatch calls it from one goroutine per queue, in log
// order. It does not retain units.
//
// Repeated units and units of a deleted topic are skipped. A gap before first is filled with
// pre-blank units. A new record whose offset is below Max closes such gaps; see renumber.go.
//
// After an error nothing is visible and the call can be retried, except that ErrBadTopic and
// ErrQueueGap are permanent. They indicate a corrupt record, since Append never writes such a topic
// or offset.
func (q *Queue) AppendUnits(first message.QueueOffset, units []format.Unit) error {
	if q.seq.Disabled() {
		return fmt.Errorf("%w: %q", base.ErrBadTopic, q.topic)
	}
	if err := q.table.renumberErr.Load(); err != nil {
		return *err
	}
	q.writeMu.Lock()
	defer q.writeMu.Unlock()
	if q.gone.Load() {
		return nil
	}
	for len(units) > 0 && units[0].Phy < q.startOffset && units[0].Size != PlaceholderSize {
		units, first = units[1:], first+1
	}
	if len(units) > 0 && units[0].Phy < q.table.recoveredEnd && first+message.QueueOffset(len(units)) > q.Max() {
		// Skip the records that the queue has at lower offsets than they claim, because they are
		// shifted.
		last, ok := q.LastUnit()
		for ok && len(units) > 0 && units[0].Phy <= last.Phy && units[0].Size != PlaceholderSize {
			units, first = units[1:], first+1
		}
	}
	if len(units) == 0 {
		return nil
	}
	end := q.Max()
	if first < 0 || (first-max(end, q.FirstStored()) > PreBlankUnitsMax && q.firstFile >= 0) {
		return fmt.Errorf("%w: %s-%d: the queue ends at %d, but a new ConsumeQueue entry has offset %d", base.ErrQueueGap, q.topic, q.id,
			end, first)
	}
	if first < end {
		err := q.checkRepeated(first, units)
		end = q.Max()
		if err != nil || int64(end-first) >= int64(len(units)) {
			return err
		}
		units, first = units[end-first:], end
	}
	if len(q.table.corrupt) > 0 {
		units = q.table.maskCorrupt(units)
	}
	fits, err := q.makeRoom(len(units))
	// Units normally stay in memory until the next flush. But the first units of a queue are
	// written at once, which creates its directory. Recovery takes a missing directory as a sign
	// that the topic was deleted.
	pending := fits && first == end && q.firstFile >= 0
	if err == nil && first > end {
		err = q.fillGap(end, first)
	}
	if err == nil && !pending {
		err = q.writeWithExt(first, units)
	}
	if err != nil {
		return err
	}
	nothingBelow := q.Min() == end
	if first == 0 {
		q.firstUnit.Store(new(units[0]))
	}
	q.publish(first, units, pending)
	if first > end && nothingBelow {
		// The queue had no readable unit before the gap, so it now begins at first. Min is set
		// after publish has raised Max, so that readers never see Min above Max.
		q.min.Store(int64(first))
	}
	return nil
}

// checkRepeated handles units that begin below Max. If their records are new, it renumbers the
// queue so that it ends at first. If that is impossible, the master has lost its place in the
// queue, and the records without a place are reported. That is also an error unless they are from
// before this start, because a slave would confirm a message that it can never serve.
func (q *Queue) checkRepeated(first message.QueueOffset, units []format.Unit) error {
	if last, ok := q.LastUnit(); !ok || last.Phy >= units[0].Phy || units[0].Size == PlaceholderSize {
		return nil
	}
	if err := q.renumber(first); err != nil || q.Max() == first {
		return err
	}
	cause := fmt.Errorf("%w: %s: the queue ends at %d, and the record at %d has offset %d again, so this broker cannot serve it; "+
		"replace the master on its own store instead, as in docs/migrate/replace-a-broker.md",
		base.ErrQueueGap, q.name(), q.Max(), units[0].Phy, first)
	for i, u := range units[:min(int(q.Max()-first), len(units))] {
		_ = q.reportCorrupt(first+message.QueueOffset(i), u, cause)
	}
	if units[0].Phy < q.table.recoveredEnd {
		return nil
	}
	return cause
}

// TryAppendUnits is AppendUnits for an event loop. It returns false, without any effect, unless the
// units are new, continue the queue and fit into its ring, and no writer has the queue.
//
// hot: 0 allocs once the ring has its size
func (q *Queue) TryAppendUnits(first message.QueueOffset, units []format.Unit) bool {
	// Do not wait for the lock. The checkpointer holds it while it writes the queue's file, and an
	// event loop must not block for that.
	if q.seq.Disabled() || !q.writeMu.TryLock() {
		return false
	}
	defer q.writeMu.Unlock()
	isNew := units[0].Phy >= max(q.startOffset, q.table.recoveredEnd)
	continues := first == q.Max() && q.firstFile >= 0 && !q.gone.Load()
	if !isNew || !continues || !q.makeRoomInMemory(len(units)) {
		return false
	}
	q.publish(first, units, true)
	return true
}

// PlaceholderSize is the size in the unit that ContinueAt writes. No record is that short.
const PlaceholderSize = 1

// ContinueAt makes a queue without a record end at next, with a unit that points before the log,
// which begins at minPhy. Both must be positive. It is not durable until Flush.
func (q *Queue) ContinueAt(next message.QueueOffset, minPhy message.PhyOffset) error {
	placeholder := []format.Unit{{Phy: minPhy - 1, Size: PlaceholderSize}}

	// If the queue has a file, AppendUnits fills the gap up to the new end, but refuses a gap of
	// more than PreBlankUnitsMax. So a larger gap is filled in several steps.
	for at := q.Max(); at > 0 && at+PreBlankUnitsMax < next-1; at += PreBlankUnitsMax {
		if err := q.AppendUnits(at+PreBlankUnitsMax, placeholder); err != nil {
			return err
		}
	}
	if err := q.AppendUnits(next-1, placeholder); err != nil {
		return err
	}
	_, _, err := q.CorrectMin(minPhy)
	return err
}

// writeWithExt writes units, preceded by their ext units if those are enabled.
func (q *Queue) writeWithExt(first message.QueueOffset, units []format.Unit) error {
	if !q.table.set.ExtWrite {
		return q.write(first, units, len(units))
	}
	b := q.table.extBatches.get()
	defer q.table.extBatches.put(b)
	stored, err := q.writeExt(units, b)
	switch {
	case errors.Is(err, base.ErrDiskFull):
		return err
	case err != nil:
		q.extFailed(err)
		return q.write(first, units, len(units))
	}
	q.ext.failing = false
	if err := q.write(first, stored, len(stored)); err != nil {
		return err
	}
	q.ext.end = b.end
	return nil
}

// maskCorrupt replaces the units of corrupt records with pre-blank ones.
func (t *Table) maskCorrupt(units []format.Unit) []format.Unit {
	var copied []format.Unit
	for i, u := range units {
		if !t.corrupt[u.Phy] || u.IsPreBlank() {
			continue
		}
		if copied == nil {
			copied = append(copied, units...) // do not modify the caller's slice
		}
		copied[i] = format.Unit{Size: format.PreBlankSize}
	}
	if copied == nil {
		return units
	}
	return copied
}

// publish makes units visible. Unless they are pending, they have been written. The caller holds
// writeMu.
func (q *Queue) publish(first message.QueueOffset, units []format.Unit, pending bool) {
	end := first + message.QueueOffset(len(units))
	// This matters only when the records of an earlier run are dispatched again. For a new record,
	// Append has already advanced Next.
	q.RaiseNext(end)
	q.ringMu.Lock()
	q.ring.push(first, units)
	if pending {
		q.ring.pending += len(units)
	}
	q.idle = 0
	if q.firstOwn.Load() < 0 {
		q.firstOwn.Store(int64(first))
	}
	q.max.Store(int64(end))
	q.ringMu.Unlock()
	q.markDirty()
}

// fillGap writes pre-blank units in [end, first). A queue without files starts with the file that
// contains first (ConsumeQueue.fillPreBlank, 5.5.0). The caller holds writeMu.
func (q *Queue) fillGap(end, first message.QueueOffset) error {
	if err := q.writePending(); err != nil {
		return err
	}
	// If the first append has failed half way, the queue has its first file but still ends at 0.
	from := max(end, q.FirstStored())
	if q.firstFile < 0 && end == 0 {
		from = first - first%q.table.set.UnitsPerFile()
	}
	return q.write(from, nil, int(first-from))
}

// write writes count units at offset first, or pre-blank ones if units is nil. The caller holds
// writeMu.
func (q *Queue) write(first message.QueueOffset, units []format.Unit, count int) error {
	buf := q.table.chunks.get()
	defer q.table.chunks.put(buf)
	fileBytes := q.table.set.QueueFileBytes
	for done := 0; done < count; {
		off := int64(first+message.QueueOffset(done)) * format.UnitBytes
		at := off % fileBytes
		n := min(count-done, unitChunk, int((fileBytes-at)/format.UnitBytes))
		for i := range n {
			u := format.Unit{Size: format.PreBlankSize}
			if units != nil {
				u = units[done+i]
			}
			format.EncodeUnit(buf[i*format.UnitBytes:], u)
		}
		if err := q.writeTo(base.FileKey{Queue: q.key, Start: off - at}, at, buf[:n*format.UnitBytes]); err != nil {
			return err
		}
		// Have the next flush sync the directory even if this call did not create the file. The
		// file may be left from a failed write, of this run or of a killed run, and no flush syncs
		// the name of a file that has no units.
		if at == 0 || q.firstFile < 0 {
			q.dirChanged = true
		}
		if q.firstFile < 0 {
			q.firstFile = off - at
		}
		done += n
	}
	return nil
}

// writeTo writes into a queue or ext file, creating it if necessary.
func (q *Queue) writeTo(key base.FileKey, at int64, p []byte) error {
	open, err := q.openToWrite(key)
	if err != nil {
		return q.writeError(key, err)
	}
	_, err = open.File.WriteAt(p, at)
	q.table.fdCache.Release(open)
	if err == nil {
		return nil
	}
	if errors.Is(err, sysio.ErrWriteBack) {
		// The descriptor that remembers the error may be closed before the next Flush.
		q.table.lostWrites.Store(&err)
	}
	return q.writeError(key, err)
}

func (q *Queue) writeError(key base.FileKey, err error) error {
	return base.WriteError(q.table.fsys, q.path(key), q.table.set.Current().Reject, err)
}

// openToWrite acquires a file and ensures that it exists at full length. The caller releases it.
func (q *Queue) openToWrite(key base.FileKey) (*base.CachedFile, error) {
	open := q.table.fdCache.Acquire(key)
	if open == nil {
		file, err := q.openForWriting(key)
		if err != nil {
			return nil, err
		}
		open = q.cacheFile(key, file)
	}
	// Check the length even of a cached file. Setting it may have failed when the file was created,
	// and a reader or Flush may have opened the file since. A file that already holds units is
	// known to have its full length.
	if !open.FullLength && (key.Ext || q.firstFile < 0 || key.Start >= int64(q.written())*format.UnitBytes) {
		if err := q.ensureLength(open.File, key.Ext); err != nil {
			q.table.fdCache.Release(open)
			return nil, err
		}
		open.FullLength = true
	}
	return open, nil
}

// openForWriting opens a file, creating it and its directory if necessary.
func (q *Queue) openForWriting(key base.FileKey) (sysio.File, error) {
	fsys, path := q.table.fsys, q.path(key)
	file, err := fsys.OpenFile(path, os.O_RDWR, sysio.FileMode)
	if !errors.Is(err, fs.ErrNotExist) {
		return file, err
	}
	if key.Ext {
		q.ext.dirChanged = true
	} else {
		q.dirChanged = true
	}
	file, err = fsys.OpenFile(path, os.O_RDWR|os.O_CREATE, sysio.FileMode)
	if errors.Is(err, fs.ErrNotExist) {
		if err = fsys.MkdirAll(filepath.Dir(path), sysio.DirMode); err == nil {
			file, err = fsys.OpenFile(path, os.O_RDWR|os.O_CREATE, sysio.FileMode)
		}
	}
	return file, err
}

// ensureLength extends a short file to the configured size.
func (q *Queue) ensureLength(file sysio.File, ext bool) error {
	length := q.table.set.QueueFileBytes
	if ext {
		length = q.table.set.ExtFileBytes
	}
	size, err := file.Size()
	if err == nil && size < length {
		err = file.Truncate(length)
	}
	return err
}

// ReadUnits reads units, starting at from and stopping at Max or the end of a file.
// It returns ErrOutOfRange outside [Min, Max). Ext addresses are resolved as by ResolveTags. It may
// wait for the disk.
func (q *Queue) ReadUnits(dst []format.Unit, from message.QueueOffset) (int, error) {
	if from < q.Min() || from >= q.Max() {
		return 0, fmt.Errorf("%w: queue %s-%d has offsets %d to %d, requested %d",
			base.ErrOutOfRange, q.topic, q.id, q.Min(), q.Max(), from)
	}
	n, err := q.ReadRaw(dst, from, q.Max())
	q.ResolveTags(dst[:n])
	if err != nil && from < q.Min() {
		return 0, fmt.Errorf("%w: queue %s-%d now begins at offset %d, requested %d", base.ErrOutOfRange, q.topic, q.id, q.Min(), from)
	}
	return n, err
}

// CachedUnits is a non-blocking ReadUnits. It returns 0 unless the file is open and the units are
// in the page cache, and it stops at an ext address. It never returns units of earlier runs, whose
// records need ReadRecord.
//
// hot: 0 allocs, one preadv2, the lock of the descriptor cache
func (q *Queue) CachedUnits(dst []format.Unit, from message.QueueOffset) int {
	if firstOwn := q.firstOwn.Load(); firstOwn < 0 || int64(from) < firstOwn || from < q.Min() {
		return 0
	}
	n, end := q.readPending(dst, from, q.Max())
	if n > 0 {
		return n
	}
	key, at, n := q.locate(len(dst), from, end)
	open := q.table.fdCache.Acquire(key)
	if open == nil {
		return 0
	}
	defer q.table.fdCache.ReleaseAsync(open)
	buf := q.table.chunks.get()
	defer q.table.chunks.put(buf)
	n = open.File.ReadCachedAt(buf[:min(n, unitChunk)*format.UnitBytes], at) / format.UnitBytes
	for i := range n {
		dst[i] = format.DecodeUnit(buf[i*format.UnitBytes:])
		if dst[i].Tags.IsExtAddress() {
			return i
		}
	}
	return n
}

// locate returns the file and byte position of unit from, and how many of want units below end it
// holds.
func (q *Queue) locate(want int, from, end message.QueueOffset) (key base.FileKey, at int64, n int) {
	fileBytes := q.table.set.QueueFileBytes
	off := int64(from) * format.UnitBytes
	at = off % fileBytes
	return base.FileKey{Queue: q.key, Start: off - at}, at, int(max(0, min(int64(want), int64(end-from), (fileBytes-at)/format.UnitBytes)))
}

// cacheFile inserts file into the descriptor cache. If it was deleted concurrently, it is evicted
// again and closed on release.
func (q *Queue) cacheFile(key base.FileKey, file sysio.File) *base.CachedFile {
	open := q.table.fdCache.Insert(key, file)
	deletedBelow := &q.deletedBelow
	if key.Ext {
		deletedBelow = &q.ext.deletedBelow
	}
	if key.Start < deletedBelow.Load() {
		q.table.fdCache.Drop(key)
	}
	return open
}

// ReadRaw reads units in [from, end) as they are stored, ignoring Min and Max. It stops at the end
// of a file or of the written units. Pending units have no ext address yet.
func (q *Queue) ReadRaw(dst []format.Unit, from, end message.QueueOffset) (int, error) {
	if q.source != nil {
		return q.readSource(dst, from, end)
	}
	n, end := q.readPending(dst, from, end)
	if n > 0 {
		return n, nil
	}
	key, at, n := q.locate(len(dst), from, end)
	if n == 0 {
		return 0, nil
	}
	open, err := q.openExisting(key)
	if err != nil {
		return 0, err
	}
	defer q.table.fdCache.Release(open)
	buf := q.table.chunks.get()
	defer q.table.chunks.put(buf)
	for done := 0; done < n; {
		k := min(n-done, unitChunk)
		m, err := open.File.ReadAt(buf[:k*format.UnitBytes], at+int64(done)*format.UnitBytes)
		for i := range m / format.UnitBytes {
			dst[done+i] = format.DecodeUnit(buf[i*format.UnitBytes:])
		}
		if m < k*format.UnitBytes {
			if err == nil || err == io.EOF {
				err = io.ErrUnexpectedEOF
			}
			return done + m/format.UnitBytes, fmt.Errorf("read %s at byte %d: %w", q.path(key), at, err)
		}
		done += k
	}
	return n, nil
}

func (q *Queue) dir() string {
	return filepath.Join(q.table.set.QueueDir, q.topic, strconv.FormatInt(int64(q.id), 10))
}

func (q *Queue) filePath(start int64) string { return format.DataPath(q.dir(), start) }

func (q *Queue) path(key base.FileKey) string {
	if key.Ext {
		return q.extPath(key.Start)
	}
	return q.filePath(key.Start)
}
