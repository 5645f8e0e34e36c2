package timer

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/sysio"
)

// reader iterates over sorted entries. It skips corrupt ones.
type reader struct {
	src      io.ReaderAt
	name     string
	logger   *slog.Logger
	at, size int64
	consumed int64 // bytes of the valid entries that were passed

	head     entry // header and key of the entry at at, in window; nil if not read yet
	window   []byte
	windowAt int64
}

// view returns n bytes at offset at, valid until the next call. They must exist.
func (r *reader) view(at int64, n int) ([]byte, error) {
	if at < r.windowAt || at+int64(n) > r.windowAt+int64(len(r.window)) {
		size := int(min(int64(max(n, readBytes)), r.size-at))
		if cap(r.window) < size {
			r.window = make([]byte, size)
		}
		r.window, r.windowAt = r.window[:size], at
		if _, err := r.src.ReadAt(r.window, at); err != nil {
			r.window = r.window[:0]
			return nil, fmt.Errorf("reading %s: %w", r.name, err)
		}
	}
	return r.window[at-r.windowAt:][:n], nil
}

// peek returns the header and key of the current entry, or nil at the end. The result is valid
// until next.
func (r *reader) peek() (entry, error) {
	from := r.at
	for r.head == nil && r.at < r.size {
		room := r.size - r.at
		b, err := r.view(r.at, int(min(headerBytes, room)))
		if err == nil && entry(b).plausible(room) {
			if b, err = r.view(r.at, entry(b).headBytes()); err == nil && entry(b).intact() {
				r.head = b
				break
			}
		}
		if err != nil {
			return nil, err
		}
		r.at++
	}
	if r.at > from {
		r.logger.Error("skipping corrupt timer entries", "file", r.name, "position", from, "bytes", r.at-from)
	}
	return r.head, nil
}

// read fills dst with the bytes of the current entry from offset on. It leaves the window alone.
func (r *reader) read(dst []byte, offset int64) error {
	if rest := r.window[r.at-r.windowAt:]; offset+int64(len(dst)) <= int64(len(rest)) {
		copy(dst, rest[offset:])
		return nil
	}
	if _, err := r.src.ReadAt(dst, r.at+offset); err != nil {
		return fmt.Errorf("reading %s: %w", r.name, err)
	}
	return nil
}

// next passes the entry that peek has returned.
func (r *reader) next() {
	n := r.head.size()
	r.at = r.at + n
	r.consumed = r.consumed + n
	r.head = nil
}

func (r *reader) remaining() int64 { return r.size - r.at }

// run is an immutable sequence of sorted entries. Those before the reader's position are done.
type run struct {
	reader
	id      uint64
	data    []byte     // the content, until it is saved
	file    sysio.File // nil until then
	merging bool
}

func (r *run) finished() bool { return r.file != nil && !r.merging && r.remaining() == 0 }

// first returns the run with the smallest entry and that entry's head, or nil if all are at their
// end.
func first(runs []*run) (best *run, head entry, err error) {
	for _, r := range runs {
		e, err := r.peek()
		if err != nil {
			return nil, nil, err
		}
		if e != nil && (head == nil || compareEntries(e, head) < 0) {
			best, head = r, e
		}
	}
	return best, head, nil
}

const runSuffix = ".run"

func (s *Service) runPath(id uint64) string {
	return filepath.Join(s.dir, fmt.Sprintf("%020d%s", id, runSuffix))
}

func (s *Service) newRun(id uint64, src io.ReaderAt, size int64) *run {
	return &run{id: id, reader: reader{src: src, size: size, name: s.runPath(id), logger: s.logger}}
}

// writeRun durably creates a run file with the content that fill writes. After an error there is no
// file.
func (s *Service) writeRun(id uint64, fill func(io.Writer) error) (sysio.File, error) {
	f, err := s.opts.FS.OpenFile(s.runPath(id), os.O_RDWR|os.O_CREATE|os.O_TRUNC, sysio.FileMode)
	if err != nil {
		return nil, err
	}
	if err = fill(io.NewOffsetWriter(f, 0)); err == nil {
		err = errors.Join(f.Datasync(), s.opts.FS.SyncDir(s.dir))
	}
	if err != nil {
		return nil, errors.Join(err, f.Close(), s.opts.FS.Remove(s.runPath(id)))
	}
	return f, nil
}

var errStopped = errors.New("the timer service is stopping")

// mergeTo writes the remaining entries of runs to w, in order.
func (s *Service) mergeTo(w io.Writer, runs []*run) error {
	out, chunk := bufio.NewWriterSize(w, writeBytes), make([]byte, readBytes)
	for !s.stopping() {
		r, head, err := first(runs)
		if err != nil {
			return err
		}
		if r == nil {
			return out.Flush()
		}
		for at := int64(0); at < head.size(); at += readBytes {
			part := chunk[:min(readBytes, head.size()-at)]
			if err := r.read(part, at); err != nil {
				return err
			}
			if _, err := out.Write(part); err != nil {
				return err
			}
		}
		r.next()
	}
	return errStopped
}

// freeze turns the memtable into a run.
func (s *Service) freeze() {
	if s.memtable.Len() == 0 {
		return
	}
	slices.SortFunc(s.memtable.entries, compareEntries)
	data := slices.Concat(s.memtable.entries...)
	r := s.newRun(s.newRunID(), bytes.NewReader(data), int64(len(data)))
	r.data = data
	s.runs, s.memtable = append(s.runs, r), memtable{}
}

func (s *Service) newRunID() uint64 {
	s.lastRunID++
	return s.lastRunID
}

func tierOf(size int64) (tier int) {
	for size /= tierBytes; size > 0; size /= mergeWidth {
		tier++
	}
	return tier
}

// compact retires the finished runs and starts the merges that are needed. With reclaim, it also
// rewrites runs that are mostly done, to free their space.
func (s *Service) compact(reclaim bool) {
	s.retire((*run).finished)
	s.reportSpace()
	if time.Now().Before(s.mergeAfter) {
		return
	}
	tiers, width := map[int][]*run{}, mergeWidth
	if len(s.runs) >= runsMax {
		width = 2 // there may be no disk space for more
	}
	for _, r := range s.runs {
		if r.file == nil || r.merging {
			continue
		}
		if reclaim && r.at > max(r.remaining(), tierBytes) && s.merges == 0 {
			s.merge([]*run{r})
			continue
		}
		tier := tierOf(r.remaining())
		tiers[tier] = append(tiers[tier], r)
		if len(tiers[tier]) == width {
			s.merge(tiers[tier])
			delete(tiers, tier)
		}
	}
}

func (s *Service) reportSpace() {
	if s.opts.SetFull == nil {
		return
	}
	size := int64(0)
	for _, r := range s.runs {
		size += r.size
	}
	if size == 0 {
		s.opts.SetFull(false)
	} else if disk, err := s.opts.FS.DiskUsage(s.dir); err == nil {
		s.opts.SetFull(disk.Total > 0 && size > disk.Total/100*diskPercentMax)
	}
}

// retire removes runs. Their files are deleted once a checkpoint no longer names them.
func (s *Service) retire(done func(*run) bool) {
	s.runs = slices.DeleteFunc(s.runs, func(r *run) bool {
		if !done(r) {
			return false
		}
		_ = r.file.Close() // it is synced
		s.obsolete, s.dirty = append(s.obsolete, r.id), true
		return true
	})
}

// merge replaces inputs by one run, in the background. Delivery goes on meanwhile: it takes entries
// in the order in which the merge writes them, so what it has taken is a prefix of the output.
func (s *Service) merge(inputs []*run) {
	size := int64(0)
	for _, r := range inputs {
		size += r.remaining()
	}
	if disk, err := s.opts.FS.DiskUsage(s.dir); err == nil && disk.Usable < 2*size {
		return // the commit log needs the space more
	}
	id, copies := s.newRunID(), make([]*run, len(inputs))
	for i, r := range inputs {
		r.merging, r.consumed = true, 0
		copies[i] = s.newRun(r.id, r.file, r.size)
		copies[i].at = r.at
	}
	s.merges++
	s.background(func(context.Context) (finish func()) {
		f, err := s.writeRun(id, func(w io.Writer) error { return s.mergeTo(w, copies) })
		return func() {
			s.merges--
			merged := s.newRun(id, f, 0)
			for i, r := range inputs {
				r.merging = false
				merged.at += r.consumed
				merged.size += copies[i].consumed
			}
			if err == nil {
				merged.file = f
				s.retire(func(r *run) bool { return slices.Contains(inputs, r) })
				s.runs = append(s.runs, merged)
			} else if !errors.Is(err, errStopped) {
				s.logger.Warn("merging timer files failed; will retry", "bytes", size, "err", err)
				s.mergeAfter = time.Now().Add(mergeRetryPause)
			}
		}
	})
}
