package compaction

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// progress is what passes know about a copy. It is not saved, so the first pass of a run examines
// every record.
type progress struct {
	clean      message.QueueOffset // no two records below it have the same key
	cleanBytes int64               // of those records
	unfinished bool                // the last pass had too many keys
	expiry     message.Millis      // when a deletion below clean can be dropped, or 0
	lastPass   message.Millis      // or when the copy was loaded
}

// keyHash identifies the whole text of KEYS. Producers must not be able to make two collide.
type keyHash [16]byte

// Key returns the key of a message with these properties, or nil if it has none.
//
// hot: 0 allocs.
func Key(properties []byte) []byte {
	key, _ := message.GetProperty(properties, message.PropertyKeys)
	if len(bytes.TrimSpace(key)) == 0 {
		return nil
	}
	return key
}

// compactIfDue runs a pass once per interval, if that removes a deletion or is likely to be worth
// rewriting the copy: it is small, or at least half of it is new.
func (l *queueLog) compactIfDue() error {
	now, total := l.s.Now(), l.bytes.Load()
	_, end := l.Bounds()
	if elapsed := int64(now - l.lastPass); !l.unfinished && elapsed >= 0 && elapsed < l.s.Config.CompactionScheduleInternal {
		return nil
	}
	due := l.clean < end && (l.unfinished || total <= l.s.logBytes || total >= 2*l.cleanBytes) || l.expiry != 0 && now >= l.expiry
	l.lastPass, l.unfinished = now, false
	if !due {
		return nil
	}
	return l.compact(now)
}

// entry is a record of the copy. Its slices are valid during one call of a visitor.
type entry struct {
	format.BatchUnit
	record   []byte
	key      keyHash
	keyed    bool // false for a corrupt record too, so that it is kept
	deletion bool
}

// stopped returns an error if a pass must be abandoned.
func (l *queueLog) stopped() error {
	if l.deleted.Load() || l.s.loops.Stopping() {
		return errors.New("the pass was stopped")
	}
	return nil
}

// scan visits the records from an offset on until visit returns false.
func (l *queueLog) scan(from message.QueueOffset, visit func(*entry) bool) error {
	var e entry
	more := true
	for i := 0; i < len(l.segments) && more; i++ {
		g := &l.segments[i]
		if g.Last.End() <= from {
			continue
		}
		file, err := l.s.FS.OpenFile(format.DataPath(l.logDir, g.start), os.O_RDONLY, 0)
		if err != nil {
			return err
		}
		failed := g.Each(l.s.FS, from, func(_ int64, u format.BatchUnit) bool {
			if err = l.stopped(); err != nil {
				return false
			}
			if !u.Valid() || !g.holds(u.Unit) {
				l.warnCorrupt(e.First+1, errors.New("the unit is invalid"))
				return true
			}
			e.record, err = g.read(file, e.record[:0], u)
			if err != nil {
				return false
			}
			var v message.View
			e.BatchUnit, e.keyed = u, false
			if format.ParseCopy(e.record, u, &v) == nil {
				key := Key(v.Properties)
				sum := sha256.Sum256(key)
				e.key = keyHash(sum[:])
				e.keyed = key != nil
				e.deletion = len(v.Body) == 0
			}
			more = visit(&e)
			return more
		})
		if err := errors.Join(err, failed, file.Close()); err != nil {
			return err
		}
	}
	return nil
}

// compact runs one pass. It maps the keys after clean to their last offsets, as many as fit, and
// then rewrites the copy if that removes anything.
func (l *queueLog) compact(now message.Millis) error {
	_, end := l.Bounds()
	last, next := map[keyHash]message.QueueOffset{}, progress{clean: end, lastPass: now}
	if err := l.scan(l.clean, func(e *entry) bool {
		if _, known := last[e.key]; e.keyed && !known && len(last) >= l.s.keysMax {
			next.clean, next.unfinished = e.First, true
		} else if e.keyed {
			last[e.key] = e.First
		}
		return !next.unfinished
	}); err != nil {
		return err
	}
	// The last record always stays: it marks how far the queue is copied.
	obsolete := func(e *entry) bool {
		return e.keyed && e.First < min(next.clean, end-1) && (last[e.key] > e.First || e.deletion && now >= e.Stored+deletionKept)
	}
	var removed, freed int64
	if err := l.scan(0, func(e *entry) bool {
		if obsolete(e) {
			removed, freed = removed+1, freed+int64(e.Size)
		} else if e.First < next.clean {
			next.cleanBytes += int64(e.Size)
			if expiry := e.Stored + deletionKept; e.keyed && e.deletion && (expiry > now || e.First < end-1) {
				next.expiry = min(cmp.Or(next.expiry, expiry), expiry)
			}
		}
		return e.First < next.clean
	}); err != nil {
		return err
	}
	if removed == 0 {
		l.progress = next
		return nil
	}
	// Beyond the spare space, the new files make retention delete unexpired messages. So does
	// keeping the obsolete records, but only by their own size.
	if kept := l.bytes.Load() - freed; kept > max(l.s.Store.SpareBytes(), freed) {
		l.s.Logger.Warn("postponing the compaction of a queue for lack of disk space", "topic", l.q.Topic(), "queue", l.q.ID(),
			"neededBytes", kept, "obsoleteBytes", freed, "hint", "it is compacted once half of it is obsolete")
		return nil
	}
	segments, err := l.rewrite(func(w *writer) (err error) {
		failed := l.scan(0, func(e *entry) bool {
			if !obsolete(e) {
				err = w.add(e.BatchUnit, e.record)
			}
			return err == nil
		})
		return cmp.Or(err, failed)
	})
	if err != nil {
		return err
	}
	l.replacement, l.progress = segments, next
	l.s.passes.Add(1)
	l.s.removed.Add(removed)
	return l.replace()
}

// rewrite writes the records that fill adds to new files beside the copy.
func (l *queueLog) rewrite(fill func(*writer) error) ([]segment, error) {
	w := writer{queueLog: l, suffix: newSuffix}
	err := l.discardPass()
	if err == nil {
		err = fill(&w)
	}
	if err == nil {
		err = w.flush()
	}
	if err != nil {
		return nil, errors.Join(err, l.discardPass())
	}
	return w.out, nil
}

// intentFormat is the content of the intent file: the number of new segments and their length.
const intentFormat = "segments=%d\nbytes=%d\n"

func (l *queueLog) intentPath() string { return filepath.Join(l.logDir, format.CompactionIntentName) }

// replace puts the replacement in place. It can be repeated, and must succeed before any other
// change.
func (l *queueLog) replace() error {
	n := int64(len(l.replacement))
	if err := sysio.AtomicWriteFile(l.s.FS, l.intentPath(), fmt.Appendf(nil, intentFormat, n, l.s.logBytes), false); err != nil {
		return err
	}
	l.filesMu.Lock()
	defer l.filesMu.Unlock()
	l.replacing = true
	if err := l.finishPass(n, l.s.logBytes); err != nil {
		return err
	}
	l.publish(l.replacement)
	l.replacement, l.replacing = nil, false
	return nil
}

// finishPass carries out an intent and removes it.
func (l *queueLog) finishPass(segments, logBytes int64) error {
	fsys := l.s.FS
	if err := l.eachFile(func(path string) error {
		if final, isNew := strings.CutSuffix(path, newSuffix); isNew {
			return fsys.Rename(path, final)
		}
		if start, ok := format.ParseFileName(filepath.Base(path)); ok && (start%logBytes != 0 || start/logBytes >= segments) {
			return fsys.Remove(path)
		}
		return nil
	}); err != nil {
		return err
	}
	return errors.Join(fsys.Remove(l.intentPath()), fsys.SyncDir(l.logDir))
}

// discardPass removes the files of a pass that has no intent.
func (l *queueLog) discardPass() error {
	return l.eachFile(func(path string) error {
		if strings.HasSuffix(path, newSuffix) || strings.HasPrefix(path, l.intentPath()) {
			return l.s.FS.Remove(path)
		}
		return nil
	})
}

// eachFile calls do for the files in both directories, and syncs those.
func (l *queueLog) eachFile(do func(path string) error) error {
	for _, dir := range []string{l.logDir, l.queueDir} {
		entries, err := base.ReadDirIfExists(l.s.FS, dir)
		for i := 0; i < len(entries) && err == nil; i++ {
			if !entries[i].Dir {
				err = do(filepath.Join(dir, entries[i].Name))
			}
		}
		if err == nil && entries != nil {
			err = l.s.FS.SyncDir(dir)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// resumePass completes or discards the pass that a crash has interrupted.
func (l *queueLog) resumePass() error {
	text, err := sysio.ReadFile(l.s.FS, l.intentPath())
	if errors.Is(err, fs.ErrNotExist) {
		if err := l.s.FS.SyncDir(l.logDir); err != nil { // a killed process may have removed it
			return err
		}
		return l.discardPass()
	}
	if err != nil {
		return err
	}
	var segments, logBytes int64
	if _, err := fmt.Sscanf(string(text), intentFormat, &segments, &logBytes); err != nil || segments <= 0 || logBytes <= 0 {
		return fmt.Errorf("%w: %s is corrupt; restore the directory from a backup or a replica", store.ErrRefused, l.intentPath())
	}
	if err := l.s.FS.SyncDir(l.logDir); err != nil { // or written it
		return err
	}
	return l.finishPass(segments, logBytes)
}
