package statelog

import (
	"errors"
	"math"

	"peregrine/internal/message"
)

// Checkpoint saves the files that lack a record or a change, and those that are far behind.
func (l *Log) Checkpoint() error {
	// A file that is saved as it was found would look as if it had come from the log.
	if err := l.history.save(); err != nil {
		return err
	}
	var failed error
	for _, t := range l.tables {
		if t == nil || t.File == nil {
			continue
		}
		l.touchIfBehind(t)
		failed = errors.Join(failed, t.Save())
	}
	if failed != nil {
		return failed
	}
	l.unstamped.Store(false)
	l.history.setSaved(l.present())
	return l.history.save()
}

func (l *Log) touchIfBehind(t *table) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if t.last > t.File.Position() || l.weight-t.weight > int64(replayBytesMax) {
		t.File.Touch()
		t.weight = l.weight
	}
}

// stamp must succeed before a record is appended; see Log.unstamped.
func (l *Log) stamp() error {
	if !l.unstamped.Load() {
		return nil
	}
	return l.Checkpoint()
}

// Durable implements statefile.Log.
func (l *Log) Durable() error {
	// A table may be saved by itself, and not by Checkpoint.
	if err := l.history.save(); err != nil {
		return err
	}
	appended := message.PhyOffset(l.appended.Load())

	// Our own records are not enough. A commit is in its table before it is in the log, and may
	// have passed a message that was just sent back. If the file survived a power cut and that
	// retry did not, the group would never get the message again.
	return awaitDurable(l.journal, l.journal.End(), appended)
}

// firstUnsaved returns the offset of the first record that a start would need.
func (l *Log) firstUnsaved() message.PhyOffset {
	l.mu.Lock()
	defer l.mu.Unlock()
	first := message.PhyOffset(math.MaxInt64)
	if !l.Leads() {
		for r, err := range l.journal.Records(Topic, l.Position(), Nothing) {
			if err != nil {
				return 0
			}
			first = r.Start
			break
		}
	}
	for _, t := range l.tables {
		if t != nil && t.File != nil && t.last > t.File.Position() {
			first = min(first, max(t.first, t.File.Position()))
		}
	}
	return first
}
