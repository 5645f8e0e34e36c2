package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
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
}

// Replica is a running master or slave.
type Replica interface {
	fmt.Stringer
	// ReadLog returns up to n bytes of the log. It returns fewer at the end of a file or of the
	// log, and none if the offset is not in the log. It is safe for concurrent use.
	ReadLog(ctx context.Context, offset int64, n int) (Extent, []byte, error)
	// ReadSnapshot returns a part of the stream of a snapshot. sequence counts the calls from 0.
	ReadSnapshot(ctx context.Context, sequence int64) (data []byte, isLast bool, _ error)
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
	// Wait is how long a slave may take to reach the master.
	Wait time.Duration
	// Progress gets the bytes of the log that have been copied, and those that have to be.
	Progress func(done, total int64)
	// Warn gets each problem that does not end the run.
	Warn func(error)
}

// Result describes a run that has succeeded.
type Result struct {
	*Manifest
	Source Replica
	Copied int64 // bytes of the log
}

// saver is one run.
type saver struct {
	Options
	dir      directory
	previous *Manifest         // empty if there is none
	pieces   map[int64][]piece // by Start: all that the directory has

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
	s := &saver{Options: o, dir: directory{o.FS, filepath.Join(o.Dir, o.Broker)}}
	if err := s.askMaster(ctx); err != nil {
		return Result{}, err
	}
	lock, err := s.lock()
	if err != nil {
		return Result{}, err
	}
	defer lock.Close()
	if err := cmp.Or(s.readPrevious(), s.listPieces()); err != nil {
		return Result{}, err
	}
	if err := snapshot.CheckRoom(s.FS, s.total, s.dir.path); err != nil {
		return Result{}, err
	}
	result, err := s.saveFromAny(ctx)
	if sysio.IsNoSpace(err) {
		// Give the space back, since a full disk may harm other programs or the broker itself.
		return Result{}, cmp.Or(s.prune(s.previous), fmt.Errorf("%w; the previous backup is kept, but a new one needs a larger disk", err))
	} else if err != nil {
		return Result{}, err
	}
	return result, s.commit(result.Manifest)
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
	if _, err := o.FS.Stat(filepath.Join(o.Dir, manifestName)); err == nil {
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
	s.previous = cmp.Or(m, &Manifest{})
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case errors.Is(err, errDamaged):
		return fmt.Errorf("%w; choose another directory, or delete that file to use this one", err)
	case err == nil && m.Lineage != lineageOf(s.master.History):
		// A broker that has lost its disk comes back with the same name and an empty store. The
		// next scheduled run must not replace the backup that is needed just then.
		return fmt.Errorf("%s has the backup of another store with the broker name %s, taken at %s; "+
			"restore it, or choose another directory", s.dir.path, m.Broker, m.Time.Local().Format(time.DateTime))
	}
	return err
}

// listPieces finds the pieces of the previous backup and of interrupted runs, and estimates how
// much is left to copy.
func (s *saver) listPieces() error {
	verified := map[string]piece{}
	for _, p := range s.previous.Log {
		verified[p.name()] = p
	}
	s.pieces = map[int64][]piece{}
	s.total = s.master.End - s.master.First
	entries, err := s.FS.ReadDir(s.dir.path)
	for _, e := range entries {
		var p piece
		if _, err := fmt.Sscanf(e.Name, pieceFormat, &p.Start, &p.End, &p.CRC); err != nil || e.Name != p.name() {
			continue
		}
		// Reading all pieces again would take hours. A piece is trusted while its file is
		// untouched, and is otherwise verified before it is kept.
		if v := verified[e.Name]; v.Modified == e.ModTime.UnixNano() && e.Size == p.End-p.Start {
			p = v
		}
		s.pieces[p.Start] = append(s.pieces[p.Start], p)
		if p.Start >= s.master.First {
			s.total -= p.End - p.Start
		}
	}
	return err
}

func (s *saver) saveFromAny(ctx context.Context) (result Result, err error) {
	replicas := append(slices.Clone(s.Slaves), s.Master)
	for i, r := range replicas {
		result.Source = r
		result.Manifest, err = (&transfer{saver: s, ctx: ctx, source: r, matching: map[int64]piece{}}).run()
		result.Copied = s.copied
		if _, isOfSource := errors.AsType[sourceError](err); !isOfSource || ctx.Err() != nil || i == len(replicas)-1 {
			break
		}
		s.Warn(fmt.Errorf("%w; going on with %s", err, replicas[i+1]))
	}
	return result, err
}

// commit makes m the backup.
func (s *saver) commit(m *Manifest) error {
	text, err := json.MarshalIndent(m, "", "\t")
	if err != nil {
		return err
	}
	// The names of the new files must be durable before the manifest that lists them.
	if err := s.FS.SyncDir(s.dir.path); err != nil {
		return err
	}
	if err := sysio.ReplaceWith(s.FS, s.dir.file(manifestName), fileMode, append(text, '\n')); err != nil {
		return err
	}
	return s.prune(m)
}

// prune deletes the pieces and snapshots that m does not list, including their temporary files.
func (s *saver) prune(m *Manifest) error {
	listed := map[string]bool{m.Snapshot: true}
	for _, p := range m.Log {
		listed[p.name()] = true
	}
	entries, err := s.FS.ReadDir(s.dir.path)
	for _, e := range entries {
		isOurs := strings.HasPrefix(e.Name, piecePrefix) || strings.HasPrefix(e.Name, snapshotPrefix)
		if isOurs && !listed[e.Name] {
			err = cmp.Or(err, s.FS.Remove(s.dir.file(e.Name)))
		}
	}
	return err
}
