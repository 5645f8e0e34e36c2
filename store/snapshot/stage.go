package snapshot

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strconv"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// Names in the store directory.
const (
	// IncompleteName is the file that exists while a replica lacks state that its master has.
	IncompleteName = "peregrine.incomplete"
	// discardName is the file that asks the next open to delete the log.
	discardName = "peregrine.discard"
	// stageName is the directory of a received snapshot. Its files are numbered as in the manifest.
	stageName    = "peregrine.snapshot"
	manifestName = "manifest"
	queuesName   = "queues"
)

// Dir is the store directory of a replica. Its user holds the lock of the store, and makes one call
// at a time.
type Dir struct {
	FS   sysio.FS
	Root string
}

func (d Dir) path(names ...string) string { return filepath.Join(d.Root, filepath.Join(names...)) }

func (d Dir) stagedPath(i int) string { return d.path(stageName, strconv.Itoa(i)) }

func (d Dir) has(names ...string) (bool, error) {
	_, err := d.FS.Stat(d.path(names...))
	return err == nil, sysio.IgnoreMissing(err)
}

// remove durably removes a file, if it exists.
func (d Dir) remove(names ...string) error {
	path := d.path(names...)
	err := d.FS.Remove(path)
	// Sync even if the file is already gone. An earlier process may have removed it and died before
	// its sync.
	if err == nil || errors.Is(err, fs.ErrNotExist) {
		err = d.FS.SyncDir(filepath.Dir(path))
	}
	return sysio.IgnoreMissing(err)
}

// Incomplete reports whether the directory has the mark of MarkIncomplete.
func (d Dir) Incomplete() (bool, error) { return d.has(IncompleteName) }

// MarkIncomplete durably records that the replica lacks state, until a snapshot is installed.
func (d Dir) MarkIncomplete() error {
	return sysio.AtomicWriteFile(d.FS, d.path(IncompleteName), nil, false)
}

// MarkComplete undoes MarkIncomplete, for a replica that has got its state in another way.
func (d Dir) MarkComplete() error { return d.remove(IncompleteName) }

// RequestDiscard makes the next open delete the log and all that refers to it. Only the tables
// stay, since the replica needs its users to reach the master. MarkIncomplete must precede it.
func (d Dir) RequestDiscard() error {
	return sysio.AtomicWriteFile(d.FS, d.path(discardName), nil, false)
}

// Staged is a complete and verified snapshot that is not in use yet.
type Staged struct {
	*Manifest
	dir Dir
	// omittedFrom is the lowest name of the moved files that were left out, or unlimited.
	omittedFrom message.PhyOffset
}

const unlimited = message.PhyOffset(math.MaxInt64)

// stager writes the files of a stream.
type stager struct {
	dir                    Dir
	omitsFrom, omittedFrom message.PhyOffset // see StageBeside and Staged
	files                  []Entry           // without those that were left out
	file                   sysio.File        // the last one; nil before the first, and for a file that is left out
}

// Stage writes a stream to the staging directory, in place of any earlier one. It calls accept with
// the header, and gives up if that fails. After an error nothing is left.
func (d Dir) Stage(r io.Reader, p Purpose, accept func(Header) error) (*Staged, error) {
	return d.stage(r, p, unlimited, accept)
}

// StageBeside is Stage for a replica whose log begins at logStart. It leaves out the moved files
// whose records the replica has itself, since a second copy of them may not fit on its disk. Call
// CheckMoved before Commit.
func (d Dir) StageBeside(r io.Reader, logStart message.PhyOffset, accept func(Header) error) (*Staged, error) {
	hasOwn, err := d.hasMovedRecords()
	if err != nil {
		return nil, err
	}
	if hasOwn {
		logStart = 0
	}
	return d.stage(r, ForReplica, logStart, accept)
}

// CheckMoved fails if the replica no longer has the records of the moved files that were left out.
func (s *Staged) CheckMoved(logStart message.PhyOffset) error {
	hasOwn, err := s.dir.hasMovedRecords()
	if err == nil && !hasOwn && logStart > s.omittedFrom {
		return fmt.Errorf("this replica's log now begins at %d, so it needs the master's moved messages from %d on",
			logStart, s.omittedFrom)
	}
	return err
}

func (d Dir) stage(r io.Reader, p Purpose, omitsFrom message.PhyOffset, accept func(Header) error) (_ *Staged, err error) {
	if err := d.Unstage(); err != nil {
		return nil, err
	}
	if err := base.MakeDir(d.FS, d.path(stageName)); err != nil {
		return nil, err
	}
	staged := &Staged{dir: d}

	// The queues' offsets are written to a file too, and not kept in memory, because there can be
	// millions of queues.
	err = d.writeStream(queuesName, func(w io.Writer) error {
		queues := NewWriter(w, Header{})
		s := &stager{dir: d, omitsFrom: omitsFrom, omittedFrom: unlimited}
		m, err := decode(r, visitor{purpose: p, header: accept, file: s.begin, data: s.write, queue: queues.Queue})
		if err == nil {
			m.Files = s.files
		}
		staged.Manifest = m
		staged.omittedFrom = s.omittedFrom
		return cmp.Or(err, s.finish(), queues.End(0, 0))
	})
	if err != nil {
		return nil, errors.Join(err, d.Unstage())
	}
	return staged, nil
}

// writeStream durably writes a file of the staging directory, and syncs the names of the others.
func (d Dir) writeStream(name string, write func(io.Writer) error) error {
	return sysio.Replace(d.FS, d.path(stageName, name), sysio.FileMode, func(file sysio.File) error {
		w := bufio.NewWriterSize(io.NewOffsetWriter(file, 0), dataBytesMax)
		if err := write(w); err != nil {
			return err
		}
		return w.Flush()
	})
}

func (d Dir) readStream(path string, v visitor) (*Manifest, error) {
	file, err := d.FS.OpenFile(path, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return decode(bufio.NewReaderSize(io.NewSectionReader(file, 0, math.MaxInt64), dataBytesMax), v)
}

func (s *stager) begin(e Entry) error {
	if err := s.finish(); err != nil {
		return err
	}
	if start, isMoved := MovedStart(e.Path); isMoved && start >= s.omitsFrom {
		s.omittedFrom = min(s.omittedFrom, start)
		return nil
	}
	file, err := s.dir.FS.OpenFile(s.dir.stagedPath(len(s.files)), os.O_RDWR|os.O_CREATE|os.O_EXCL, modeOf(e.Path))
	if err != nil {
		return err
	}
	s.file = file
	s.files = append(s.files, e)
	return file.Truncate(e.Size)
}

func (s *stager) write(offset int64, content []byte) error {
	if s.file == nil {
		return nil
	}
	_, err := s.file.WriteAt(content, offset)
	return err
}

// finish syncs and closes the last file.
func (s *stager) finish() error {
	file := s.file
	if file == nil {
		return nil
	}
	s.file = nil
	return cmp.Or(file.Sync(), file.Close())
}

// Unstage deletes the staging directory.
func (d Dir) Unstage() error {
	// Remove the manifest first, and durably. If it outlasted any of its files, the next start
	// would find a committed snapshot that is incomplete.
	if err := d.remove(stageName, manifestName); err != nil {
		return err
	}
	return base.RemoveAll(d.FS, d.path(stageName))
}

// EachQueue calls visit for the queues of the snapshot, and returns its first error.
func (s *Staged) EachQueue(visit func(Queue) error) error {
	_, err := s.dir.readStream(s.dir.path(stageName, queuesName), visitor{queue: visit})
	return err
}

// Commit makes the next open install the snapshot. The log must be durable from From to End, and
// must not be truncated before that open. After an error, the snapshot may be committed or not.
func (s *Staged) Commit() error {
	if err := s.dir.markOwnMoved(); err != nil {
		return err
	}
	return s.dir.writeStream(manifestName, s.encode)
}
