package index

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/store/commitlog"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// ErrFull means that NextFile must be called before the next record can be added.
var ErrFull = errors.New("store: the key index file is full, and the next file must be created")

// ErrStopped means that a sync failed. Indexing resumes only after a restart.
var ErrStopped = errors.New("store: index sync failed; indexing stopped")

// Record holds the indexed fields of a log record. Add does not retain the slices.
type Record struct {
	Phy        message.PhyOffset
	StoreTime  message.Millis
	Topic      []byte
	Properties []byte
}

// Index finds records by topic and key (IndexService, 5.5.0). A single goroutine, the indexer,
// calls Recover and then Add, NextFile, Flush and Complete. Query, Stats and DeleteExpired may be
// called concurrently.
type Index struct {
	log        *commitlog.CommitLog
	checkpoint *datadir.Checkpoint
	recovered  LogState
	set        base.Settings
	fsys       sysio.FS
	geo        format.IndexGeometry
	dir        string
	logger     *slog.Logger
	reads      bool // indexFileReadEnable
	writes     bool // messageIndexEnable and indexFileWriteEnable

	mu    sync.RWMutex // guards files and their headers; leaf, held by queries to read a slot
	files []*indexFile // oldest first
	ready bool         // Recover has finished

	queries queryCounters

	added, reached atomic.Int64 // see Progress

	// Owned by the indexer goroutine.
	w           *indexWriter // of the newest file; nil until it is needed; set under mu, for queries
	endPhy      message.PhyOffset
	keys        KeyHasher
	needsBlocks bool   // Add stopped at the end of the allocated part of the file
	stopped     bool   // a sync failed
	retryPath   string // reused after a failed create, so that neither files nor distinct errors pile up

}

// LogState is the outcome of log recovery, which decides how far the index files are trusted.
type LogState struct {
	End      message.PhyOffset
	Clean    bool                  // the previous run shut down cleanly
	FullScan bool                  // the whole log was verified, so every item is verified too
	Corrupt  []format.CorruptRange // in log order
}

// New returns the index of dir, or nil if both reading and writing are disabled. A writable index
// is not ready until Recover.
func New(env base.Env, dir *datadir.Dir, log *commitlog.CommitLog, recovered LogState) (*Index, error) {
	set := env.Settings
	if set.Index.Items == 0 {
		return nil, nil
	}
	x := &Index{
		log: log, checkpoint: dir.Checkpoint, recovered: recovered, set: set, fsys: env.FS,
		geo: set.Index, dir: set.IndexDir, logger: env.Logger, reads: set.IndexRead, writes: set.IndexWrite, endPhy: -1,
	}
	for _, f := range dir.Layout.Index {
		x.files = append(x.files, &indexFile{name: f.Name, path: filepath.Join(x.dir, f.Name)})
	}
	if x.writes {
		return x, nil
	}
	if !recovered.Clean {
		x.dropUnsynced()
	}
	if !x.reads {
		return nil, nil
	}
	return x, x.load()
}

// Writes reports whether records are to be added (messageIndexEnable, indexFileWriteEnable).
func (x *Index) Writes() bool { return x.writes }

// Stats is a snapshot for metrics.
type Stats struct {
	Files int               `metric:"index_files" help:"index files"`
	Bytes int64             `metric:"index_bytes" help:"bytes allocated for index files"`
	Items int64             `metric:"index_items" help:"keys in the newest index file (limit maxIndexNum)"`
	End   message.PhyOffset // position of the newest record in the index, -1 if there is none

	QueryTimes  stagetime.Times `metric:"index_query_seconds" help:"duration of key queries"`
	ItemsWalked uint64          `metric:"index_items_walked_total" help:"index items read by key queries; many per query mean long hash chains (maxHashSlotNum)"`
}

// Stats returns the current size of the index.
func (x *Index) Stats() Stats {
	x.mu.RLock()
	defer x.mu.RUnlock()
	st := Stats{Files: len(x.files), Bytes: int64(len(x.files)) * x.geo.FileBytes(), End: -1}
	x.queries.times.AddTo(&st.QueryTimes)
	st.ItemsWalked = x.queries.items.Load()
	if n := len(x.files); n > 0 && x.ready {
		h := &x.files[n-1].header
		st.Items = int64(h.Count) - 1
		st.End = h.EndPhy
	}
	return st
}

// Add indexes the UNIQ_KEY, KEYS and TAGS of records, which must be in log order, and returns how
// many it processed. Records already indexed are skipped. On ErrFull, drop all slices of the log's
// mapping and call NextFile, which can be slow.
//
// hot: 0 allocs
func (x *Index) Add(records []Record) (int, error) {
	if x.stopped {
		return 0, ErrStopped
	}
	// Hold the lock for the whole batch, because a query must not read a slot while it is being
	// updated.
	x.mu.Lock()
	done, err := x.add(records)
	if done > 0 {
		x.reached.Store(int64(records[done-1].Phy))
	}
	if x.w != nil {
		newest := x.files[len(x.files)-1]
		x.added.Add(int64(x.w.header.Count - newest.header.Count))
		if newest.suspect {
			x.w.header.SlotsUsed = slotsSuspect
		}
		x.w.writeHeader()
		newest.header = x.w.header
	}
	x.mu.Unlock()
	if x.w != nil {
		x.w.writeBackItems()
	}
	return done, err
}

// Progress returns the number of items that Add has written since the start, and the position of
// the last record that it has processed.
func (x *Index) Progress() (items int64, reached message.PhyOffset) {
	return x.added.Load(), message.PhyOffset(x.reached.Load())
}

func (x *Index) add(records []Record) (int, error) {
	for i := range records {
		r := &records[i]
		if r.Phy <= x.endPhy {
			continue
		}
		hashes := x.keys.Hashes(r)
		if len(hashes) == 0 {
			continue
		}
		if x.w == nil {
			return i, ErrFull
		}
		if !x.w.fits(len(hashes)) {
			if x.w.header.Count > 1 {
				return i, ErrFull
			}
			// The record has more keys than even an empty file can hold. Index as many as fit.
			hashes = hashes[:x.geo.Items-1]
		}
		if x.geo.ItemAt(int64(x.w.header.Count)+int64(len(hashes))) > x.w.allocated {
			x.needsBlocks = true
			return i, ErrFull
		}
		x.w.add(r.Phy, r.StoreTime, hashes)
		x.endPhy = r.Phy
	}
	return len(records), nil
}

// NextFile opens the newest file for writing, allocates more of it or, if it is full, syncs it and
// creates another. After an error, wait RetryInterval before retrying.
func (x *Index) NextFile() error {
	if x.stopped {
		return ErrStopped
	}
	if x.needsBlocks {
		err := x.allocate(x.w, x.w.allocated+1)
		x.needsBlocks = err != nil
		return err
	}
	if x.w != nil {
		if err := x.sealFile(); err != nil {
			return err
		}
	} else if n := len(x.files); n > 0 && int64(x.files[n-1].header.Count) < x.geo.Items {
		if err := x.reopen(x.files[n-1]); err != nil {
			return fmt.Errorf("store: index: %w", err)
		}
		return nil
	}
	if err := x.create(); err != nil {
		return fmt.Errorf("store: index: %w", err)
	}
	return nil
}

// sealFile syncs and closes the newest file and records it in the checkpoint.
func (x *Index) sealFile() error {
	if err := x.Complete(); err != nil {
		return err
	}
	x.checkpoint.SetIndex(x.w.header.EndTime)
	if err := x.checkpoint.Save(true); err != nil {
		x.logger.Warn("checkpoint write failed", "err", err)
	}
	return x.setWriter(nil)
}

// setWriter replaces the writer, and closes the old writer if there is one.
func (x *Index) setWriter(w *indexWriter) error {
	x.mu.Lock()
	old := x.w
	x.w = w
	x.mu.Unlock()
	if old == nil {
		return nil
	}
	return errors.Join(old.unmap(), old.file.Close())
}

// Flush makes all added items durable, which is enough for Recover. A failure is permanent, because
// the kernel may have dropped the pages.
func (x *Index) Flush() error { return x.flush(false) }

// Complete is Flush, and also brings the slots in the newest file up to date. It must precede a
// clean shutdown, after which Apache RocketMQ and Recover trust the slots.
func (x *Index) Complete() error { return x.flush(true) }

func (x *Index) flush(withSlots bool) error {
	if x.stopped {
		return ErrStopped
	}
	if x.w == nil {
		return nil
	}
	if err := x.w.sync(x.log.Pacer(), withSlots); err != nil {
		x.stopped = true
		return fmt.Errorf("%w: %w", ErrStopped, err)
	}
	return nil
}

func (x *Index) reopen(f *indexFile) error {
	file, err := x.fsys.OpenFile(f.path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	w, err := x.openWriter(file, f.header)
	if err != nil {
		file.Close()
		return err
	}
	return x.setWriter(w)
}

// create creates the next file and removes it again on failure.
func (x *Index) create() error {
	if err := base.MakeDir(x.fsys, x.dir); err != nil {
		return err
	}
	if x.retryPath == "" {
		x.retryPath = filepath.Join(x.dir, x.nextName(time.Now()))
	}
	path := x.retryPath
	file, err := x.fsys.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, sysio.FileMode)
	if err != nil {
		return err
	}
	header := format.IndexHeader{Count: 1}
	if n := len(x.files); n > 0 {
		// As in Apache RocketMQ, an empty file records where its predecessor ended.
		last := &x.files[n-1].header
		header = format.IndexHeader{BeginTime: last.EndTime, EndTime: last.EndTime, BeginPhy: last.EndPhy, EndPhy: last.EndPhy, Count: 1}
	}
	w, err := x.openWriter(file, header)
	if err == nil {
		w.writeHeader()
		// Count the file as unsynced, so that the next sync writes its header even if no item is
		// added.
		w.synced = 0
		err = x.fsys.SyncDir(x.dir)
		if err != nil {
			_ = w.unmap()
		}
	}
	if err != nil {
		file.Close()
		// An error is ignored. If the file stays, the next attempt reuses it through retryPath.
		_ = x.fsys.Remove(path)
		return err
	}
	x.retryPath = ""
	x.mu.Lock()
	x.w = w
	x.files = append(x.files, &indexFile{name: filepath.Base(path), path: path, header: header})
	x.mu.Unlock()
	return nil
}

// nextName returns the local time, or the successor of the newest name if the clock was set back.
func (x *Index) nextName(now time.Time) string {
	name := strings.Replace(now.Format(format.IndexNameLayout), ".", "", 1)
	if n := len(x.files); n > 0 && name <= x.files[n-1].name {
		if last, err := strconv.ParseInt(x.files[n-1].name, 10, 64); err == nil {
			return fmt.Sprintf("%0*d", format.IndexNameDigits, last+1)
		}
	}
	return name
}

// DeleteExpired deletes the files whose records all precede minPhy, except the newest.
func (x *Index) DeleteExpired(minPhy message.PhyOffset) (deleted int, err error) {
	if !x.writes {
		return 0, nil
	}
	for {
		x.mu.Lock()
		if !x.ready || len(x.files) < 2 || x.files[0].header.EndPhy >= minPhy {
			x.mu.Unlock()
			break
		}
		f := x.files[0]
		x.files = x.files[1:]
		x.mu.Unlock()
		if rerr := x.fsys.Remove(f.path); rerr != nil && !errors.Is(rerr, fs.ErrNotExist) {
			return deleted, fmt.Errorf("store: index: %w", rerr)
		}
		deleted++
	}
	if deleted > 0 {
		err = x.fsys.SyncDir(x.dir)
	}
	return deleted, err
}

// Close releases the open file without syncing it. The indexer must have stopped.
func (x *Index) Close() { _ = x.setWriter(nil) }

// Headers returns the current header of each file, by path.
func (x *Index) Headers() map[string]format.IndexHeader {
	x.mu.RLock()
	defer x.mu.RUnlock()
	headers := make(map[string]format.IndexHeader, len(x.files))
	for _, f := range x.files {
		headers[f.path] = f.header
	}
	return headers
}
