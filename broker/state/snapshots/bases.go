package snapshots

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/snapshot"
)

// Base snapshots
//
// An operator deletes a topic at 12:00, and takes the first backup at 12:05. The log still has the
// topic's messages, but a restore to 11:59 also needs the state files of an earlier moment, since
// the log can be replayed only forward. So each replica keeps a snapshot of its own from its first
// start, and another from the beginning of each later log file. A base snapshot goes when retention
// has deleted the log that follows it, and a backup copies the oldest that is left.
//
// A base snapshot is a copy. Hard links would not do for the files of compaction topics, which are
// changed in place, and would not bound the space that replaced files take.

const (
	basesDirName = "peregrine.bases"
	baseFormat   = "%020d-%020d-%d-%08x"
)

// base is the file of a base snapshot. Its name has all fields except bytes.
type base struct {
	from, end message.PhyOffset // as in snapshot.Manifest
	time      message.Millis
	sum       uint32 // see sumBefore
	bytes     int64
}

func (b base) name() string { return fmt.Sprintf(baseFormat, b.from, b.end, b.time, b.sum) }

// baseWriter is the goroutine that writes and deletes the base snapshots.
type baseWriter struct {
	*Server
	history string            // for which list was loaded
	list    []base            // oldest first
	nextAt  message.PhyOffset // the end that the log must reach before the next attempt
	hasTold bool              // of the last failure
}

var errTooLarge = errors.New("the state is too large for the log or for the free space of the disk")

func (s *Server) basePath(name string) string { return filepath.Join(s.Files.Root, basesDirName, name) }

// KeepBases starts to keep base snapshots, until Stop. The state files must have been saved once.
func (s *Server) KeepBases() { s.loops.Go((&baseWriter{Server: s}).run) }

func (s *baseWriter) run(ctx context.Context) {
	s.load(s.State.History())
	for pause := time.Duration(0); loop.Sleep(ctx, pause); {
		pause = basePoll
		if history := s.State.History(); history != s.history {
			s.load(history)
		}
		bytesMax := s.prune()
		s.publish() // add can wait for absent slaves
		if bytesMax > 0 && s.Store.Wrote() >= s.nextAt && s.isInNewFile(s.Store.Wrote()) && s.CheckBackup() == nil {
			s.report(ctx, s.add(ctx, bytesMax))
			pause = basePause
		}
	}
}

func (s *baseWriter) publish() { s.bases.Store(new(slices.Clone(s.list))) }

// sumBefore returns a checksum of a history and of the last bytes of the log before end. It ties a
// base snapshot to the log that it was taken from. A failover or a power cut can give those offsets
// to other records, and with another history the tables no longer follow from the log alone.
func (s *Server) sumBefore(history string, end message.PhyOffset) (_ uint32, err error) {
	data := []byte(history)
	if end > 0 {
		start := max(end-baseSumBytes, s.fileStart(end-1))
		data, err = s.Store.CommitLog().ReadAtMost(data, start, int(end-start))
	}
	return crc32.ChecksumIEEE(data), err
}

func (s *Server) fileStart(at message.PhyOffset) message.PhyOffset {
	return at - at%message.PhyOffset(s.Store.SegmentBytes())
}

func (s *baseWriter) isInNewFile(at message.PhyOffset) bool {
	return len(s.list) == 0 || s.fileStart(at) > s.list[len(s.list)-1].from
}

// load lists the base snapshots that are of this log and history, and deletes all other files. The
// log is truncated only while the store is closed, so the list stays right until Stop.
func (s *baseWriter) load(history string) {
	s.history = history
	s.list = nil
	s.nextAt = 0
	entries, _ := s.Files.FS.ReadDir(s.basePath("")) // add reports a directory that is unusable
	slices.SortFunc(entries, func(a, b sysio.Info) int { return cmp.Compare(a.Name, b.Name) })
	for _, e := range entries {
		b := base{bytes: e.Size}
		_, nameErr := fmt.Sscanf(e.Name, baseFormat, &b.from, &b.end, &b.time, &b.sum)
		if sum, err := s.sumBefore(history, b.end); nameErr != nil || err != nil || sum != b.sum || b.end > s.Store.Wrote() {
			s.remove(e.Name)
			continue
		}
		s.list = append(s.list, b)
		s.nextAt = b.end + message.PhyOffset(b.bytes*baseLogFactor)
	}
}

func (s *Server) remove(name string) {
	if err := sysio.IgnoreMissing(s.Files.FS.Remove(s.basePath(name))); err != nil {
		s.Logger.Warn("deleting a base snapshot failed; the next start tries again", "err", err)
	}
}

// prune deletes the base snapshots whose log is gone, and those whose space may decide whether
// sends are accepted. It returns the size that a new base snapshot may have.
func (s *baseWriter) prune() (bytesMax int64) {
	had, kept := len(s.list), int64(0)
	s.list = slices.DeleteFunc(s.list, func(b base) bool {
		if b.from < s.Store.MinPhy() || b == s.corruptBase.Load() {
			s.remove(b.name())
			return true
		}
		kept += b.bytes
		return false
	})
	if len(s.list) == 0 && had > 0 {
		s.nextAt = 0 // an idle broker would otherwise stay without a base snapshot
	}
	// The newest goes first, because the oldest reaches every moment that the others do.
	room, _ := s.Store.Room()
	for kept > max(room, -room) {
		b := s.list[len(s.list)-1]
		s.list = s.list[:len(s.list)-1]
		s.remove(b.name())
		kept -= b.bytes
		room += b.bytes
	}
	logBytes := max(int64(s.Store.Wrote()-s.Store.MinPhy()), s.Store.SegmentBytes())
	return min(max(logBytes/baseLogFactor, baseBytesMin), (room-kept)/2)
}

// add writes a base snapshot, unless that would need the same log files as the newest does.
func (s *baseWriter) add(ctx context.Context, bytesMax int64) error {
	if s.State.Checkpoint() != nil {
		return nil // the periodic checkpoint reports that
	}
	header, err := s.header()
	if err != nil || header.History != s.history || !s.isInNewFile(header.From) {
		return err
	}
	// The users are kept even without access control, which may be on again when a backup comes.
	files := s.Files
	files.WithoutUsers = false
	b, limited := base{from: header.From}, &limitedWriter{ctx: ctx, bytesMax: bytesMax}
	write := func(file sysio.File) (err error) {
		limited.file = file
		buffered := bufio.NewWriter(limited)
		w := snapshot.NewWriter(buffered, header)
		err = files.EachFile(ctx, snapshot.ForBackup, func(f *snapshot.File) error {
			if _, isMoved := snapshot.MovedStart(f.Path); isMoved {
				return nil
			}
			return w.File(f)
		})
		if err == nil {
			b.end, err = s.finish(w)
		}
		b.time = max(s.Store.Now(), s.Store.LastStoreTime())
		return cmp.Or(err, buffered.Flush())
	}
	// Only the owner may read the file, because it has passwords. Its name is known only at the
	// end.
	unnamed := s.basePath("new")
	err = files.FS.MkdirAll(s.basePath(""), sysio.DirMode)
	if err == nil {
		err = sysio.Replace(files.FS, unnamed, 0o600, write)
	}
	b.bytes = limited.bytes
	s.nextAt = s.Store.Wrote() + message.PhyOffset(b.bytes*baseLogFactor)
	if err != nil {
		return err
	}
	b.sum, err = s.sumBefore(s.history, b.end)
	if err == nil {
		err = files.FS.Rename(unnamed, s.basePath(b.name()))
	}
	if err != nil {
		return err
	}
	s.list = append(s.list, b)
	s.publish()
	return cmp.Or(files.FS.SyncDir(s.basePath("")), files.FS.SyncDir(files.Root))
}

// report logs the first of a series of failures.
func (s *baseWriter) report(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil && !s.hasTold {
		s.Logger.Info("no base snapshot was written; will retry", "err", err,
			"consequence", "a first backup may not reach back as far as the log does")
	}
	s.hasTold = err != nil
}

// limitedWriter appends to a file, and fails instead of exceeding bytesMax.
type limitedWriter struct {
	ctx             context.Context
	file            sysio.File
	bytes, bytesMax int64
}

func (w *limitedWriter) Write(p []byte) (int, error) {
	if w.bytes+int64(len(p)) > w.bytesMax {
		return 0, errTooLarge
	}
	n, err := w.file.WriteAt(p, w.bytes)
	w.bytes += int64(n)
	return n, cmp.Or(err, w.ctx.Err())
}

// oldestBase returns the oldest base snapshot whose log is still there. Its time is 0 if there is
// none.
func (s *Server) oldestBase() base {
	for _, b := range *cmp.Or(s.bases.Load(), new([]base)) {
		if b.from >= s.Store.MinPhy() && b != s.corruptBase.Load() {
			return b
		}
	}
	return base{}
}

// writeBase writes the oldest base snapshot as a stream for a backup.
func (s *Server) writeBase(c *session) error {
	errExpired := errors.New("retention has just deleted the log of the base snapshot")
	b := s.oldestBase()
	if b.time != c.baseTime {
		return errExpired
	}
	file, err := s.Files.FS.OpenFile(s.basePath(b.name()), os.O_RDONLY, 0)
	if err == nil {
		defer file.Close()
		// A move that is under way has files with records that the restored log may not reach.
		err = s.Files.CompleteBase(c.ctx, c, bufio.NewReader(io.NewSectionReader(file, 0, b.bytes)), s.fileStart(b.from))
	}
	if errors.Is(err, snapshot.ErrCorrupt) || errors.Is(err, os.ErrNotExist) {
		s.corruptBase.Store(b) // so the next backup gets the next base snapshot
	}
	if s.oldestBase() != b {
		return cmp.Or(err, errExpired)
	}
	return err
}
