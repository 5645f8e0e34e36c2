package transaction

import (
	"sync"

	"peregrine/internal/message"
)

// ledger tracks the outcomes of transactions until a round reads them from the op queue.
type ledger struct {
	mu sync.Mutex // guards the fields below
	// ending counts the End calls in progress, by half offset. A round waits for them.
	ending     map[message.QueueOffset]int
	endingDone *sync.Cond // signalled under mu when ending shrinks
	// ended holds the offsets whose op message the current round may not see.
	ended map[message.QueueOffset]struct{}
	// ops holds the unwritten op entries, and since the time of the oldest.
	ops   []byte
	since message.Millis
	// newest maps each copied half message to the offset of its newest copy.
	newest map[identity]message.QueueOffset
	lost   uint64 // outcomes dropped because of opPendingBytesMax
}

func newLedger() *ledger {
	l := &ledger{ending: make(map[message.QueueOffset]int), ended: make(map[message.QueueOffset]struct{}),
		newest: make(map[identity]message.QueueOffset)}
	l.endingDone = sync.NewCond(&l.mu)
	return l
}

// begin marks an End of the half message as in progress.
func (l *ledger) begin(offset message.QueueOffset) {
	l.mu.Lock()
	l.ending[offset]++
	l.mu.Unlock()
}

// done completes begin. On success the half message and its newest copy have ended. wake reports
// that the op writer has its first entry or a full message.
func (l *ledger) done(offset message.QueueOffset, id identity, succeeded bool, now message.Millis, opBytesMax int) (wake bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.ending[offset]--; l.ending[offset] == 0 {
		delete(l.ending, offset)
	}
	l.endingDone.Broadcast()
	if !succeeded {
		return false
	}
	wasEmpty := len(l.ops) == 0
	l.note(offset, now)
	if copied, ok := l.newest[id]; ok {
		if copied != offset {
			l.note(copied, now)
		}
		delete(l.newest, id)
	}
	return wasEmpty || len(l.ops) > opBytesMax
}

func (l *ledger) note(offset message.QueueOffset, now message.Millis) {
	l.ended[offset] = struct{}{}
	if len(l.ops) >= opPendingBytesMax {
		l.lost++
		return
	}
	if len(l.ops) == 0 {
		l.since = now
	}
	l.ops = appendOp(l.ops, offset)
}

// hasEnded waits for any End in progress and reports whether the half message has ended.
func (l *ledger) hasEnded(offset message.QueueOffset) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for l.ending[offset] > 0 {
		l.endingDone.Wait()
	}
	_, ended := l.ended[offset]
	return ended
}

// copied records the newest copy of a half message. Identities without a key are ignored.
func (l *ledger) copied(id identity, offset message.QueueOffset) {
	if id.uniqKey == "" {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if at, known := l.newest[id]; known && at < offset || !known && len(l.newest) < copiesMax {
		l.newest[id] = offset
	}
}

// superseded reports whether the half message at offset has a newer copy.
func (l *ledger) superseded(id identity, offset message.QueueOffset) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.newest[id] > offset
}

// passed forgets the copies before progress, which have ended, been discarded or been copied again.
func (l *ledger) passed(progress message.QueueOffset) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for id, at := range l.newest {
		if at < progress {
			delete(l.newest, id)
		}
	}
}

// startRound removes and returns the known outcomes, which the round will find in the op queue. If
// the round is aborted, merge restores them.
func (l *ledger) startRound() (taken map[message.QueueOffset]struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	taken, l.ended = l.ended, make(map[message.QueueOffset]struct{})
	return taken
}

func (l *ledger) merge(taken map[message.QueueOffset]struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for offset := range taken {
		l.ended[offset] = struct{}{}
	}
}

// full reports whether the round should end early so that ended is emptied.
func (l *ledger) full() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.ended) >= endedMax
}

// takeOps removes and returns the unwritten op entries. putBack restores those that could not be
// written.
func (l *ledger) takeOps() []byte {
	l.mu.Lock()
	defer l.mu.Unlock()
	ops := l.ops
	l.ops = nil
	return ops
}

func (l *ledger) putBack(ops []byte, now message.Millis) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.ops, l.since = append(ops, l.ops...), now
}

// waiting returns the size of the unwritten op entries and the time of the oldest.
func (l *ledger) waiting() (bytes int, since message.Millis) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.ops), l.since
}
