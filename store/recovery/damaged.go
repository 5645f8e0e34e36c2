package recovery

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/consumequeue"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// damagedDirName holds the derived files that had the wrong length. It is never read.
const damagedDirName = "peregrine.damaged"

// setAside has save put f into damagedDirName. A failure is only logged: the log has the same
// information.
func (r *recovery) setAside(f datadir.DataFile, save func(to string) error) {
	name, err := filepath.Rel(r.set.Root, f.Path)
	to := filepath.Join(r.set.Root, damagedDirName, fmt.Sprintf("%s-%d", name, time.Now().UnixMilli()))
	if err == nil {
		err = r.fsys.MkdirAll(filepath.Dir(to), sysio.DirMode)
	}
	if err == nil {
		err = save(to)
	}
	if err != nil {
		_ = r.fsys.Remove(to)
		r.logger.Warn("cannot keep a file of the wrong length", "file", f.Path, "err", err)
		return
	}
	r.logger.Warn("set aside a file of the wrong length", "file", f.Path, "bytes", f.Size, "to", to)
}

// resizeDamagedFiles gives queue and ext files their length back, for a full scan to fill in. Their
// complete units stay, because the log cannot tell the offsets of expired records.
func (r *recovery) resizeDamagedFiles() error {
	if len(r.lay.Damaged) == 0 {
		return nil
	}
	if st, _ := datadir.ReadState(r.fsys, r.set.Root); st != nil {
		r.exactEnds = !st.Running && st.Run == r.lay.Run
		// A state file with Running set and Run 0 forces a full scan at the next start. That is
		// needed if this recovery is interrupted, because the resized files then no longer look
		// damaged.
		st.Running = true
		st.Run = 0
		if err := datadir.WriteState(r.fsys, r.set.Root, st); err != nil && !sysio.IsNoSpace(err) {
			return err
		}
	}
	for _, f := range r.lay.Damaged {
		want := r.set.QueueFileBytes
		if strings.HasPrefix(f.Path, r.set.ExtDir) {
			want = r.set.ExtFileBytes
		}
		r.setAside(f, func(to string) error { return base.CopyFile(r.fsys, f.Path, to, min(f.Size, 2*want)) })
		// A partial unit is cut off first, because padding it with zeros could make it look valid.
		for _, size := range []int64{min(f.Size-f.Size%format.UnitBytes, want), want} {
			if err := base.SetLength(r.fsys, f.Path, size); err != nil {
				return err
			}
		}
	}
	return nil
}

// removeFilesBeforeGaps deletes the queue files that loadQueues has left out. Their messages have
// expired, or the scan has emptied the queue so that dispatch rebuilds it. Retention would never
// delete these files, and the gap could cause a full scan at every start. If a power cut brings
// a file back, the next start deletes it again.
func (r *recovery) removeFilesBeforeGaps() error {
	for _, d := range r.lay.Queues {
		loaded := datadir.ContiguousSuffix(d.Files, r.set.QueueFileBytes)
		for _, f := range d.Files[:len(d.Files)-len(loaded)] {
			if err := r.fsys.Remove(f.Path); sysio.IgnoreMissing(err) != nil {
				return err
			}
		}
	}
	return nil
}

// removeDamagedIndexFiles leaves gaps that the index fills from the log. It runs after the scan,
// which can use the items to find records. A read-only index ignores such files.
func (r *recovery) removeDamagedIndexFiles() error {
	if !r.set.IndexWrite || len(r.lay.DamagedIndex) == 0 {
		return nil
	}
	for _, f := range r.lay.DamagedIndex {
		r.setAside(f, func(to string) error { return r.fsys.Link(f.Path, to) })
		if err := r.fsys.Remove(f.Path); err != nil {
			return err
		}
		r.lay.Index = slices.DeleteFunc(r.lay.Index, func(x datadir.IndexFile) bool { return x.Name == filepath.Base(f.Path) })
	}
	return r.fsys.SyncDir(r.set.IndexDir)
}

// formerEnds returns where the loaded queues that have lost units used to end, or an upper bound.
// st may be nil.
func (r *recovery) formerEnds(st *datadir.State) (map[*consumequeue.Queue]message.QueueOffset, error) {
	if r.mode != fullScan || r.log.MinPhy() == 0 {
		// If the log begins at 0, it has every record and so tells where each queue ends. Other
		// modes than a full scan do not need the former ends.
		return nil, nil
	}
	ends := map[*consumequeue.Queue]message.QueueOffset{}
	if st != nil {
		for _, saved := range st.Queues {
			q := r.queues.Lookup([]byte(saved.Topic), saved.ID)
			existedThen := q != nil && q.HasFiles() && q.StartOffset() < st.End
			if existedThen && q.Max() < saved.Max {
				ends[q] = saved.Max
			}
		}
	}
	for _, d := range r.lay.Queues {
		q := r.queues.Queue(d.Topic, d.ID)
		cutAt := func(f datadir.DataFile, end message.QueueOffset) bool {
			return (f.Start+f.Size)/format.UnitBytes == int64(end) && slices.Contains(r.lay.Damaged, f)
		}
		if r.exactEnds || !q.HasFiles() || !slices.ContainsFunc(d.Files, func(f datadir.DataFile) bool { return cutAt(f, q.Max()) }) {
			continue
		}
		end := q.Max()
		if err := q.EachInTail(r.tails[q], func(_ *consumequeue.Queue, at message.QueueOffset, _ format.Unit) {
			end = at + 1
		}); err != nil {
			return nil, err
		}
		if cutAt(d.Files[len(d.Files)-1], end) {
			// The queue's last file was cut off right after its last unit, so nothing shows how
			// many units followed. Assume that the file was full.
			end = r.tails[q]
		}
		ends[q] = max(ends[q], end)
	}
	return ends, nil
}

// padExpired extends the queues that have no record left in the log to their former ends, so that
// no offset is reused.
func (r *recovery) padExpired(ends map[*consumequeue.Queue]message.QueueOffset) error {
	for q, end := range ends {
		if _, hasRecords := r.seen.lookup(q); !hasRecords {
			if err := q.PadExpired(end); err != nil {
				return err
			}
		}
	}
	return nil
}
