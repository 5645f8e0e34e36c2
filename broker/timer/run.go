package timer

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"peregrine/internal/sysio"
)

// reader iterates over sorted entries. It skips corrupt ones.
type reader struct {
	src        io.ReaderAt
	name       string
	reportLoss func(text string, attrs ...any)
	at, size   int64
	consumed   int64 // bytes of the valid entries that were passed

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
		r.window = r.window[:size]
		r.windowAt = at
		if _, err := r.src.ReadAt(r.window, at); err != nil {
			// Empty the window, or the next call would return its contents as if the read had
			// succeeded.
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

	// The sizes in a corrupt header cannot be trusted, so the search for the next intact entry
	// moves on byte by byte. The magic number saves a checksum at almost every position.
	for r.head == nil && r.at < r.size {
		room := r.size - r.at
		b, err := r.view(r.at, int(min(headerBytes, room)))
		if err == nil && entry(b).plausible(room) {
			if b, err = r.view(r.at, entry(b).headBytes()); err == nil && entry(b).intact() {
				r.head = b
				break
			}
		}

		// An I/O error may be temporary, so return it without skipping any entry.
		if err != nil {
			return nil, err
		}
		r.at++
	}
	if r.at > from {
		r.reportLoss("skipping corrupt timer entries", "file", r.name, "position", from, "bytes", r.at-from)
	}
	return r.head, nil
}

// read fills dst with the bytes of the current entry from offset on. It leaves the window alone.
func (r *reader) read(dst []byte, offset int64) error {
	if rest := r.window[r.at-r.windowAt:]; offset+int64(len(dst)) <= int64(len(rest)) {
		copy(dst, rest[offset:])
		return nil
	}

	// Moving the window would invalidate head, which the caller still uses.
	if _, err := r.src.ReadAt(dst, r.at+offset); err != nil {
		return fmt.Errorf("reading %s: %w", r.name, err)
	}
	return nil
}

// next passes the entry that peek has returned.
func (r *reader) next() {
	n := r.head.size()
	r.at += n
	r.consumed += n
	r.head = nil
}

func (r *reader) remaining() int64 { return r.size - r.at }

// run is an immutable file of pending entries, sorted by key and so by due time. The entries before
// the reader's position are done.
type run struct {
	reader
	id      uint64
	data    []byte     // the content, until it is saved
	file    sysio.File // nil until then
	merging bool
}

// finished reports whether a run can be dropped: all its entries are done, a checkpoint has written
// its file, and no merge is reading it.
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

// runDir is the directory of the runs and the state file. It is immutable, so background tasks may
// use it.
type runDir struct {
	fs         sysio.FS
	path       string
	reportLoss func(text string, attrs ...any)
}

func (d *runDir) runPath(id uint64) string {
	return filepath.Join(d.path, fmt.Sprintf("%020d%s", id, runSuffix))
}

func (d *runDir) statePath() string { return filepath.Join(d.path, stateName) }

func (d *runDir) newRun(id uint64, src io.ReaderAt, size int64) *run {
	return &run{id: id, reader: reader{src: src, size: size, name: d.runPath(id), reportLoss: d.reportLoss}}
}

// writeRun durably creates a run file with the content that fill writes. After an error there is no
// file.
func (d *runDir) writeRun(id uint64, fill func(io.Writer) error) (sysio.File, error) {
	// No checkpoint names the file yet, so it needs no temporary name: load ignores a torn one.
	f, err := d.fs.OpenFile(d.runPath(id), os.O_RDWR|os.O_CREATE|os.O_TRUNC, sysio.FileMode)
	if err != nil {
		return nil, err
	}
	if err = fill(io.NewOffsetWriter(f, 0)); err == nil {
		err = errors.Join(f.Datasync(), d.fs.SyncDir(d.path))
	}

	// The cause may be a full disk, where the log needs the space of the partial file.
	if err != nil {
		return nil, errors.Join(err, f.Close(), d.fs.Remove(d.runPath(id)))
	}
	return f, nil
}
