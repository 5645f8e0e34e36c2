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

// Lifetime is the time during which a record may be appended, such as that for which its topic
// exists. A check before Append would leave a gap in which another client can end it. The zero
// value lasts until End, and nil lasts forever.
type Lifetime struct {
	// Until, if not 0, is the time of day at which it ends by itself. It must not change.
	Until message.Millis
	ended atomic.Bool
}

// End makes further appends fail with ErrQueueGone. One that has passed the check precedes the next
// acquisition of the append lock.
func (t *Lifetime) End() { t.ended.Store(true) }

// Ended reports whether End was called.
//
// hot: one atomic load.
func (t *Lifetime) Ended() bool { return t != nil && t.ended.Load() }

// Close makes every append fail with ErrQueueGone. Call it before s is shared.
func (s *Sequence) Close() { s.closed.Store(true) }

// AwaitAppend returns when the append that holds the lock, if any, has assigned its offsets.
func (l *CommitLog) AwaitAppend() {
	l.mu.Lock()
	defer l.mu.Unlock()
}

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
