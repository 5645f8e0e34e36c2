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

// chunkPool lends the buffer that units are encoded into.
type chunkPool struct{ pool sync.Pool }

func newChunkPool() *chunkPool {
	return &chunkPool{sync.Pool{New: func() any { return new([unitChunk * format.UnitBytes]byte) }}}
}

func (p *chunkPool) get() *[unitChunk * format.UnitBytes]byte {
	return p.pool.Get().(*[unitChunk * format.UnitBytes]byte)
}

func (p *chunkPool) put(b *[unitChunk * format.UnitBytes]byte) { p.pool.Put(b) }

// AppendUnits adds units whose first has queue offset first. For dispatch: one goroutine per queue, in log order. Units below
// Max are there already and are skipped. A gap in front of first is filled with pre-blank units, so that no offset shifts.
// When it returns nil the units are in the file (not durable: Flush), in memory, and visible. After an error nothing
// became visible and the same call may be made again.
//
// Units that belong to a topic of this name that was deleted are passed over, as are all once this one is.
//
// ErrBadTopic and ErrQueueGap tell of units that no queue can take, however often it is tried: the topic cannot name a
// directory, or the offset is so far off that only a damaged record can hold it. Append accepts no such record.
func (q *Queue) AppendUnits(first message.QueueOffset, units []format.Unit) error {
	if q.seq.Disabled() {
		return fmt.Errorf("%w: %q", base.ErrBadTopic, q.topic)
	}
	q.writeMu.Lock()
	defer q.writeMu.Unlock()
	if q.gone.Load() {
		return nil
	}
	for len(units) > 0 && units[0].Phy < q.startOffset {
		units, first = units[1:], first+1
	}
	if len(units) > 0 && units[0].Phy < q.table.recoveredEnd && first >= q.Max() {
		var err error
		if first, units, err = q.skipShifted(first, units); err != nil {
			return err
		}
	}
	if len(units) == 0 {
		return nil
	}
	end := q.Max()
	if first < 0 || (first-end > PreBlankUnitsMax && q.firstFile >= 0) {
		return fmt.Errorf("%w: %s-%d: the queue ends at %d, a unit has %d", base.ErrQueueGap, q.topic, q.id, end, first)
	}
	if skip := end - first; skip > 0 {
		if int64(skip) >= int64(len(units)) {
			return nil
		}
		units, first = units[skip:], end
	}
	if len(units) == 0 {
		return nil
	}
	if len(q.table.corrupt) > 0 {
		units = q.table.maskCorrupt(units)
	}
	if first > end {
		if err := q.fillGap(end, first); err != nil {
			return err
		}
	}
	if err := q.writeWithExt(first, units); err != nil {
		return err
	}
	nothingBelow := q.Min() == end
	q.publish(first, units)
	if first > end && nothingBelow {
		q.min.Store(int64(first)) // after max: a reader may meet pre-blank units, but never a queue with min above max
	}
	return nil
}

// writeWithExt writes units, with ext files their ext units before them.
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

// maskCorrupt puts pre-blank units in the place of those that name damaged records: the offset stays occupied, nothing is shown.
func (t *Table) maskCorrupt(units []format.Unit) []format.Unit {
	var copied []format.Unit
	for i, u := range units {
		if !t.corrupt[u.Phy] || u.IsPreBlank() {
			continue
		}
		if copied == nil {
			copied = append(copied, units...) // the caller's are borrowed
		}
		copied[i] = format.Unit{Size: format.PreBlankSize}
	}
	if copied == nil {
		return units
	}
	return copied
}

// publish makes written units visible. The caller holds writeMu.
func (q *Queue) publish(first message.QueueOffset, units []format.Unit) {
	end := first + message.QueueOffset(len(units))
	q.RaiseNext(end) // only has an effect for records of an earlier run
	q.ringMu.Lock()
	q.ring.push(first, units, &q.table.rings)
	q.idle = 0
	if q.firstOwn.Load() < 0 {
		q.firstOwn.Store(int64(first))
	}
	q.max.Store(int64(end))
	q.ringMu.Unlock()
	q.markDirty()
}

// fillGap writes pre-blank units from end up to first. A queue without files begins with the file that holds first; the part
// of that file in front of it is filled (ConsumeQueue.fillPreBlank of 5.5.0). The caller holds writeMu.
func (q *Queue) fillGap(end, first message.QueueOffset) error {
	from := end
	if q.firstFile < 0 && end == 0 {
		from = first - first%q.table.set.UnitsPerFile()
	}
	return q.write(from, nil, int(first-from))
}

// write puts count units, pre-blank ones where units is nil, at offset first, one pwrite per contiguous chunk in a file. The
// caller holds writeMu.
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
		if q.firstFile < 0 {
			q.firstFile = off - at
		}
		done += n
	}
	return nil
}

// writeTo writes into a file of the queue and makes it first if need be, full length.
func (q *Queue) writeTo(key base.FileKey, at int64, p []byte) error {
	open, err := q.openToWrite(key)
	if err != nil {
		return fmt.Errorf("%w: %s: %w", base.ErrWriteFailed, q.path(key), err)
	}
	_, err = open.File.WriteAt(p, at)
	q.table.fdCache.Release(open)
	if err == nil {
		return nil
	}
	if sysio.IsNoSpace(err) {
		return base.DiskFull(q.table.fsys, q.path(key), q.table.set.Current().WarnPct, err)
	}
	return fmt.Errorf("%w: %s: %w", base.ErrWriteFailed, q.path(key), err)
}

// openToWrite returns a file of the queue, full length, which it makes if need be. The caller releases it.
func (q *Queue) openToWrite(key base.FileKey) (*base.CachedFile, error) {
	open := q.table.fdCache.Acquire(key)
	if open == nil {
		file, err := q.openForWriting(key)
		if err != nil {
			return nil, err
		}
		open = q.cacheFile(key, file)
	}
	// Whoever reads or syncs may have opened one whose length could not be set.
	if !open.FullLength {
		if err := q.ensureLength(open.File, key.Ext); err != nil {
			q.table.fdCache.Release(open)
			return nil, err
		}
		open.FullLength = true
	}
	return open, nil
}

// openForWriting opens a file of the queue, and makes it if need be.
func (q *Queue) openForWriting(key base.FileKey) (sysio.File, error) {
	fsys, path := q.table.fsys, q.path(key)
	file, err := fsys.OpenFile(path, os.O_RDWR, 0o644)
	if !errors.Is(err, fs.ErrNotExist) {
		return file, err
	}
	if key.Ext {
		q.ext.dirChanged = true
	} else {
		q.dirChanged = true
	}
	file, err = fsys.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o644)
	if errors.Is(err, fs.ErrNotExist) {
		if err = fsys.MkdirAll(filepath.Dir(path), 0o755); err == nil {
			file, err = fsys.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o644)
		}
	}
	return file, err
}

// ensureLength gives a short file the length of its kind.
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

// ReadUnits reads units from offset from on out of the files and returns how many; fewer than len(dst) at Max or at the end
// of a file. ErrOutOfRange outside of [Min, Max). A tags code that is still an address (IsExtAddress) is not known: its ext
// unit cannot be read. Any goroutine; it may wait for the disk.
func (q *Queue) ReadUnits(dst []format.Unit, from message.QueueOffset) (int, error) {
	if from < q.Min() || from >= q.Max() {
		return 0, fmt.Errorf("%w: %s-%d has %d to %d, asked for %d", base.ErrOutOfRange, q.topic, q.id, q.Min(), q.Max(), from)
	}
	n, err := q.ReadRaw(dst, from, q.Max())
	q.ResolveTags(dst[:n])
	if err != nil && from < q.Min() {
		return 0, fmt.Errorf("%w: %s-%d now begins at %d, asked for %d", base.ErrOutOfRange, q.topic, q.id, q.Min(), from)
	}
	return n, err
}

// CachedUnits reads units from offset from on out of a file that is open, as far as they are in the page cache, and returns how
// many: it waits for no disk. 0: ask ReadUnits. Units of earlier runs are not among them, since nobody has looked at their
// records yet (ReadRecord does). Any goroutine.
// hot: 0 allocs, one preadv2, the lock of the open files
func (q *Queue) CachedUnits(dst []format.Unit, from message.QueueOffset) int {
	if firstOwn := q.firstOwn.Load(); firstOwn < 0 || int64(from) < firstOwn || from < q.Min() {
		return 0
	}
	key, at, n := q.locate(len(dst), from, q.Max())
	open := q.table.fdCache.Acquire(key)
	if open == nil {
		return 0
	}
	defer q.table.fdCache.ReleaseAsync(open)
	buf := q.table.chunks.get()
	defer q.table.chunks.put(buf)
	n = open.File.ReadCachedAt(buf[:min(n, unitChunk)*format.UnitBytes], at) / format.UnitBytes
	for i := range n {
		if dst[i] = format.DecodeUnit(buf[i*format.UnitBytes:]); dst[i].Tags.IsExtAddress() {
			return i
		}
	}
	return n
}

// locate is the file that holds unit from, where in it, and how many of want units it has below end.
func (q *Queue) locate(want int, from, end message.QueueOffset) (key base.FileKey, at int64, n int) {
	fileBytes := q.table.set.QueueFileBytes
	off := int64(from) * format.UnitBytes
	at = off % fileBytes
	return base.FileKey{Queue: q.key, Start: off - at}, at, int(max(0, min(int64(want), int64(end-from), (fileBytes-at)/format.UnitBytes)))
}

// cacheFile puts an open file of the queue into the cache, for the time of its use only if it was deleted meanwhile.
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

// ReadRaw is ReadUnits with a given end, for recovery too: addresses of ext units stay as they are.
func (q *Queue) ReadRaw(dst []format.Unit, from, end message.QueueOffset) (int, error) {
	key, at, n := q.locate(len(dst), from, end)
	if n == 0 {
		return 0, nil
	}
	open := q.table.fdCache.Acquire(key)
	if open == nil {
		// For writing as well: the cache may hand the descriptor to AppendUnits.
		file, err := q.table.fsys.OpenFile(q.path(key), os.O_RDWR, 0)
		if err != nil {
			return 0, err
		}
		open = q.cacheFile(key, file)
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
			return done + m/format.UnitBytes, fmt.Errorf("read %s at %d: %w", q.path(key), at, err)
		}
		done += k
	}
	return n, nil
}

func (q *Queue) dir() string {
	return filepath.Join(q.table.set.QueueDir, q.topic, strconv.FormatInt(int64(q.id), 10))
}

func (q *Queue) filePath(start int64) string { return format.DataPath(q.dir(), start) }

// path is where a file of the queue lies.
func (q *Queue) path(key base.FileKey) string {
	if key.Ext {
		return q.extPath(key.Start)
	}
	return q.filePath(key.Start)
}

// skipShifted drops the leading units of records that a queue has already, at other offsets: the original has shifted their units.
// Only records that recovery found can be such; the caller holds writeMu.
func (q *Queue) skipShifted(first message.QueueOffset, units []format.Unit) (message.QueueOffset, []format.Unit, error) {
	for o := q.Max() - 1; o >= q.Min(); o-- {
		var one [1]format.Unit
		if _, err := q.ReadUnits(one[:], o); err != nil { // from memory, mostly
			return first, units, err
		}
		if one[0].IsPreBlank() {
			continue
		}
		for len(units) > 0 && units[0].Phy <= one[0].Phy {
			first, units = first+1, units[1:]
		}
		break
	}
	return first, units, nil
}
