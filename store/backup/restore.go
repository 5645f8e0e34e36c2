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

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/snapshot"
)

// RestoreOptions are the input of Restore.
type RestoreOptions struct {
	FS     sysio.FS
	Config *config.Config // of the broker whose store is restored
	// From is the directory that Save was given, or the subdirectory of one broker name.
	From string
	// Until is the moment to go back to. If it is zero, that is the newest generation.
	Until time.Time
	// SkipsDamaged restores what is intact, and AcceptsWeaker allows weaker settings.
	SkipsDamaged, AcceptsWeaker bool
	// DeletionsIn is topics.DeletionsIn.
	DeletionsIn func(body []byte) snapshot.Tombstones
	// Progress gets the bytes of the log that are done.
	Progress func(done, total int64)
	// Warn gets each problem that does not end the restore.
	Warn func(error)
}

// Restored describes a store that Restore has written.
type Restored struct {
	Broker   string
	Moment   time.Time
	LogBytes int64
	HasTier  bool
}

// restorer is one call of Restore.
type restorer struct {
	RestoreOptions
	ctx      context.Context
	dir      directory
	target   snapshot.Target
	manifest *manifest

	// The store gets the snapshot of base, and the log of branch from the start of base up to end.
	// Recovery replays what the snapshot lacks.
	branch *branch
	base   Generation
	end    int64

	done    int64
	corrupt []format.CorruptRange // those that recovery cannot pass by itself
}

// Restore writes the backup of a broker name to its store directory, which must be empty. After an
// error the store directory is empty again. After a crash no broker starts on it, and the next call
// begins afresh.
func Restore(ctx context.Context, o RestoreOptions) (*Restored, error) {
	r := &restorer{RestoreOptions: o, ctx: ctx, target: snapshot.Target{FS: o.FS, Config: o.Config}}
	if err := r.find(o.FS, o.Config, o.From); err != nil {
		return nil, err
	}
	marked, err := r.target.CheckEmpty()
	if err != nil {
		return nil, err
	}
	state, err := r.choose()
	if err != nil {
		return nil, err
	}
	if err := r.check(state, marked); err != nil {
		return nil, err
	}
	lock, err := r.target.Lock()
	if err != nil {
		return nil, err
	}
	defer lock.Close()
	if err := r.target.Mark(r.base.Snapshot + "\n"); err != nil {
		return nil, err
	}
	if err := r.write(state); err != nil {
		if r.target.Clear() == nil {
			_ = r.target.Unmark() // if the mark stays, the next restore clears the directory again
		}
		return nil, err
	}
	moment := cmp.Or(r.Until, r.branch.newest().Moment())
	return &Restored{r.manifest.Broker, moment, r.end - r.base.First, r.base.HasTier}, r.target.Finish()
}

// find reads the manifest of the broker name.
func (r *restorer) find(fsys sysio.FS, c *config.Config, from string) (err error) {
	for _, path := range []string{from, filepath.Join(from, c.BrokerName)} {
		r.dir = directory{fsys, path}
		r.manifest, err = r.dir.readManifest()
		if !errors.Is(err, fs.ErrNotExist) {
			break
		}
	}
	if errors.Is(err, fs.ErrNotExist) {
		if names, _ := BrokerNames(fsys, from); len(names) > 0 {
			return fmt.Errorf("%s has no backup of the broker name %s, only of %s; correct brokerName, or pass --from %s",
				from, c.BrokerName, strings.Join(names, ", "), filepath.Join(from, names[0]))
		}
		return fmt.Errorf("%s has no complete backup; pass the directory that peregrine backup has written", from)
	}
	// Two broker names of a cluster would deliver the same messages.
	if err == nil && c.EnableControllerMode && r.manifest.Broker != c.BrokerName {
		return fmt.Errorf("%s is a backup of broker %s, but brokerName is %s; correct one of them", from, r.manifest.Broker, c.BrokerName)
	}
	return err
}

// choose sets branch, base and end, and returns the verified snapshot of base.
func (r *restorer) choose() (state *snapshot.Manifest, err error) {
	r.branch = r.manifest.newest()
	bases := r.branch.Generations
	if !r.Until.IsZero() {
		r.branch, bases = r.manifest.covering(r.Until)
	}
	if r.branch == nil {
		return nil, fmt.Errorf("the backup of %s does not cover %s; it covers %s",
			r.manifest.Broker, formatTime(r.Until), r.manifest.ranges())
	}
	r.end, err = r.endAfter(bases[len(bases)-1])
	if err != nil {
		return nil, err
	}
	// An earlier snapshot is as good as a damaged snapshot, since the log in between is there.
	for i, g := range slices.Backward(bases) {
		r.base = g
		state, err = r.dir.verifySnapshot(g.Snapshot)
		for _, part := range g.Parts {
			if err == nil {
				_, err = r.dir.verifySnapshot(part)
			}
		}
		if !errors.Is(err, errDamaged) || i == 0 {
			break
		}
		r.Warn(fmt.Errorf("%w; using the generation before it, and the log since then", err))
	}
	return state, err
}

// covering returns the branch from which a moment can be restored, or nil, and those of its
// generations that are not later than the moment. The oldest such branch wins, because the base of
// a later branch can reach back to a time whose messages the broker has lost since.
func (m *manifest) covering(moment time.Time) (*branch, []Generation) {
	for _, b := range m.Branches {
		later := slices.IndexFunc(b.Generations, func(g Generation) bool { return g.Moment().After(moment) })
		if later > 0 {
			return b, b.Generations[:later]
		}
		if later < 0 && !moment.After(b.newest().Moment()) {
			return b, b.Generations
		}
	}
	return nil, nil
}

// endAfter returns the offset of the first record after a generation that was stored after Until.
func (r *restorer) endAfter(g Generation) (int64, error) {
	until := message.Millis(r.Until.UnixMilli())
	isEarlier := func(v *message.View) bool { return v.StoreTimestamp <= until }
	for _, p := range r.branch.between(g.End, r.branch.newest().End) {
		if p.Newest <= until {
			continue
		}
		start := max(p.Start, g.End)
		if err := r.dir.copyPiece(io.Discard, p); errors.Is(err, errDamaged) && r.SkipsDamaged {
			r.Warn(fmt.Errorf("%w; the restore ends before that file", err))
			return start, nil
		} else if err != nil {
			return 0, withRemedy(err)
		}
		_, end, err := r.dir.scanLog(r.dir.file(p.name()), p.Start, start, p.End, isEarlier)
		return end, err
	}
	return r.branch.newest().End, nil
}

func withRemedy(err error) error {
	if errors.Is(err, errDamaged) {
		return fmt.Errorf("%w; pass --skip-damaged to restore the other messages", err)
	}
	return err
}

// check makes the checks that need no reading of the log.
func (r *restorer) check(state *snapshot.Manifest, marked bool) error {
	if r.base.First > int64(state.From) || r.base.End != int64(state.End) {
		return damaged(r.dir.file(manifestName), "the log is not the one that the snapshot needs")
	}
	// The settings come from the first run that has the whole restored log.
	run := r.branch.Generations[slices.IndexFunc(r.branch.Generations, func(g Generation) bool { return !g.IsBase && g.End >= r.end })]
	if r.Until.IsZero() {
		run = r.branch.newest()
	}
	saved, err := r.withoutCatalog(run)
	if err != nil {
		return err
	}
	if list := weakened(saved, r.Config); len(list) > 0 && !r.AcceptsWeaker {
		return fmt.Errorf("the broker had settings that protect its data or access better than these: %s; "+
			"put them into broker.conf, or pass --accept-weaker-settings", strings.Join(list, ", "))
	}
	hasOwnSizes := slices.ContainsFunc(state.Files, func(e snapshot.Entry) bool { return e.Path == datadir.SizesName })
	// An interrupted restore has used part of the space, and gives that back.
	if err := r.target.CheckFileSize(r.branch.SegmentBytes, hasOwnSizes); err != nil || marked {
		return err
	}
	return snapshot.CheckRoom(r.FS, r.end-r.base.First, r.Config.WritableLogDirs()...)
}

func (r *restorer) write(state *snapshot.Manifest) error {
	if err := r.target.Clear(); err != nil {
		return err
	}
	for start := r.base.First; start < r.end; start += r.branch.SegmentBytes {
		if err := r.writeLogFile(start); err != nil {
			return err
		}
	}
	later, err := r.deletionsAfter(state)
	if err != nil {
		return err
	}
	if err := r.dir.installSnapshot(r.base, later, r.target); err != nil || len(r.corrupt) == 0 {
		return err
	}
	// This is the file that an interrupted recovery leaves. The first start has no queues in which
	// it could look for the record after a corrupt range.
	known := &datadir.State{Running: true, Corrupt: r.corrupt, CorruptCount: int64(len(r.corrupt))}
	return datadir.WriteState(r.FS, r.Config.StorePathRootDir, known)
}

// deletionsAfter returns the tombstones that the restored log has and the snapshot lacks. Recovery
// builds the queues before the tables are replayed, so it must know where a topic begins again.
func (r *restorer) deletionsAfter(state *snapshot.Manifest) (_ snapshot.Tombstones, err error) {
	later := snapshot.Tombstones{}
	note := func(v *message.View) bool {
		if string(v.Topic) == message.StateLogTopic {
			maps.Copy(later, r.DeletionsIn(v.Body))
		}
		return true
	}
	size := r.branch.SegmentBytes
	for _, p := range r.branch.between(int64(state.From), r.end) {
		if start := p.Start - p.Start%size; err == nil && r.end > r.base.End {
			_, _, err = r.dir.scanLog(r.target.LogPath(start, size), start, p.Start, min(p.End, r.end), note)
		}
	}
	maps.DeleteFunc(later, func(topic string, at message.PhyOffset) bool { return at <= state.Tombstones[topic] })
	return later, err
}

func (r *restorer) writeLogFile(start int64) error {
	size := r.branch.SegmentBytes
	path := r.target.LogPath(start, size)
	pieces := slices.Clone(r.branch.between(start, min(start+size, r.end)))
	var rotten []*piece
	err := base.ReplaceSized(r.FS, path, sysio.FileMode, size, func(file sysio.File) error {
		for i, p := range pieces {
			err := r.dir.copyPiece(&logWriter{r, file, start, p.Start}, p)
			if !errors.Is(err, errDamaged) || !r.SkipsDamaged {
				if err != nil {
					return withRemedy(err)
				}
				continue
			}
			r.Warn(err)
			rotten = append(rotten, &pieces[i])
		}
		return nil
	})
	for _, p := range rotten {
		if err == nil {
			p.contents, _, err = r.dir.scanLog(path, start, p.Start, p.End, nil)
		}
	}
	for _, p := range pieces {
		r.noteCorrupt(p.Corrupt)
	}
	return err
}

// noteCorrupt lists corrupt ranges. They must come in the order of the log.
func (r *restorer) noteCorrupt(ranges []corruptRange) {
	for _, c := range ranges {
		if c.Start >= r.end {
			return
		}
		r.Warn(fmt.Errorf("%v; their messages are lost", c))
		n := len(r.corrupt)
		switch {
		case c.IsRecord:
		case n > 0 && int64(r.corrupt[n-1].Phy)+r.corrupt[n-1].Bytes == c.Start:
			r.corrupt[n-1].Bytes += c.End - c.Start
		default:
			r.corrupt = append(r.corrupt, format.CorruptRange{Phy: message.PhyOffset(c.Start), Bytes: c.End - c.Start, Reason: c.Reason})
		}
	}
}

// logWriter writes a piece into its log file, as far as the restored log reaches.
type logWriter struct {
	*restorer
	file          sysio.File
	fileStart, at int64
}

func (w *logWriter) Write(p []byte) (int, error) {
	kept := p[:min(int64(len(p)), max(w.end-w.at, 0))]
	_, err := w.file.WriteAt(kept, w.at-w.fileStart)
	w.at += int64(len(p))
	w.done += int64(len(kept))
	w.Progress(w.done, w.end-w.base.First)
	return len(p), cmp.Or(err, w.ctx.Err())
}
