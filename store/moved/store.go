package moved

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Options are the dependencies of a Store. All are required.
type Options struct {
	FS     sysio.FS
	Root   string // the store's directory
	Logger *slog.Logger
	// ReportLoss is datadir.Losses.Report.
	ReportLoss func(isLoss bool, log func(string, ...any), text string, attrs ...any)
	// TopicStart returns the log offset before which a topic's records belong to a deleted topic.
	TopicStart func(topic string) message.PhyOffset
}

// Store has the moved records of one broker. Its reads and Forget are safe for concurrent use. The
// methods that change files are for one goroutine at a time.
type Store struct {
	o   Options
	dir string

	// filesMu is held for reading during a read of the files, and exclusively while a file is
	// renamed or deleted. Otherwise a read could use the footer of a file that has been replaced.
	filesMu sync.RWMutex
	files   []*File // sorted by Start; changed only under filesMu

	queues       atomic.Pointer[map[Name]Extent] // never changed once it is published
	start        atomic.Int64                    // see Start
	bytes, count atomic.Int64                    // of files
	recent       recentEntries

	// mu guards the fields below, and is held to publish queues. It is taken before filesMu.
	mu       loop.Mutex
	deleted  map[Name]message.PhyOffset // see Forget
	isMoving bool                       // see BeginMove
	// isDeletedUnsaved means that the last write of deleted has failed.
	isDeletedUnsaved bool
	topics           atomic.Pointer[map[string]bool] // see HasTopic
}

// File is a file of moved records. It does not change.
type File struct {
	Start message.PhyOffset
	Path  string
	footer
}

// Extent describes the moved records of one queue. It is zero if the queue has none. Its offsets
// can have gaps.
type Extent struct {
	First, End        message.QueueOffset
	FirstPhy, LastPhy message.PhyOffset
	Entries, Bytes    int64

	key uint64
}

// with returns the extent after a later run has been added.
func (x Extent) with(r Run) Extent {
	// The offsets of a light queue begin again if the database of the light queues is lost. The
	// earlier records then belong to another queue of the same name.
	beginsAgain := r.FirstPhy > x.LastPhy && r.First < x.End
	if x.End == 0 || beginsAgain {
		x = Extent{First: r.First, FirstPhy: r.FirstPhy, key: r.key()}
	}
	if r.First < x.First {
		x.First = r.First
		x.FirstPhy = r.FirstPhy
	}
	x.End = max(x.End, r.End)
	x.LastPhy = max(x.LastPhy, r.LastPhy)
	x.Entries += r.Entries
	x.Bytes += r.Bytes
	return x
}

// Open reads the list of files and their runs. A corrupt file is listed as a loss and left alone.
func Open(o Options) (*Store, error) {
	s := &Store{o: o, dir: filepath.Join(o.Root, format.MovedDirName)}
	entries, err := base.ReadDirIfExists(o.FS, s.dir)
	if err == nil {
		err = s.loadDeleted()
	}
	for _, e := range entries {
		path := filepath.Join(s.dir, e.Name)
		if start, ok := format.ParseFileName(e.Name); ok {
			err = cmp.Or(err, s.load(&File{Start: message.PhyOffset(start), Path: path}))
		} else if strings.HasSuffix(e.Name, sysio.TempSuffix) {
			err = cmp.Or(err, o.FS.Remove(path))
		}
	}
	slices.SortFunc(s.files, func(a, b *File) int { return cmp.Compare(a.Start, b.Start) })
	if err == nil && len(entries) > 0 {
		// A killed process may have renamed a file without making that durable.
		err = o.FS.SyncDir(s.dir)
	}
	if err = cmp.Or(err, s.Reindex()); err != nil {
		return nil, fmt.Errorf("reading the messages that retention has moved to %s: %w", s.dir, err)
	}
	return s, nil
}

func (s *Store) load(f *File) error {
	err := s.withFile(f, func(file sysio.File) (err error) {
		f.footer, err = readFooter(file)
		return err
	})
	if errors.Is(err, errCorrupt) {
		s.o.ReportLoss(true, s.o.Logger.Error, "ignoring a corrupt file of moved messages; its messages are lost", "file", f.Path,
			"hint", "restore the file from a backup, or delete it")
		return nil
	}
	s.files = append(s.files, f)
	return err
}

func (s *Store) withFile(f *File, use func(sysio.File) error) error {
	file, err := s.o.FS.OpenFile(f.Path, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	return use(file)
}

// Runs reads the runs of a file, also those of deleted queues.
func (s *Store) Runs(f *File) (runs []Run, err error) {
	err = s.read(f, func(r reader) (err error) {
		runs, err = readRuns(r.file, f.footer)
		if errors.Is(err, errCorrupt) {
			s.o.ReportLoss(false, s.o.Logger.Warn, "the list of queues in a file of moved messages is corrupt; using its records",
				"file", f.Path, "hint", "see docs/runbooks/corrupt-records.md")
			runs, err = r.deriveRuns()
		}
		return err
	})
	return runs, err
}

// Reindex computes the extents from the runs of all files. Until then an extent can be too wide,
// which a reader takes for a gap.
func (s *Store) Reindex() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	queues := map[Name]Extent{}
	topics := map[string]bool{}
	needed := map[Name]bool{}
	for _, f := range s.files {
		runs, err := s.Runs(f)
		if err != nil {
			return err
		}
		for _, r := range runs {
			noteTopic(topics, r)
			if !s.isDeleted(r) {
				queues[r.Name] = queues[r.Name].with(r)
			} else {
				needed[r.Name] = true
			}
		}
	}
	s.publish(queues, topics)
	return s.pruneDeleted(func(name Name) bool { return needed[name] })
}

// index adds the runs of a file that follows all others.
func (s *Store) index(runs []Run) {
	s.mu.Lock()
	defer s.mu.Unlock()
	queues, topics := maps.Clone(*s.queues.Load()), maps.Clone(*s.topics.Load())
	for _, r := range runs {
		noteTopic(topics, r)
		if !s.isDeleted(r) {
			queues[r.Name] = queues[r.Name].with(r)
		}
	}
	s.publish(queues, topics)
}

func noteTopic(topics map[string]bool, r Run) {
	topics[r.Topic] = true
	if r.IsLight {
		topics[anyLightQueue] = true
	}
}

func (s *Store) publish(queues map[Name]Extent, topics map[string]bool) {
	var bytes int64
	for _, f := range s.files {
		bytes += f.Size()
	}
	s.start.Store(int64(s.endOf(-1)))
	s.bytes.Store(bytes)
	s.count.Store(int64(len(s.files)))
	s.topics.Store(&topics)
	s.queues.Store(&queues)
}

// ExtentOf describes the moved records of a queue. s may be nil.
//
// hot: 0 allocs, no locks
func (s *Store) ExtentOf(queue Name) Extent {
	if s == nil || s.count.Load() == 0 {
		return Extent{}
	}
	return (*s.queues.Load())[queue]
}

// Extents returns the queues that have moved records. The result must not be changed.
func (s *Store) Extents() map[Name]Extent { return *s.queues.Load() }

// HasTopic reports whether a file has records of a topic, even of a deleted topic.
func (s *Store) HasTopic(topic string) bool { return (*s.topics.Load())[topic] }

// HasLightQueues reports whether a file has records of a light queue, even of a deleted queue.
func (s *Store) HasLightQueues() bool { return s.HasTopic(anyLightQueue) }

// anyLightQueue stands for all light queues in Store.topics. No topic has this name.
const anyLightQueue = ""

// Start returns a log offset before which no record is moved.
func (s *Store) Start() message.PhyOffset { return message.PhyOffset(s.start.Load()) }

// Bytes returns the size of all files.
func (s *Store) Bytes() int64 { return s.bytes.Load() }

// Files returns the files, oldest first. It is for the goroutine that changes them.
func (s *Store) Files() []*File { return slices.Clone(s.files) }

// fileAt returns the index of the file that serves a log offset, or -1. It requires filesMu, unless
// the caller is the goroutine that changes the files.
func (s *Store) fileAt(phy message.PhyOffset) int {
	return sort.Search(len(s.files), func(i int) bool { return s.files[i].Start > phy }) - 1
}

// endOf returns the log offset up to which the file with this index serves records.
func (s *Store) endOf(index int) message.PhyOffset {
	if index+1 < len(s.files) {
		return s.files[index+1].Start
	}
	return math.MaxInt64
}
