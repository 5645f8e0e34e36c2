package store

import "peregrine/store/internal/base"

// kindSet is a set of BacklogKind.
type kindSet uint8

const (
	noKinds kindSet = 0
	// unreadKinds wait for a consumer or an operator who may never come. The other kinds are
	// pending: the broker itself has yet to finish them.
	unreadKinds kindSet = 1<<BacklogUnconsumed | 1<<BacklogDeadLetters
	allKinds    kindSet = 1<<backlogKinds - 1
)

func (s kindSet) has(kind BacklogKind) bool { return s&(1<<kind) != 0 }

// pressure is what the settings and the disk ask of retention.
type pressure struct {
	forcing base.Forcing
	// needsSpace means that the disk is above diskSpaceCleanForciblyRatio.
	needsSpace bool
	// fillsSoon means that the producers would reach the limit for sends while a file is being
	// freed.
	fillsSoon bool
	// blocksConsumers means that even retries are rejected, so that waiting may never free space.
	blocksConsumers bool
	// exceedsOwedRatio means that the user has set diskMaxUsedSpaceRatio, and the disk is above it.
	exceedsOwedRatio bool
}

// isUrgent reports whether files may go before they have expired.
func (p pressure) isUrgent() bool {
	return (p.needsSpace || p.fillsSoon) && p.forcing != base.ForceNever
}

// mayGiveUp returns the kinds of owed messages that may be deleted if nothing else frees space. By
// default an unexpired message is never given up, and sends are rejected instead.
func (p pressure) mayGiveUp(isExpired bool) kindSet {
	switch {
	case p.needsSpace && p.forcing != base.ForceNever && (isExpired || p.forcing == base.ForceAlways):
		return allKinds
	case isExpired && (p.needsSpace || p.exceedsOwedRatio):
		return unreadKinds
	}
	return noKinds
}

// facts are all that retention needs to know to decide about the oldest log file. The sizes of owed
// messages are estimates, but are 0 only if there is no such message.
type facts struct {
	pressure
	isExpired bool
	// isGone means that another program has deleted the file.
	isGone bool

	fileBytes    int64
	owedBytes    int64 // in the file
	pendingBytes int64 // the part of owedBytes that is not of unreadKinds
	// The log without its newest file, and the owed messages in that part.
	logBytes, owedInLogBytes int64
	// moveRoom is how many bytes can be moved. It is 0 after an attempt has failed.
	moveRoom int64
	// canGiveUpMoved means that mayGiveUp applies to some moved messages, which are older.
	canGiveUpMoved bool
}

func (f facts) mayGo() bool { return f.isExpired || f.isUrgent() }

// canMove reports whether moving so many bytes out of the file is possible and frees space. A file
// that is mostly owed is moved only to get at the space behind it. Otherwise a disk that is full of
// owed messages would be copied for nothing. Once consumers are blocked, a small gain is enough.
func (f facts) canMove(bytes int64) bool {
	freesSpace := 2*bytes <= f.fileBytes || 8*f.owedInLogBytes <= 7*f.logBytes
	if f.blocksConsumers {
		freesSpace = freesSpace || bytes <= f.fileBytes/32*31 || f.logBytes-f.owedInLogBytes >= f.fileBytes/8
	}
	return bytes == 0 || (bytes <= f.moveRoom && freesSpace)
}

// verdict is what retention does with the oldest log file.
type verdict struct {
	deletes bool
	// givesUp are the kinds of owed messages that go with the file, and are listed as a loss. The
	// other owed messages are moved first.
	givesUp kindSet
}

// decide is the rule of retention.
func decide(f facts) verdict {
	givesUp := f.mayGiveUp(f.isExpired)
	if f.canGiveUpMoved {
		givesUp = noKinds // the oldest messages go first
	}
	if f.isGone {
		givesUp |= unreadKinds
	}
	mustGiveUp := f.isExpired && f.exceedsOwedRatio
	switch {
	case !f.mayGo():
		return verdict{}
	case f.owedBytes == 0 || (f.canMove(f.owedBytes) && !mustGiveUp):
		return verdict{deletes: true}
	case givesUp != noKinds && f.canMove(f.pendingBytes):
		return verdict{deletes: true, givesUp: unreadKinds}
	case givesUp == allKinds:
		return verdict{deletes: true, givesUp: allKinds}
	}
	return verdict{}
}
