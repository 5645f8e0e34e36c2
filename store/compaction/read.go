package compaction

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"slices"
	"sort"
	"sync"
	"sync/atomic"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/format"
)

// segment is a log file and the queue file of the same name. Its units point into that log file,
// whose first byte has the position start.
type segment struct {
	format.BatchFile
	start                int64
	logBytes, queueBytes int64 // lengths of the files
}

// used returns the bytes that the records take.
func (g *segment) used() int64 {
	if g.Units == 0 {
		return 0
	}
	return int64(g.Last.Phy) + int64(g.Last.Size) - g.start
}

// holds reports whether u lies within the log file.
func (g *segment) holds(u format.Unit) bool {
	return u.Valid() && int64(u.Phy) >= g.start && int64(u.Phy)-g.start <= g.logBytes-int64(u.Size)
}

// queueLog is the compacted copy of one queue: its records in files of their own, which outlive the
// commit log and are rewritten without the superseded records. It implements
// consumequeue.CompactedArchive.
type queueLog struct {
	s                *Service
	q                *store.Queue
	logDir, queueDir string

	// These are read without a lock, because a pass holds writeMu for long.
	first, end      atomic.Int64 // the queue offsets in segments; see Bounds
	messages, bytes atomic.Int64 // the size of segments
	examined        atomic.Int64 // the queue offset up to which catchUp has looked; see copied
	deleted         atomic.Bool  // remove has begun: a pass must end, and nothing more be written
	incomplete      atomic.Bool  // see Service.Incomplete

	// writeMu is held to change the files, also while a slave waits for its master's copy. It
	// guards the fields below.
	writeMu     loop.Mutex
	replacement []segment // the result of a pass, until it is in place
	progress

	// filesMu is held to read the files, and exclusively to change segments, which also takes
	// writeMu.
	filesMu   sync.RWMutex
	segments  []segment // none is empty
	replacing bool      // the files are a mixture of old and new ones

	cacheMu sync.Mutex // leaf; guards the fields below
	cache   []format.BatchUnit
	// cacheFrom is the offset that was looked up to fill cache. There is no unit between it and
	// cache[0].
	cacheFrom message.QueueOffset
}

// publish makes readers see segments as the files of the compacted copy. The caller holds filesMu.
func (l *queueLog) publish(segments []segment) {
	l.segments = segments
	// cacheMu is not needed here. Every user of the cache holds filesMu, which the caller has
	// locked exclusively.
	l.cache = nil
	var messages, bytes int64
	for i := range segments {
		messages += segments[i].Units
		bytes += segments[i].used()
	}
	l.messages.Store(messages)
	l.bytes.Store(bytes)
	if len(segments) > 0 {
		// Store first before end. Bounds loads them in the opposite order, so when an empty copy
		// gets its first records, a reader that sees the new end also sees the new first.
		l.first.Store(int64(segments[0].First.First))
		l.end.Store(int64(segments[len(segments)-1].Last.End()))
	}
}

// Bounds implements consumequeue.Archive.
func (l *queueLog) Bounds() (first, end message.QueueOffset) {
	end = message.QueueOffset(l.end.Load())
	return message.QueueOffset(l.first.Load()), end
}

// Incomplete implements consumequeue.CompactedArchive.
func (l *queueLog) Incomplete() bool { return l.incomplete.Load() }

// copied returns the offset below which every message is in the copy or cannot be read. It exceeds
// the end of the copy if the last records are corrupt.
func (l *queueLog) copied() message.QueueOffset {
	return message.QueueOffset(max(l.end.Load(), l.examined.Load()))
}

var errReplacing = errors.New("compaction: replacing the files of the queue has failed; see the broker's log")

// find returns a few valid units, starting with the first at or after from. The caller holds
// filesMu, and must not modify the result.
func (l *queueLog) find(from message.QueueOffset) (units []format.BatchUnit, err error) {
	if l.replacing {
		// The units in memory do not describe the files.
		return nil, errReplacing
	}

	// Try the cached units first. A consumer calls find for the units and then again for each of
	// their records, and every call would otherwise read the queue file.
	l.cacheMu.Lock()
	if from >= l.cacheFrom {
		units = l.cache[sort.Search(len(l.cache), func(i int) bool { return l.cache[i].First >= from }):]
	}
	l.cacheMu.Unlock()
	if len(units) > 0 {
		return units, nil
	}

	for i, next := 0, from; i < len(l.segments) && len(units) == 0 && err == nil; i++ {
		g := &l.segments[i]
		if g.Last.End() <= from {
			continue
		}
		err = g.Each(l.s.FS, from, func(_ int64, u format.BatchUnit) bool {
			// Units have no checksum. One that is out of order would make a consumer skip or repeat
			// messages.
			isInOrder := u.First >= next && u.First <= g.Last.First
			if u.Valid() && g.holds(u.Unit) && isInOrder {
				units = append(units, u)
				next = u.First + 1
			} else {
				l.warnCorrupt(next, errors.New("the message's entry in compactionCq is invalid"))
			}
			return len(units) < cachedUnits
		})
	}
	if len(units) == 0 || err != nil {
		return nil, cmp.Or(err, store.ErrOutOfRange) // the queue is being deleted
	}
	l.cacheMu.Lock()
	l.cache = units
	l.cacheFrom = from
	l.cacheMu.Unlock()
	return units, nil
}

func (l *queueLog) warnCorrupt(offset message.QueueOffset, cause error) {
	l.s.Store.Losses().Report(true, l.s.Logger.Warn, "skipping a corrupt message of a compaction topic", "topic", l.q.Topic(),
		"queue", l.q.ID(), "offset", offset, "err", cause, "hint", "peregrine dump --verify lists all corruption")
}

// Units implements consumequeue.Archive.
func (l *queueLog) Units(dst []format.Unit, from message.QueueOffset) (first message.QueueOffset, n int, err error) {
	l.filesMu.RLock()
	defer l.filesMu.RUnlock()
	units, err := l.find(from)
	if err != nil {
		return from, 0, err
	}

	// The caller assumes that the units have consecutive offsets. So stop at the first offset whose
	// message a pass has removed.
	for first = units[0].First; n < min(len(dst), len(units)) && units[n].First == first+message.QueueOffset(n); n++ {
		dst[n] = units[n].Unit
	}
	return first, n, nil
}

// StoreTimeAt implements consumequeue.Archive.
func (l *queueLog) StoreTimeAt(from message.QueueOffset) (message.Millis, message.QueueOffset, error) {
	l.filesMu.RLock()
	defer l.filesMu.RUnlock()
	units, err := l.find(from)
	if err != nil {
		return -1, from, err
	}
	return units[0].Stored, units[0].First, nil
}

// ReadRecord implements consumequeue.Archive. It looks the unit up again, because a pass may have
// moved or removed the record.
func (l *queueLog) ReadRecord(dst []byte, offset message.QueueOffset, _ format.Unit, v *message.View) ([]byte, error) {
	l.filesMu.RLock()
	defer l.filesMu.RUnlock()
	units, err := l.find(offset)
	if err != nil || units[0].First != offset {
		return dst, cmp.Or(err, store.ErrOutOfRange)
	}

	// find has returned only units that their segment holds.
	g := &l.segments[slices.IndexFunc(l.segments, func(g segment) bool { return g.holds(units[0].Unit) })]
	file, err := l.s.FS.OpenFile(format.DataPath(l.logDir, g.start), os.O_RDONLY, 0)
	if err != nil {
		return dst, err
	}
	defer file.Close()
	b, err := g.read(file, dst, units[0])
	if err != nil {
		return dst, err
	}
	if err := format.ParseCopy(b[len(dst):], units[0], v); err != nil {
		// ErrNoRecord makes the consumer skip the message and not retry it for ever.
		l.warnCorrupt(offset, err)
		return dst, fmt.Errorf("%w: %w", store.ErrNoRecord, err)
	}
	return b, nil
}

// read appends the bytes of u, which g holds, from its log file.
func (g *segment) read(file sysio.File, dst []byte, u format.BatchUnit) ([]byte, error) {
	b := slices.Grow(dst, int(u.Size))[:len(dst)+int(u.Size)]
	if n, err := file.ReadAt(b[len(dst):], int64(u.Phy)-g.start); n < int(u.Size) {
		return dst, fmt.Errorf("read %s: %w", file.Name(), err)
	}
	return b, nil
}
