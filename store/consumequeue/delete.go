package consumequeue

import (
	"errors"
	"fmt"
	"path/filepath"

	"peregrine/store/commitlog"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// Seal makes further appends to queues fail with ErrQueueGone and returns a tombstone that covers
// all their records. The queues accept units until Delete.
func (t *Table) Seal(queues []*Queue) (datadir.Tombstone, error) {
	end, stored, err := t.log.CloseSequences(sequences(queues))
	return datadir.Tombstone{At: end, Time: stored}, err
}

// SealEmpty seals those of queues whose messages have all been dispatched and have expired, marks
// them as gone and returns them.
func (t *Table) SealEmpty(queues []*Queue) (sealed []*Queue, err error) {
	err = t.log.CloseSequencesIf(sequences(queues), func(i int) bool {
		q := queues[i]
		if q.Min() != q.Max() || q.Next() != q.Max() || q.hasMoved() {
			return false
		}
		q.gone.Store(true)
		sealed = append(sealed, q)
		return true
	})
	return sealed, err
}

func sequences(queues []*Queue) []*commitlog.Sequence {
	seqs := make([]*commitlog.Sequence, len(queues))
	for i, q := range queues {
		seqs[i] = &q.seq
	}
	return seqs
}

// Delete removes sealed queues. Their files go first: while a queue is in the table, no successor
// can create files with the same paths. If any queue was removed, onRemoved runs before the next
// Flush can. The caller must serialize deletions.
func (t *Table) Delete(queues []*Queue, onRemoved func()) error {
	for _, q := range queues {
		q.gone.Store(true)
	}
	// A concurrent Flush would try to sync the directories being removed.
	t.syncMu.Lock()
	defer t.syncMu.Unlock()
	var failed error
	removed := make([]*Queue, 0, len(queues))
	topics := map[string]bool{}
	for _, q := range queues {
		if err := q.removeFiles(); err != nil {
			failed = errors.Join(failed, err)
			continue
		}
		removed = append(removed, q)
		topics[q.topic] = true
	}
	for topic := range topics {
		// These removals fail if the topic has other queues left, and that is as intended.
		_ = t.fsys.Remove(filepath.Join(t.set.QueueDir, topic))
		_ = t.fsys.Remove(filepath.Join(t.set.ExtDir, topic))
	}
	if len(topics) > 0 {
		failed = errors.Join(failed, t.fsys.SyncDir(t.set.QueueDir))
	}
	if len(topics) > 0 && t.hasExt {
		failed = errors.Join(failed, t.fsys.SyncDir(t.set.ExtDir))
	}
	t.remove(removed)
	if len(removed) > 0 {
		onRemoved()
	}
	if failed != nil {
		return fmt.Errorf("store: delete queues: %w", failed)
	}
	return nil
}

// removeFiles deletes the files and directories of a deleted queue.
func (q *Queue) removeFiles() error {
	// Taking the lock waits for a running AppendUnits. Later calls see that the queue is gone, and
	// write nothing.
	q.writeMu.Lock()
	defer q.writeMu.Unlock()
	// Ext files first: after a crash, a queue without them is still readable and recovery finishes
	// the deletion.
	if err := q.removeExtFiles(); err != nil {
		return err
	}
	fsys := q.table.fsys
	entries, err := base.ReadDirIfExists(fsys, q.dir())
	if err != nil {
		return err
	}
	for _, e := range entries {
		if start, ok := format.ParseFileName(e.Name); ok && !e.Dir {
			if err := q.removeFile(base.FileKey{Queue: q.key, Start: start}); err != nil {
				return err
			}
		}
	}
	// Drop the ring only after the files are gone. Otherwise a reader would look for the pending
	// units in the files, and find empty space there.
	q.ringMu.Lock()
	q.ring.drop(&q.table.rings)
	q.ringMu.Unlock()
	q.firstFile = -1
	// In a key-value store, the removal needs no sync of its own. Writes there are ordered, so the
	// next sync covers it.
	if q.table.set.KVQueues && entries != nil {
		return fsys.Remove(q.dir())
	}
	return base.RemoveDir(fsys, q.dir())
}

// Deleted stands in for the queues of a topic that no longer exists. It is empty and gone, and
// takes no record.
var Deleted = func() *Queue {
	q := new(Queue)
	q.gone.Store(true)
	q.seq.Close()
	return q
}()
