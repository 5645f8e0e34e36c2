// Package apachetimer reads and replaces the timer files of Apache RocketMQ 5.5.0
// (TimerMessageStore).
package apachetimer

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
)

const (
	// SlotMax is the longest slot of its timer wheel.
	SlotMax message.Millis = 1000

	checkpointBytes     = 56
	checkpointFileBytes = 4096
)

// Checkpoint is a TimerCheckpoint. Its broker has read the timer queue up to QueueOffset, and has
// delivered the slots before ReadTime.
type Checkpoint struct {
	ReadTime    message.Millis      `json:"readTime"`
	QueueOffset message.QueueOffset `json:"queueOffset"`
}

// ParseCheckpoint reads the file, or a response body of GET_TIMER_CHECK_POINT. ok is false if it is
// too short.
func ParseCheckpoint(data []byte) (_ Checkpoint, ok bool) {
	if len(data) < 32 {
		return Checkpoint{}, false
	}
	be := binary.BigEndian
	next := min(be.Uint64(data[16:]), be.Uint64(data[24:]))
	return Checkpoint{ReadTime: message.Millis(be.Uint64(data)), QueueOffset: message.QueueOffset(next)}, true
}

// AppendCheckpoint appends one with an empty timer log.
func AppendCheckpoint(dst []byte, now message.Millis, next message.QueueOffset) []byte {
	// Read time, log position, queue offset, the master's queue offset, and the data version.
	for _, n := range []int64{int64(now - now%SlotMax), 0, int64(next), int64(next), 0, int64(now), 0} {
		dst = binary.BigEndian.AppendUint64(dst, uint64(n))
	}
	return dst
}

// Progress describes the timers that another broker has delivered. From and To are the part of the
// log that it has certainly seen.
type Progress struct {
	Checkpoint
	From message.PhyOffset `json:"from"`
	To   message.PhyOffset `json:"to"`
}

// Covers reports whether the timer at a log offset is delivered. With slots shorter than a second,
// this misses the deliveries of the last second.
func (p *Progress) Covers(phy message.PhyOffset, due message.Millis) bool {
	return phy >= p.From && phy < p.To && due <= p.ReadTime
}

// InDirectory returns the progress of Apache RocketMQ when it has just run on the store st, whose
// timer queue is q.
func (c Checkpoint) InDirectory(st *store.Store, q *store.Queue) (Progress, error) {
	// Timers from before the log are only in peregrine's runs, which Apache does not read.
	p := Progress{Checkpoint: c, From: st.MinPhy(), To: st.Wrote()}

	// It cannot have delivered the records that it had not read yet.
	if c.QueueOffset <= q.Min() {
		p.To = p.From
	} else if c.QueueOffset < q.Max() {
		u, err := q.UnitAt(c.QueueOffset)
		if err != nil {
			return Progress{}, err
		}
		p.To = u.Phy
	}
	return p, nil
}

// OfMaster is InDirectory for the master of a slave. The log must be dispatched up to where the
// master's ended after the checkpoint.
func (c Checkpoint) OfMaster(st *store.Store, q *store.Queue) (Progress, error) {
	p := Progress{Checkpoint: c}
	if last := min(c.QueueOffset, q.Max()) - 1; last >= q.Min() {
		u, err := q.UnitAt(last)
		if err != nil {
			return Progress{}, err
		}
		p.To = u.Phy + 1
	} else if c.QueueOffset >= q.Min() {
		p.To = st.MinPhy() // it had read all that retention has deleted here
	}
	return p, nil
}

// Dir is a store's directory.
type Dir struct {
	FS   sysio.FS
	Root string // storePathRootDir
}

// CheckpointPath returns the name of the checkpoint file.
func (d Dir) CheckpointPath() string { return filepath.Join(d.Root, "config", "timercheck") }

func (d Dir) logPath() string { return filepath.Join(d.Root, "timerlog") }

// Checkpoint reads that file. ok is false if it is missing or incomplete.
func (d Dir) Checkpoint() (_ Checkpoint, ok bool, _ error) {
	data, err := sysio.ReadFile(d.FS, d.CheckpointPath())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return Checkpoint{}, false, err
	}
	if len(data) < checkpointBytes {
		return Checkpoint{}, false, nil
	}
	c, ok := ParseCheckpoint(data)
	return c, ok, nil
}

// WasUsed reports whether the timer queue may have records that Apache RocketMQ has written.
func (d Dir) WasUsed() bool {
	_, check := d.FS.Stat(d.CheckpointPath())
	_, log := d.FS.Stat(d.logPath())
	return !errors.Is(check, fs.ErrNotExist) || !errors.Is(log, fs.ErrNotExist)
}

// MarkUsed makes WasUsed true on a slave of Apache RocketMQ, also after a restart.
func (d Dir) MarkUsed() error { return d.FS.MkdirAll(d.logPath(), sysio.DirMode) }

// Reset makes Apache RocketMQ forget its timers, and read the timer queue from next on.
func (d Dir) Reset(now message.Millis, next message.QueueOffset) error {
	if err := d.removeFiles(); err != nil {
		return err
	}
	data := AppendCheckpoint(make([]byte, 0, checkpointFileBytes), now, next)
	return sysio.AtomicWriteFile(d.FS, d.CheckpointPath(), data[:checkpointFileBytes], false)
}

// removeFiles deletes the timer wheel, its snapshots, the timer log and their statistics.
func (d Dir) removeFiles() error {
	for dir, pattern := range map[string]string{".": "timerwheel*", "timerlog": "*", "config": "timermetrics*"} {
		dir = filepath.Join(d.Root, dir)
		files, err := d.FS.ReadDir(dir)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		for _, f := range files {
			if match, _ := filepath.Match(pattern, f.Name); match && !f.Dir {
				err = errors.Join(err, d.FS.Remove(filepath.Join(dir, f.Name)))
			}
		}
		if err = errors.Join(err, d.FS.SyncDir(dir)); err != nil {
			return fmt.Errorf("deleting the timer files of Apache RocketMQ: %w", err)
		}
	}
	return nil
}
