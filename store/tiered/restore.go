package tiered

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
	"peregrine/store/internal/base"
	files "peregrine/store/snapshot"
	"peregrine/store/tiered/objstore"
)

// Offline is the input of the functions that work on a tier without a broker.
type Offline struct {
	FS      sysio.FS
	Config  *config.Config
	Objects objstore.Store // optional; replaces the store that Config names
	// Progress, if set, is called with the bytes of the log that are done.
	Progress func(done, total int64)
}

func (o *Offline) progress(done, total int64) {
	if o.Progress != nil {
		o.Progress(done, total)
	}
}

// cut is the newest state that a tier can restore: its last upload (round), and the snapshot of the
// state files that the round names.
type cut struct {
	epochs *history
	rounds []name // all that count
	last   *round
	snap   snapshot
	begin  int64 // of the log
}

var errNoCut = errors.New("there is nothing to restore: no broker has completed an upload to this location of tiered storage")

func (b *bucket) readCut(ctx context.Context) (c *cut, err error) {
	c = new(cut)
	c.epochs, err = b.history(ctx)
	if err != nil {
		return nil, err
	}
	c.rounds, err = b.roundsAfter(ctx, c.epochs, stamp{})
	if err != nil || len(c.rounds) == 0 {
		return c, cmp.Or(err, errNoCut)
	}
	c.last, err = b.getRound(ctx, c.rounds[len(c.rounds)-1])
	if err != nil || c.last.Snap == nil {
		return c, cmp.Or(err, errNoCut)
	}

	// A restored log cannot have a hole. So if log files were deleted before their upload, the log
	// begins at Since, after the last such gap.
	c.begin = max(c.last.Snap.Begin, c.last.Since)
	return c, b.getDocument(ctx, c.last.Snap.Name.in(kindState), &c.snap)
}

// logRounds returns the uploads (rounds) from which the log is restored, in order, or an error if
// one is missing.
func (c *cut) logRounds() (names []name, _ error) {
	at := c.begin
	for _, n := range c.rounds {
		if n.To > c.begin && n.To > n.From {
			if n.From != at {
				break
			}
			names = append(names, n)
			at = n.To
		}
	}

	// Recovery needs whole files, so the log must also begin at the start of one.
	if at != c.last.To || c.begin%c.epochs.owner.SegmentBytes != 0 {
		return nil, fmt.Errorf("%w: the upload that begins at commit log offset %d is missing from tiered storage", ErrCorrupt, at)
	}
	return names, nil
}

// Restored describes the result of Restore.
type Restored struct {
	Begin, End int64          // of the log
	Newest     message.Millis // the store time of its last record, or 0
	Files      int            // state files
	Queues     int
	Gaps       int64 // see Stats
}

// IsRestored reports whether Restore has written a store, and no start has finished on it yet.
func IsRestored(fsys sysio.FS, root string) bool {
	st, _ := readState(fsys, root)
	return st != nil && st.Restored
}

// Restore rebuilds a store in an empty directory: the log as the last upload found it, and the
// state files. It takes the tier over from any broker that still writes to it. The first start
// builds queues and index. If Restore is interrupted, no broker starts on the directory, and the
// next call continues. It changes nothing unless the tier can be read and the directory be used.
func Restore(ctx context.Context, o Offline) (Restored, error) {
	r := &restorer{Offline: o, ctx: ctx, root: o.Config.StorePathRootDir, target: files.Target{FS: o.FS, Config: o.Config}}
	marked, err := r.target.CheckEmpty()
	if err != nil {
		return Restored{}, err
	}

	r.bucket, err = openBucket(o.FS, o.Config, o.Objects)
	if err == nil {
		r.cut, err = r.readCut(ctx)
	}
	var names []name
	if err == nil {
		names, err = r.logRounds()
	}
	if err != nil {
		return Restored{}, r.describe(err)
	}
	if err := r.checkSizes(marked); err != nil {
		return Restored{}, err
	}
	return r.write(names)
}

// write fills the directory, once all checks have passed. names are the rounds of the log.
func (r *restorer) write(names []name) (Restored, error) {
	lock, err := r.target.Lock()
	if err != nil {
		return Restored{}, err
	}
	defer lock.Close()
	if err := r.mark(); err != nil {
		return Restored{}, err
	}

	// The claim precedes the download. A broker that is still alive then stops deleting objects
	// that this restore needs.
	st := newState(newWriterID())
	st.Location = location(r.Config)
	if _, err := r.claim(r.ctx, r.epochs, r.last.stamp, epoch{SegmentBytes: r.epochs.owner.SegmentBytes, Writer: st.Writer}); err != nil {
		return Restored{}, r.describe(err)
	}

	if err := r.writeLog(names); err != nil {
		return Restored{}, r.describe(err)
	}
	for _, f := range r.snap.Files {
		if err := r.writeFile(f); err != nil {
			return Restored{}, r.describe(err)
		}
	}

	result := Restored{
		Begin:  r.begin,
		End:    r.last.To,
		Newest: r.newest,
		Files:  len(r.snap.Files),
		Queues: len(r.snap.Queues),
		Gaps:   r.last.Gaps,
	}
	return result, r.finish(st)
}

type restorer struct {
	Offline
	*bucket
	*cut
	ctx    context.Context
	root   string
	target files.Target
	newest message.Millis
}

func (r *restorer) checkSizes(marked bool) error {
	hasOwnSizes := slices.ContainsFunc(r.snap.Files, func(f stateFile) bool { return f.Path == sizesName })
	// A resumed restore has used part of the space already, so that is not checked again.
	if err := r.target.CheckFileSize(r.epochs.owner.SegmentBytes, hasOwnSizes); err != nil || marked {
		return err
	}
	return files.CheckRoom(r.FS, r.last.To-r.begin, r.Config.WritableLogDirs()...)
}

// mark names the round that is being restored in the target's mark.
func (r *restorer) mark() error {
	text := r.last.in(kindRound) + "\n"

	// If an earlier attempt has restored something else, delete its files first and change the mark
	// only then, so that a crash cannot leave a mixture of both.
	if old, err := sysio.ReadFile(r.FS, r.target.MarkPath()); err == nil && string(old) != text {
		if err := r.target.Clear(); err != nil {
			return err
		}
	}
	return r.target.Mark(text)
}

func (r *restorer) writeLog(names []name) error {
	size := r.epochs.owner.SegmentBytes
	var buf []byte
	for start := r.begin; len(names) > 0; start += size {
		n := 0
		for n < len(names) && names[n].From < start+size {
			n++
		}
		path := r.target.LogPath(start, size)

		// Skip a file that exists: it is complete, and from an earlier attempt at the same round.
		// The last file is written regardless, because that is how the time of the newest record is
		// found.
		if _, err := r.FS.Stat(path); err != nil || n == len(names) {
			err := base.ReplaceSized(r.FS, path, sysio.FileMode, size, func(file sysio.File) error {
				return r.eachRound(r.ctx, names[:n], func(round *round) (err error) {
					if buf, err = r.readLog(r.ctx, round, size, buf); err != nil {
						return err
					}
					if at := round.Last.At - round.From; at >= 0 && at < int64(len(buf)) {
						r.newest, _ = message.StoreTimeOf(buf[at:])
					}
					if _, err = file.WriteAt(buf, round.From-start); err == nil {
						// The disk works during the next download, which shortens the final sync.
						_ = sysio.StartWriteback(file, 0, 0)
						r.progress(round.To-r.begin, r.last.To-r.begin)
					}
					return err
				})
			})
			if err != nil {
				return err
			}
		}
		names = names[n:]
	}
	return nil
}

// placed is a block and its run.
type placed struct {
	*run
	*block
}

// eachBlock downloads the wanted blocks of a round, and calls visit for each on a few goroutines.
func (b *bucket) eachBlock(ctx context.Context, r *round, wanted func(placed) bool, visit func(placed, []byte, error) error) error {
	// Requests cost time and money, so each object is fetched once for all its blocks.
	objects := map[name][]placed{}
	for i := range r.Runs {
		for j := range r.Runs[i].Blocks {
			if p := (placed{&r.Runs[i], &r.Runs[i].Blocks[j]}); wanted(p) {
				objects[r.object(p.run, p.block)] = append(objects[r.object(p.run, p.block)], p)
			}
		}
	}

	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(putsMax)
	for n, blocks := range objects {
		g.Go(func() error {
			var end int64
			for _, p := range blocks {
				end = max(end, p.Offset+p.Size)
			}
			data, err := b.get(ctx, n.in(kindData), 0, end)
			if err != nil {
				// The visitor decides: a restore fails, and Verify notes a finding and goes on.
				return visit(blocks[0], nil, err)
			}
			for _, p := range blocks {
				if err := visit(p, data[p.Offset:][:p.Size], nil); err != nil {
					return fmt.Errorf("reading object %s of tiered storage at byte %d: %w", n.in(kindData), p.Offset, err)
				}
			}
			return nil
		})
	}
	return g.Wait()
}

// readLog downloads one upload (round) and puts its records back into the order of the log, in buf.
// If the round ends a log file, the result stops after the end-of-file mark.
func (b *bucket) readLog(ctx context.Context, r *round, segmentBytes int64, buf []byte) ([]byte, error) {
	// If the round ends a log file, its range includes the unused rest of that file. The size is
	// limited because that rest needs no memory.
	size := min(r.To-r.From, message.RecordBytesMax)
	buf = slices.Grow(buf[:0], int(size))[:size]
	var mu sync.Mutex
	var records [][2]int64 // start and end in buf; guarded by mu
	err := b.eachBlock(ctx, r, func(p placed) bool { return p.Kind != runIndex }, func(p placed, frame []byte, err error) error {
		if err != nil {
			return err
		}
		return eachRecord(frame, p.block, func(record []byte, v *message.View) error {
			// Blocks are by queue, and each record goes back to the offset in its header.
			at := int64(v.PhyOffset) - r.From
			if at < 0 || at > size-int64(len(record)) {
				return fmt.Errorf("%w: a record in tiered storage is outside the range of the commit log that its upload covers",
					ErrCorrupt)
			}
			copy(buf[at:], record)
			mu.Lock()
			defer mu.Unlock()
			records = append(records, [2]int64{at, at + int64(len(record))})
			return nil
		})
	})
	if err != nil {
		return buf, err
	}

	// Check that the records cover the whole round. The buffer is reused, so any part that no
	// record has overwritten would put stale bytes into the log.
	slices.SortFunc(records, func(a, b [2]int64) int { return cmp.Compare(a[0], b[0]) })
	endsFile := r.To%segmentBytes == 0
	var at int64
	if !endsFile {
		// An empty record at the end makes the loop check the last stretch too.
		records = append(records, [2]int64{size, size})
	}
	for _, record := range records {
		// The tier does not keep the gaps between the records of a DLedger log.
		if gap := record[0] - at; gap >= message.GapBytesMin && gap < 2*message.RecordBytesMin {
			message.PutGap(buf[at:record[0]], message.PhyOffset(r.From+at))
		} else if gap != 0 {
			break
		}
		at = record[1]
	}

	isAfterLastRecord := len(records) == 0 || at == records[len(records)-1][1]
	switch rest := r.To - r.From - at; {
	case rest == 0:
		return buf, nil
	case endsFile && rest >= message.BlankBytes && isAfterLastRecord:
		return message.AppendBlank(buf[:at], rest), nil
	}
	return buf, fmt.Errorf("%s: %w: the records of this upload to tiered storage leave a gap in the commit log",
		r.in(kindRound), ErrCorrupt)
}

func (b *bucket) getChunk(ctx context.Context, c chunk) ([]byte, error) {
	frame, err := b.getAtMost(ctx, c.Name.in(kindState), 0, frameHeaderBytes+chunkBytes)
	if err != nil {
		return nil, err
	}

	// The frame's checksum alone would also accept an intact chunk of another file.
	content, err := openFrame(frame, chunkBytes)
	if err != nil || sumOf(content) != c.Sum {
		return nil, fmt.Errorf("%s: %w: the broker's state saved in tiered storage has a wrong checksum", c.Name.in(kindState), ErrCorrupt)
	}
	return content, nil
}

func (r *restorer) writeFile(f stateFile) error {
	return files.WriteFile(r.FS, r.root, f.Path, f.Size, func(file sysio.File) error {
		for _, c := range f.Chunks {
			content, err := r.getChunk(r.ctx, c)
			if err == nil {
				_, err = file.WriteAt(content, c.Offset)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// finish writes the tombstones and the local state of the tier, and completes the restore.
func (r *restorer) finish(st *state) error {
	deleted := map[string]message.PhyOffset{}
	maps.Copy(deleted, r.snap.Deleted)
	maps.Copy(deleted, r.last.Deleted)
	var lines []byte
	for _, topic := range slices.Sorted(maps.Keys(deleted)) {
		// A topic may have been deleted after the last uploaded record. A tombstone past the end of
		// the log would hide the new records of that name.
		lines = fmt.Appendf(lines, "%d,0 %s\n", min(int64(deleted[topic]), r.last.To), topic)
	}

	// The first start reads the manifest from the tier.
	st.Restored = true
	st.Steps = r.snap.Steps
	st.Rebuilding = true

	// A queue without a record in the restored log has its next offset only from the snapshot.
	st.Unpadded = slices.DeleteFunc(r.snap.Queues, func(row queueRow) bool { return deleted[row.Topic] != r.snap.Deleted[row.Topic] })

	// If the tier has a gap, the restored log begins later than the snapshot requires. Queues may
	// have grown in the rounds between those two offsets, so take their next offsets from these
	// rounds.
	skipped := slices.DeleteFunc(r.rounds, func(n name) bool { return n.To <= r.last.Snap.Begin || n.To > r.begin })
	if err := r.eachRound(r.ctx, skipped, func(round *round) error {
		for _, run := range round.Runs {
			if run.Kind == runQueue && run.Newest >= int64(deleted[run.Topic]) {
				st.Unpadded = append(st.Unpadded, queueRow{Topic: run.Topic, Queue: run.Queue, Next: run.Blocks[len(run.Blocks)-1].End})
			}
		}
		return nil
	}); err != nil {
		return r.describe(err)
	}

	tombstones := append([]byte(datadir.TombstonesChecksum(lines)+"\n"), lines...)
	if err := sysio.AtomicWriteFile(r.FS, filepath.Join(r.root, datadir.TombstonesName), tombstones, false); err != nil {
		return err
	}
	if err := writeState(r.FS, r.root, encodeDocument(st)); err != nil {
		return err
	}
	return r.target.Finish()
}
