package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
	"peregrine/store/snapshot"
)

// Extent describes the log of a replica. It is wire.ReadLogResponseHeader.
type Extent struct {
	Instance, History        string
	First, End, SegmentBytes int64
	IsMaster, HasTier        bool
	BaseTime                 int64
}

// Replica is a running master or slave.
type Replica interface {
	fmt.Stringer
	// ReadLog returns up to n bytes of the log. It returns fewer at the end of a file or of the
	// log, and none if the offset is not in the log. It is safe for concurrent use.
	ReadLog(ctx context.Context, offset int64, n int) (Extent, []byte, error)
	// ReadSnapshot returns a part of the stream of a snapshot. sequence counts the calls from 0.
	// baseTime is that of an Extent, or 0 for the present state.
	ReadSnapshot(ctx context.Context, baseTime, sequence int64) (data []byte, isLast bool, _ error)
}

// Options are the input of Save.
type Options struct {
	FS     sysio.FS
	Dir    string // gets a subdirectory with the name of Broker
	Broker string
	Master Replica
	Slaves []Replica
	// Rate limits the bytes per second. 0 means no limit.
	Rate int64
	// Keep is the time for which each moment can be restored; see manifest.expire.
	Keep time.Duration
	// Settings come from SettingsOf.
	Settings map[string]string
	// Wait is how long a slave may take to reach the master.
	Wait time.Duration
	// Progress gets the bytes of the log that have been copied, and those that have to be.
	Progress func(done, total int64)
	// Warn gets each problem that does not end the run.
	Warn func(error)
}

// Result describes a run that has succeeded.
type Result struct {
	Generation
	Source Replica
	Copied int64 // bytes of the log
}

// saver is one run.
type saver struct {
	Options
	dir      directory
	previous *manifest           // without branches if there is none
	listed   map[string][]*piece // the files of previous
	damaged  map[string]error    // those of them that are not intact
	pieces   map[int64][]piece   // by Start: all that the directory has

	// master is the master's extent at the start of the run, and tail has its bytes from tailAt.
	master Extent
	tail   []byte
	tailAt int64

	copied, total int64
	due           time.Time // when Rate admits the next request
}

// Save brings the backup of a broker name up to date. It tries the slaves and then the master, and
// each continues where the one before has failed. After an error the previous backup is intact.
func Save(ctx context.Context, o Options) (Result, error) {
	if err := o.checkDir(); err != nil {
		return Result{}, err
	}
	s := &saver{Options: o, damaged: map[string]error{}, dir: directory{o.FS, filepath.Join(o.Dir, o.Broker)}}
	if err := s.askMaster(ctx); err != nil {
		return Result{}, err
	}
	lock, err := s.lock()
	if err != nil {
		return Result{}, err
	}
	defer lock.Close()
	if err := s.readPrevious(); err != nil {
		return Result{}, err
	}
	// Old generations go first, or a disk that they have filled would stop all further runs.
	if s.previous.expire(time.Now().Add(-s.Keep)) {
		if err := s.commit(); err != nil {
			return Result{}, err
		}
	}
	if err := s.listFiles(); err != nil {
		return Result{}, err
	}
	if err := snapshot.CheckRoom(s.FS, s.total, s.dir.path); err != nil {
		return Result{}, fmt.Errorf("%w, or a lower --keep", err)
	}
	result, log, source, err := s.saveFromAny(ctx)
	if sysio.IsNoSpace(err) {
		// Give the space back, since a full disk may harm other programs or the broker itself.
		return Result{}, cmp.Or(s.prune(s.listed),
			fmt.Errorf("%w; the previous backup is kept, but a new one needs a larger disk, or a lower --keep", err))
	} else if err != nil {
		return Result{}, err
	}
	s.add(result.Generation, log)
	source.addBase()
	return result, s.commit()
}

// add puts a generation into the manifest, and warns of all that a restore would lack.
func (s *saver) add(g Generation, log []piece) {
	m, before := s.previous, s.previous.newest()
	if !m.add(g, log, s.master.SegmentBytes) && before != nil {
		s.Warn(fmt.Errorf("the log of %s does not continue its backup of %s; the broker has lost or deleted messages since then, "+
			"and the moments in between cannot be restored", s.Broker, formatTime(before.newest().Moment())))
	}
	m.expire(time.Now().Add(-s.Keep))
	for _, p := range log {
		for _, c := range p.Corrupt {
			s.Warn(fmt.Errorf("%s: %v; the backup has all other messages, see docs/runbooks/corrupt-records.md", s.Broker, c))
		}
	}
	m.Damaged = nil
	if len(s.damaged) == 0 {
		return
	}
	files := m.files()
	for _, name := range slices.Sorted(maps.Keys(s.damaged)) {
		if _, isNeeded := files[name]; isNeeded {
			m.Damaged = append(m.Damaged, name)
			s.Warn(fmt.Errorf(`%w; only older generations need it, which "peregrine backup list" shows`, s.damaged[name]))
		}
	}
}

// checkDir refuses a place where a restore would not find the backup.
func (o Options) checkDir() error {
	if !filepath.IsLocal(o.Broker) || filepath.Base(o.Broker) != o.Broker {
		return fmt.Errorf("the broker name %q cannot be the name of a directory; rename the broker", o.Broker)
	}
	parent := filepath.Join(o.Dir, "..")
	if _, err := o.FS.Stat(parent); errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s does not exist; create or mount it", parent)
	}
	// Restore accepts such a directory too, and would take its old backup instead of the new one.
	if IsOfOneBroker(o.FS, o.Dir) {
		return fmt.Errorf("%s is the part of a backup for one broker name; pass %s", o.Dir, parent)
	}
	return nil
}

// askMaster notes the end of the master's log. Every message that has been acknowledged so far is
// before that end.
func (s *saver) askMaster(ctx context.Context) (err error) {
	const tailBytes = 64 << 10
	s.master, _, err = s.Master.ReadLog(ctx, 0, 0)
	if err != nil {
		return err
	}
	if !s.master.IsMaster || s.master.SegmentBytes <= 0 {
		return fmt.Errorf("%s is not the master now, and may lack messages; repeat the backup when there is a master", s.Master)
	}
	s.tailAt = max(s.master.End-tailBytes, s.segmentOf(s.master.End-1), s.master.First)
	_, s.tail, err = s.Master.ReadLog(ctx, s.tailAt, int(s.master.End-s.tailAt))
	return err
}

// segmentOf returns the start of the log file that has an offset.
func (s *saver) segmentOf(offset int64) int64 { return offset - offset%s.master.SegmentBytes }

func (s *saver) lock() (io.Closer, error) {
	if err := cmp.Or(s.FS.MkdirAll(s.dir.path, dirMode), base.MakeDir(s.FS, s.dir.path), base.MakeDir(s.FS, s.Dir)); err != nil {
		return nil, err
	}
	lock, err := s.FS.Lock(s.dir.file(lockName))
	if errors.Is(err, sysio.ErrLocked) {
		return nil, fmt.Errorf("another backup is writing to %s; wait until it has ended", s.dir.path)
	}
	return lock, err
}

func (s *saver) readPrevious() error {
	m, err := s.dir.readManifest()
	s.previous = cmp.Or(m, &manifest{Format: formatVersion, Broker: s.Broker, Lineage: lineageOf(s.master.History)})
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case errors.Is(err, errDamaged):
		return fmt.Errorf("%w; choose another directory, or delete that file and its copy to begin afresh", err)
	case err == nil && m.Lineage != lineageOf(s.master.History):
		// A broker that has lost its disk comes back with the same name and an empty store. The
		// next scheduled run must not replace the backup that is needed just then.
		return fmt.Errorf("%s has the backup of another store with the broker name %s, taken at %s; "+
			"restore it, or choose another directory", s.dir.path, m.Broker, formatTime(m.newest().newest().Moment()))
	}
	return err
}

// listFiles finds the pieces of the previous backup and of interrupted runs, and estimates how much
// is left to copy.
func (s *saver) listFiles() error {
	entries, err := s.FS.ReadDir(s.dir.path)
	if err != nil {
		return err
	}
	present := map[string]sysio.Info{}
	for _, e := range entries {
		present[e.Name] = e
	}
	s.listed = s.previous.files()
	if err := s.verifyOld(present); err != nil {
		return err
	}
	s.pieces = map[int64][]piece{}
	s.total = s.master.End - s.master.First
	for _, e := range entries {
		// A piece that the manifest lacks has no time, and is verified before it is kept.
		var p piece
		if known := s.listed[e.Name]; len(known) > 0 {
			p = *known[0]
		} else if _, err := fmt.Sscanf(e.Name, pieceFormat, &p.Start, &p.End, &p.CRC); err != nil || e.Name != p.name() {
			continue
		}
		if s.damaged[e.Name] != nil {
			continue
		}
		s.pieces[p.Start] = append(s.pieces[p.Start], p)
		if p.Start >= s.master.First {
			s.total -= p.End - p.Start
		}
	}
	return nil
}

func (s *saver) saveFromAny(ctx context.Context) (result Result, log []piece, t *transfer, err error) {
	replicas := append(slices.Clone(s.Slaves), s.Master)
	for i, r := range replicas {
		isLast := i == len(replicas)-1
		t = &transfer{saver: s, ctx: ctx, source: r, takesCorrupt: isLast, matching: map[int64]piece{}}
		result.Source = r
		result.Generation, log, err = t.run()
		result.Copied = s.copied
		if _, isOfSource := errors.AsType[sourceError](err); !isOfSource || ctx.Err() != nil || isLast {
			break
		}
		s.Warn(fmt.Errorf("%w; going on with %s", err, replicas[i+1]))
	}
	return result, log, t, err
}

// commit makes s.previous the backup.
func (s *saver) commit() error {
	if err := s.dir.writeManifest(s.previous); err != nil {
		return err
	}
	return s.prune(s.previous.files())
}

// prune deletes the pieces and snapshots that are not listed, including their temporary files.
func (s *saver) prune(listed map[string][]*piece) error {
	names, err := s.FS.ReadDirNames(s.dir.path)
	for _, name := range names {
		_, isListed := listed[name]
		isOurs := strings.HasPrefix(name, piecePrefix) || strings.HasPrefix(name, snapshotPrefix) || strings.HasPrefix(name, partPrefix)
		if isOurs && !isListed {
			err = cmp.Or(err, s.FS.Remove(s.dir.file(name)))
		}
	}
	return err
}
