package timer

import (
	"bufio"
	"context"
	"errors"
	"io"
	"slices"
	"time"
)

// mergeSchedule decides when merges may start. Service.mu guards it.
type mergeSchedule struct {
	running     int
	pausedUntil time.Time
	isDue       bool // a checkpoint has added a run
	reclaimed   time.Time
}

// pause holds back merges for a while after a merge has failed. The end of every task calls
// compact, which would otherwise start the same merge again at once.
func (m *mergeSchedule) pause() { m.pausedUntil = time.Now().Add(mergeRetryPause) }

func (m *mergeSchedule) paused() bool { return time.Now().Before(m.pausedUntil) }

func tierOf(size int64) (tier int) {
	for size /= tierBytes; size > 0; size /= int64(mergeWidth) {
		tier++
	}
	return tier
}

// compact drops the sorted files (runs) whose timers are all done, and starts merges of runs of
// similar size. With reclaim, it also rewrites runs that are mostly done, to free their space.
func (s *Service) compact(reclaim bool) {
	s.retire((*run).finished)
	s.reportSpace()
	if s.merges.paused() {
		return
	}

	// The number of runs reaches runsMax if merges were skipped for lack of disk space. Merge only
	// two runs at a time then, which needs less space.
	width := mergeWidth
	if len(s.pending.runs) >= runsMax {
		width = 2
	}

	tiers := map[int][]*run{}
	for _, r := range s.pending.runs {
		if r.file == nil || r.merging {
			// A checkpoint has yet to write this run, or a merge is reading it.
			continue
		}

		// Rewrite a run of which more than half is done. Otherwise a single distant timer would
		// keep a large file for days. The rewrite copies less than it frees.
		if reclaim && r.at > max(r.remaining(), tierBytes) && s.merges.running == 0 {
			s.merge([]*run{r})
			continue
		}

		// Only runs of similar size are merged, so that an entry is rewritten once per tier and not
		// with every checkpoint.
		tier := tierOf(r.remaining())
		tiers[tier] = append(tiers[tier], r)
		if len(tiers[tier]) == width {
			s.merge(tiers[tier])
			delete(tiers, tier)
		}
	}
}

// reportSpace makes sends reject new timers while the files of pending timers take too much of the
// disk; see diskPercentMax.
func (s *Service) reportSpace() {
	if s.opts.SetSpace == nil {
		return
	}
	size := s.pending.diskBytes()
	s.opts.Store.SetTimerBytes(size)
	path := s.dir.path
	if size == 0 {
		path = s.opts.Root // the directory may not exist
	}
	if disk, err := s.opts.FS.DiskUsage(path); err == nil && disk.Total > 0 {
		s.opts.SetSpace(size, disk.Total/100*diskPercentMax)
	}
}

// retire removes the sorted files (runs) for which done is true from the pending set. The files are
// deleted once a checkpoint no longer names them.
func (s *Service) retire(done func(*run) bool) {
	if removed := s.pending.retire(done); removed {
		s.follower.Changed()
	}
}

// merge replaces the sorted files in inputs by one file, in the background. Delivery goes on
// meanwhile: it takes entries in the order in which the merge writes them, so what it has taken is
// a prefix of the output.
func (s *Service) merge(inputs []*run) {
	size := int64(0)
	for _, r := range inputs {
		size += r.remaining()
	}
	if disk, err := s.opts.FS.DiskUsage(s.dir.path); err == nil && disk.Usable < 2*size {
		// Skip the merge while the disk is nearly full. The commit log needs the space more
		// urgently.
		return
	}

	// The task reads the same files through readers of its own, while delivery moves the originals.
	id := s.pending.newRunID()
	copies := make([]*run, len(inputs))
	for i, r := range inputs {
		r.merging = true
		r.consumed = 0
		copies[i] = s.dir.newRun(r.id, r.file, r.size)
		copies[i].at = r.at
	}

	s.merges.running++
	s.tasks.start(s.loops, func(ctx context.Context) (finish func()) {
		f, err := s.dir.writeRun(id, func(w io.Writer) error { return mergeTo(ctx, w, copies) })
		return func() {
			s.merges.running--

			// Start after what was delivered during the merge. Both sums count only valid entries,
			// because the output lacks the corrupt ones.
			merged := s.dir.newRun(id, f, 0)
			for i, r := range inputs {
				r.merging = false
				merged.at += r.consumed
				merged.size += copies[i].consumed
			}

			if err == nil {
				merged.file = f
				s.retire(func(r *run) bool { return slices.Contains(inputs, r) })
				s.pending.runs = append(s.pending.runs, merged)
			} else if !errors.Is(err, errStopped) {
				s.logger.Warn("merging timer files failed; will retry", "bytes", size, "err", err)
				s.merges.pause()
			}
		}
	})
}

var errStopped = errors.New("the timer service is stopping")

// mergeTo writes the remaining entries of runs to w, in order.
func mergeTo(ctx context.Context, w io.Writer, runs []*run) error {
	out := bufio.NewWriterSize(w, writeBytes)
	chunk := make([]byte, readBytes)
	for ctx.Err() == nil {
		r, head, err := first(runs)
		if err != nil {
			return err
		}
		if r == nil {
			return out.Flush()
		}

		// A record can have megabytes, so it is copied in pieces. Its checksum goes with it, and is
		// checked at delivery.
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
