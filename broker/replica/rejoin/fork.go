// Package rejoin lets a slave with a fixed role follow its master again after that master has lost
// the end of its log.
//
// A master sends each record to its slave while it syncs the record itself. Suppose that the power
// fails when the slave has the log up to offset 900, and the master's disk only up to 800:
//
//  1. The master recovers, saves 800 as a fork (store.Store.Forks), and serves at once. It does not
//     wait for the slave, which may never return. New records get the offsets from 800 on.
//  2. Before the slave connects, it compares the two logs around the master's forks. They are equal
//     before 800 and differ after it, so its own records from 800 to 900 are the tail that the
//     master has lost (fork.go).
//  3. The messages in the tail may have been acknowledged. The slave hands them back: it sends
//     them to the master as a producer would, so they get new offsets (tail.go).
//  4. When the master has synced them, the slave truncates its log at 800, fetches a snapshot and
//     follows.
//
// Nothing is deleted before step 4, so after a crash the steps simply begin again. That can store a
// message twice, and so can a second slave.
//
// The records that describe the master's state are not handed back, because they name offsets that
// now belong to other messages. Without them, the master repeats deliveries and checks of
// transactions, but skips none. No acknowledged admin change is among them, since a master syncs
// those in either flush mode.
package rejoin

import (
	"slices"

	"peregrine/internal/message"
)

// evidence is what a slave knows about its own log and its master's.
type evidence struct {
	forks       []message.PhyOffset // the master's, in ascending order
	first       message.PhyOffset   // from which both have the log
	end         message.PhyOffset   // of the slave's log
	synced      message.PhyOffset   // see store.Store.MasterSynced
	isUnrelated bool                // the master's tables began in another group
	sameHistory bool                // both have tables of the same origin

	// equalBefore reports whether the logs have the same records just before an offset, and
	// equalAfter whether they have the same first record after it.
	equalBefore, equalAfter func(message.PhyOffset) bool
}

// findFork returns where the tail begins that a crash has taken from the master. It returns false
// if the slave has no such tail. That includes each difference that a crash does not explain: the
// slave then keeps its log, and the HA connection refuses it.
func findFork(e evidence) (message.PhyOffset, bool) {
	if e.isUnrelated {
		return 0, false
	}
	for _, at := range slices.Backward(e.forks) {
		switch {
		case at >= e.end:
			// The slave has nothing that this crash could have taken.
		case at < e.first:
			return 0, false
		case at < e.synced:
			// No crash loses what was synced. Either the slave has long passed this fork, or the
			// master runs on an old copy of its disk.
			return 0, false
		case e.equalAfter(at):
			return 0, false // the slave has followed the master since this crash
		case at == e.first:
			return at, e.sameHistory // there is no earlier record to compare
		case e.equalBefore(at):
			return at, true
		}
		// The logs may have parted at an earlier fork, if the slave was away for two crashes.
	}
	return 0, false
}
