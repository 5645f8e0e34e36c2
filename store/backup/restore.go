package backup

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/internal/base"
	"peregrine/store/snapshot"
)

// restorer is one call of Restore.
type restorer struct {
	*Manifest
	ctx      context.Context
	dir      directory
	target   snapshot.Target
	progress func(done, total int64)
	done     int64
}

// Restore writes the backup of c's broker name to c's store directory, which must be empty. from is
// the directory that Save was given, or the subdirectory of one broker name. After an error the
// store directory is empty again. After a crash no broker starts on it, and the next call begins
// afresh. progress gets the bytes of the log that are done.
func Restore(ctx context.Context, fsys sysio.FS, c *config.Config, from string, progress func(done, total int64)) (*Manifest, error) {
	r := &restorer{ctx: ctx, target: snapshot.Target{FS: fsys, Config: c}, progress: progress}
	if err := r.find(fsys, c, from); err != nil {
		return nil, err
	}
	marked, err := r.target.CheckEmpty()
	if err != nil {
		return nil, err
	}
	if err := r.check(marked); err != nil {
		return nil, err
	}
	lock, err := r.target.Lock()
	if err != nil {
		return nil, err
	}
	defer lock.Close()
	if err := r.target.Mark(r.Snapshot + "\n"); err != nil {
		return nil, err
	}
	if err := r.write(); err != nil {
		if r.target.Clear() == nil {
			_ = r.target.Unmark() // if the mark stays, the next restore clears the directory again
		}
		return nil, err
	}
	return r.Manifest, r.target.Finish()
}

// find reads the manifest of the broker name.
func (r *restorer) find(fsys sysio.FS, c *config.Config, from string) (err error) {
	for _, path := range []string{from, filepath.Join(from, c.BrokerName)} {
		r.dir = directory{fsys, path}
		r.Manifest, err = r.dir.readManifest()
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
	if err == nil && c.EnableControllerMode && r.Broker != c.BrokerName {
		return fmt.Errorf("%s is a backup of broker %s, but brokerName is %s; correct one of them", from, r.Broker, c.BrokerName)
	}
	return err
}

// check makes the checks that need no reading of the log.
func (r *restorer) check(marked bool) error {
	state, err := r.dir.verifySnapshot(r.Snapshot)
	if err != nil {
		return err
	}
	var first int64
	if len(r.Log) > 0 {
		first = r.Log[0].Start
	}
	if first > int64(state.From) || first+r.LogBytes() != int64(state.End) {
		return damaged(r.dir.file(manifestName), "the log is not the one that the snapshot needs")
	}
	hasOwnSizes := slices.ContainsFunc(state.Files, func(e snapshot.Entry) bool { return e.Path == datadir.SizesName })
	// An interrupted restore has used part of the space, and gives that back.
	if err := r.target.CheckFileSize(r.SegmentBytes, hasOwnSizes); err != nil || marked {
		return err
	}
	return snapshot.CheckRoom(r.target.FS, r.LogBytes(), r.target.Config.WritableLogDirs()...)
}

func (r *restorer) write() error {
	if err := r.target.Clear(); err != nil {
		return err
	}
	for pieces := r.Log; len(pieces) > 0; {
		start := pieces[0].Start
		err := base.ReplaceSized(r.target.FS, r.target.LogPath(start, r.SegmentBytes), sysio.FileMode, r.SegmentBytes,
			func(file sysio.File) (err error) {
				w := io.MultiWriter(io.NewOffsetWriter(file, 0), r)
				for ; len(pieces) > 0 && pieces[0].Start < start+r.SegmentBytes; pieces = pieces[1:] {
					err = cmp.Or(err, r.dir.copyPiece(w, pieces[0]))
				}
				return err
			})
		if err != nil {
			return err
		}
	}
	return r.dir.read(r.Snapshot, func(stream io.Reader) error { return r.target.Install(bufio.NewReader(stream)) })
}

// Write counts the bytes of the log that have been restored, and ends an interrupted restore.
func (r *restorer) Write(p []byte) (int, error) {
	r.done += int64(len(p))
	r.progress(r.done, r.LogBytes())
	return len(p), r.ctx.Err()
}
