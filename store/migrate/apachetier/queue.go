package apachetier

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sort"
	"sync/atomic"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

const (
	hashDigits   = 8
	unitsPerRead = 256
)

// file is one part of a series.
type file struct {
	path       string
	start, end int64
}

// series is a byte sequence in files without gaps (FlatAppendFile). No record or unit spans files.
type series []file

func listSeries(fsys sysio.FS, dir string) (s series, err error) {
	entries, err := base.ReadDirIfExists(fsys, dir)
	for _, e := range entries {
		if start, ok := format.ParseFileName(e.Name[min(hashDigits, len(e.Name)):]); ok && !e.Dir && e.Size > 0 {
			s = append(s, file{filepath.Join(dir, e.Name), start, start + e.Size})
		}
	}
	slices.SortFunc(s, func(a, b file) int { return cmp.Compare(a.start, b.start) })
	for i := 1; i < len(s); i++ {
		if s[i].start != s[i-1].end {
			return nil, base.Refuse(s[i].path,
				"this file does not continue %s; restore the missing part, or move the files before it away "+
					"and lose their messages", filepath.Base(s[i-1].path))
		}
	}
	return s, err
}

// at returns the file that holds a position, or nil.
func (s series) at(position int64) *file {
	if i := sort.Search(len(s), func(i int) bool { return s[i].end > position }); i < len(s) && s[i].start <= position {
		return &s[i]
	}
	return nil
}

func (f *file) read(fsys sysio.FS, b []byte, position int64) error {
	if n, err := sysio.ReadFileAt(fsys, f.path, b, position-f.start); n < len(b) {
		return fmt.Errorf("read %s: %w", f.path, err)
	}
	return nil
}

// queue is the tier of one queue. It implements consumequeue.Archive.
type queue struct {
	t          *Tier
	q          *store.Queue
	log, units series
	start, end message.QueueOffset // of the units that have a record
	first      atomic.Int64        // the first that has not expired
}

func openQueue(t *Tier, dir string) (a *queue, err error) {
	a = &queue{t: t}
	a.log, err = listSeries(t.FS, filepath.Join(dir, "COMMIT_LOG"))
	if err != nil {
		return nil, err
	}
	a.units, err = listSeries(t.FS, filepath.Join(dir, "CONSUME_QUEUE"))
	if err != nil || len(a.log) == 0 || len(a.units) == 0 {
		return a, err
	}
	// Find the offsets that have both a unit and a record. Apache RocketMQ appends to and deletes
	// from the two series independently, so they need not begin or end together.
	low, high := a.units[0].start/format.UnitBytes, a.units[len(a.units)-1].end/format.UnitBytes
	search := func(position int64) message.QueueOffset {
		return message.QueueOffset(low) + message.QueueOffset(sort.Search(int(high-low), func(i int) bool {
			u, failed := a.unitAt(message.QueueOffset(low) + message.QueueOffset(i))
			err = cmp.Or(err, failed)
			return int64(u.Phy)+int64(u.Size) > position
		}))
	}
	a.start = search(a.log[0].start)
	a.end = search(a.log[len(a.log)-1].end)
	a.first.Store(int64(a.start))
	return a, err
}

// Bounds implements consumequeue.Archive. The tier yields to the log, whose records clients can
// refer to by their offset.
func (a *queue) Bounds() (first, end message.QueueOffset) {
	if first, end = message.QueueOffset(a.first.Load()), min(a.end, a.q.Min()); first >= end {
		return 0, 0
	}
	return first, end
}

// readUnits reads at least one unit.
func (a *queue) readUnits(dst []format.Unit, from message.QueueOffset) (n int, err error) {
	position := int64(from) * format.UnitBytes
	f := a.units.at(position)
	if f == nil || f.end-position < format.UnitBytes {
		return 0, store.ErrOutOfRange
	}
	var buf [unitsPerRead * format.UnitBytes]byte
	n = int(min(int64(len(dst)), unitsPerRead, (f.end-position)/format.UnitBytes))
	if err := f.read(a.t.FS, buf[:n*format.UnitBytes], position); err != nil {
		return 0, err
	}
	for i := range n {
		dst[i] = format.DecodeUnit(buf[i*format.UnitBytes:])
	}
	return n, nil
}

func (a *queue) unitAt(offset message.QueueOffset) (format.Unit, error) {
	var one [1]format.Unit
	_, err := a.readUnits(one[:], offset)
	return one[0], err
}

// Units implements consumequeue.Archive.
func (a *queue) Units(dst []format.Unit, from message.QueueOffset) (message.QueueOffset, int, error) {
	first, end := a.Bounds()
	if from = max(from, first); from >= end {
		return from, 0, store.ErrOutOfRange
	}
	n, err := a.readUnits(dst[:min(int64(len(dst)), int64(end-from))], from)
	for i := range n {
		if !a.holds(dst[i]) {
			a.warnCorrupt(from+message.QueueOffset(i), errors.New("the ConsumeQueue entry is invalid"))
			dst[i] = format.Unit{Size: format.PreBlankSize}
		}
	}
	return from, n, err
}

func (a *queue) holds(u format.Unit) bool {
	f := a.log.at(int64(u.Phy))
	isPlausible := u.Valid() && u.Size <= message.TrustedBytesMax
	return isPlausible && f != nil && int64(u.Size) <= f.end-int64(u.Phy)
}

// ReadRecord implements consumequeue.Archive.
func (a *queue) ReadRecord(dst []byte, offset message.QueueOffset, _ format.Unit, v *message.View) ([]byte, error) {
	u, err := a.unitAt(offset)
	if err != nil {
		return dst, err
	}
	if !a.holds(u) {
		return dst, a.warnCorrupt(offset, errors.New("the ConsumeQueue entry is invalid"))
	}
	b := slices.Grow(dst, int(u.Size))[:len(dst)+int(u.Size)]
	if err := a.log.at(int64(u.Phy)).read(a.t.FS, b[len(dst):], int64(u.Phy)); err != nil {
		return dst, err
	}
	err = format.ParseCopy(b[len(dst):], format.BatchUnit{Unit: u, First: offset}, v)
	if err == nil && (string(v.Topic) != a.q.Topic() || v.QueueID != a.q.ID()) {
		err = errors.New("the message read from Apache RocketMQ's tiered storage belongs to another queue")
	}
	if err != nil {
		return dst, a.warnCorrupt(offset, err)
	}
	return b, nil
}

func (a *queue) warnCorrupt(offset message.QueueOffset, cause error) error {
	a.t.Store.Losses().Report(true, a.t.Logger.Warn, "skipping a corrupt message in Apache RocketMQ's tier",
		"topic", a.q.Topic(), "queue", a.q.ID(), "offset", offset, "err", cause)
	return fmt.Errorf("%w: %w", store.ErrNoRecord, cause)
}

// StoreTimeAt implements consumequeue.Archive.
func (a *queue) StoreTimeAt(from message.QueueOffset) (message.Millis, message.QueueOffset, error) {
	for from = max(from, message.QueueOffset(a.first.Load())); from < a.end; from++ {
		var v message.View
		if _, err := a.ReadRecord(nil, from, format.Unit{}, &v); !errors.Is(err, store.ErrNoRecord) {
			return v.StoreTimestamp, from, err
		}
	}
	return -1, from, store.ErrOutOfRange
}

// expire hides the messages that were stored before t. After an error, nothing changes.
func (a *queue) expire(t message.Millis) (err error) {
	first := message.QueueOffset(a.first.Load())
	kept := func(i int) bool {
		stored, _, failed := a.StoreTimeAt(first + message.QueueOffset(i))
		if !errors.Is(failed, store.ErrOutOfRange) {
			err = cmp.Or(err, failed)
		}
		return failed != nil || stored >= t
	}
	if first < a.end && !kept(0) {
		if n := sort.Search(int(a.end-first), kept); err == nil {
			a.first.Add(int64(n))
		}
	}
	return err
}
