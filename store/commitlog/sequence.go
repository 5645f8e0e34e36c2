package commitlog

import (
	"sync/atomic"

	"peregrine/internal/message"
)

// Sequence assigns the queue offsets of one queue. It is the only per-queue state that Append
// touches. The zero value starts at 0.
type Sequence struct {
	next     atomic.Int64 // written under the append lock
	closed   atomic.Bool  // the queue is being deleted; set under the append lock
	badTopic bool
	_        [64]byte // keeps next off the cache line of the fields that follow a Sequence
}

// Next returns the queue offset of the next append.
func (s *Sequence) Next() message.QueueOffset { return message.QueueOffset(s.next.Load()) }

// Reset sets the next offset. No append may be in progress.
func (s *Sequence) Reset(next message.QueueOffset) { s.next.Store(int64(next)) }

// Disable makes every append fail with ErrBadTopic. Call it before s is shared.
func (s *Sequence) Disable() { s.badTopic = true }

// Disabled reports whether Disable was called.
func (s *Sequence) Disabled() bool { return s.badTopic }

// RaiseNext raises the next offset of s to at least next.
func (l *CommitLog) RaiseNext(s *Sequence, next message.QueueOffset) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s.Reset(max(s.Next(), next))
}

// CloseSequences makes further appends to seqs fail with ErrQueueGone. It returns the end of the
// log and the highest store time at that moment. No record of theirs lies past that end, not even
// one left by a failed write.
func (l *CommitLog) CloseSequences(seqs []*Sequence) (message.PhyOffset, message.Millis, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, s := range seqs {
		s.closed.Store(true)
	}
	return l.pos, max(l.lastStore, l.ClockSteps().Latest()), l.zeroFailedWrite(l.pos)
}

// CloseSequencesIf closes each seqs[i] for which selected(i) is true. selected runs under the
// append lock. After an error none is closed.
func (l *CommitLog) CloseSequencesIf(seqs []*Sequence, selected func(i int) bool) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err := l.zeroFailedWrite(l.pos); err != nil {
		return err
	}
	for i, s := range seqs {
		if selected(i) {
			s.closed.Store(true)
		}
	}
	return nil
}
