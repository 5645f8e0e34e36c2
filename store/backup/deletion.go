package backup

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// Log reads the records in the backup of one broker name.
type Log struct {
	dir      directory
	manifest *manifest
}

// OpenLog opens the subdirectory of a broker name.
func OpenLog(fsys sysio.FS, dir string) (*Log, error) {
	l := &Log{dir: directory{fsys, dir}}
	var err error
	l.manifest, err = l.dir.readManifest()
	return l, err
}

// Newest returns the last generation.
func (l *Log) Newest() Generation { return l.manifest.newest().newest() }

// SegmentBytes returns the size of the log files from which Restore builds a moment.
func (l *Log) SegmentBytes(moment time.Time) int64 {
	if b, _ := l.manifest.covering(moment); b != nil {
		return b.SegmentBytes
	}
	return l.manifest.newest().SegmentBytes
}

// Deletion is the first record of a topic's deletion.
type Deletion struct {
	Time   time.Time
	offset message.PhyOffset
	dir    directory
	branch *branch
}

// LastDeletion returns the last record from since up to before for which beginsDeletion is true,
// or nil. It reads the log from its end, because the deletion is usually recent.
func (l *Log) LastDeletion(ctx context.Context, since, before time.Time, beginsDeletion func(*message.View) bool) (*Deletion, error) {
	for _, b := range slices.Backward(l.manifest.Branches) {
		for i, p := range slices.Backward(b.Log) {
			// A piece of a backup from before the generations has no time.
			isEarlier := p.Newest > 0 && int64(p.Newest) < since.UnixMilli()
			isLater := i > 0 && int64(b.Log[i-1].Newest) >= before.UnixMilli()
			if isEarlier || isLater {
				continue
			}
			var found *Deletion
			err := l.dir.scanPiece(p, func(v *message.View) bool {
				if beginsDeletion(v) {
					if t := time.UnixMilli(int64(v.StoreTimestamp)); !t.Before(since) && t.Before(before) {
						found = &Deletion{t, v.PhyOffset, l.dir, b}
					}
				}
				return ctx.Err() == nil
			})
			if err != nil || ctx.Err() != nil || found != nil {
				return found, errors.Join(err, ctx.Err())
			}
		}
	}
	return nil, nil
}

// EachRecord visits the records from an offset before the deletion on, until goesOn is false. It
// says which records come after the first record of the deletion.
func (d *Deletion) EachRecord(from message.PhyOffset, goesOn func(v *message.View, isAfter bool) bool) error {
	more := true
	for _, p := range d.branch.between(int64(from), d.branch.newest().End) {
		err := d.dir.scanPiece(p, func(v *message.View) bool {
			more = v.PhyOffset < from || goesOn(v, v.PhyOffset > d.offset)
			return more
		})
		if err != nil || !more {
			return err
		}
	}
	return nil
}

// scanPiece verifies a piece first, because scanLog passes over what is corrupt.
func (d directory) scanPiece(p piece, goesOn func(*message.View) bool) error {
	if err := d.copyPiece(io.Discard, p); err != nil {
		return err
	}
	_, _, err := d.scanLog(d.file(p.name()), p.Start, p.Start, p.End, goesOn)
	return err
}
