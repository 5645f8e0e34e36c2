package simulation

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// These keys of outcome.Counts are the rare steps: work of the broker that needs several things to
// come together. Each is counted where its effect is seen, because a step of a script does nothing
// if it does not apply.
const (
	coldPops              = "reads of a pop that have missed the page cache"
	changedKinds          = "changes of a group's kind"
	movedToPops           = "retries moved from pulls to pops"
	movedToPulls          = "retries moved from pops to pulls"
	processedRedeliveries = "redelivered messages that their group has processed"
	skipsOfRetries        = "skips of retries"
	checkedDeadLetters    = "dead letters whose attempts were checked"
	resumedQueues         = "queues that a pulling member has resumed at a committed offset"
	followedResets        = "resets that have sent a pulling member back"
	transactionChecks     = "transaction checks that have reached an application"
	missedChanges         = "changes that a broker name has got from the catalog after an absence"
	missedDeletions       = "topics that a broker name has deleted after an absence"
	changesFromSecond     = "changes that have gone from the second broker name to the first"
	returnsAfterRemoval   = "returns of a broker name that the controllers had removed"
)

// These keys count the work of the step undo.
const (
	undoneMistakes  = "restores to a moment before the backup"
	undoneDeletions = "deletions of a topic that a restore had to undo"
)

// These rare steps need a small disk.
const (
	filledDisks       = "floods that have filled a disk until sends stayed rejected"
	rejectedSendBacks = "send-backs that a full disk has rejected"
	movedSendBacks    = "send-backs of messages that had left the log"
	unsubscriptions   = "unsubscriptions of a group from a topic"
	restoredBackups   = "backups that were restored"
)

// These are parts of the names of the functions of retention in which a crash can be armed.
const (
	movePlace     = "cleaner).move"
	deletionPlace = "cleaner).deleteLogFile"
	sweepPlace    = "cleaner).sweep"
)

var crashesInRetention = map[string]string{
	movePlace:     "crashes during a move of owed messages",
	deletionPlace: "crashes during the deletion of a log file",
	sweepPlace:    "crashes during a sweep of moved messages",
}

func (s *simulation) countCrashesInRetention() {
	for _, n := range s.nodes() {
		for _, t := range n.sprung {
			if name, isKnown := crashesInRetention[t.in]; isKnown {
				s.outcome.Counts[name]++
			}
		}
	}
}

// smallDiskSteps returns the rare steps that only some of the seeds with a small disk reach.
func smallDiskSteps() []string {
	names := []string{rejectedSendBacks, movedSendBacks, unsubscriptions, restoredBackups, undoneMistakes}
	return append(names, slices.Sorted(maps.Values(crashesInRetention))...)
}

// checkWindow is a place between two steps of a round of transaction checks, at which the round
// does not hold the lock of the ledger. A producer can end its transaction there.
type checkWindow struct {
	function string // a part of the name of the function that takes or releases the lock
	count    string // the rare step: a verdict was acknowledged while the round was held up there
}

var checkWindows = []checkWindow{
	{"transaction.(*round).marked", "verdicts while a check looks for open transactions"},
	{"transaction.(*round).mayCopy", "verdicts after a check has read a half message"},
	{"transaction.(*round).appendBatch", "verdicts just before or after a check appends its copies"},
	{"transaction.(*Service).Round", "verdicts after a check has saved its progress"},
}

// rareSteps returns the rare steps that can happen in this build.
func rareSteps() []string {
	names := []string{changedKinds, movedToPops, movedToPulls, processedRedeliveries, skipsOfRetries, checkedDeadLetters, resumedQueues,
		followedResets, transactionChecks, missedChanges, missedDeletions, changesFromSecond, returnsAfterRemoval, coldPops}
	if changedRuntime { // Go's own runtime cannot hold up a goroutine
		for _, w := range checkWindows {
			names = append(names, w.count)
		}
	}
	return names
}

// logCounts lists the rare steps last, and includes those that have never happened.
func logCounts(t *testing.T, counts map[string]int) {
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		if !slices.Contains(rareSteps(), name) {
			t.Logf("%9d %s", counts[name], name)
		}
	}
	for _, name := range rareSteps() {
		t.Logf("rare step: %7d %s", counts[name], name)
	}
}

var movedRetriesLine = regexp.MustCompile(`msg="moved retries .* group=(\S+) from=(\S+) messages=(\d+)`)

// countMoves reads a line of the broker's log, since a client cannot tell a retry that was moved
// from any other retry. The caller holds t.mu.
func (t *trace) countMoves(line string) {
	match := movedRetriesLine.FindStringSubmatch(line)
	if match == nil {
		return
	}
	direction := movedToPulls
	if strings.TrimPrefix(match[2], "%RETRY%") == match[1] {
		direction = movedToPops
	}
	t.moves[direction] += numberAfter("", match[3])
}

func (t *trace) movedRetries() map[string]int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return maps.Clone(t.moves)
}
