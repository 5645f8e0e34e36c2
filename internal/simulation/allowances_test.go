package simulation

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// allowance is a reason why the model accepts that a message is missing or repeated. Users must be
// able to know each one, so it quotes the sentence of the documents that says so.
type allowance struct {
	name     string
	document string // in docs/
	sentence string
}

var allowances []*allowance

func allow(name, document, sentence string) *allowance {
	a := &allowance{name, document, sentence}
	allowances = append(allowances, a)
	return a
}

// Why a message may be missing.
var (
	unanswered = allow("unanswered", "reference/durability.md",
		"A request that gets no response, or a timeout code, may or may not have taken effect.")
	unsynced = allow("unsynced", "reference/durability.md",
		"| acknowledged, `ASYNC_FLUSH` | kept | the last 100 ms may be lost |")
	notUploaded = allow("not uploaded", "reference/tiering.md",
		"Messages sent after the last upload are lost, and their queue offsets are used again.")
	expiredFile = allow("expired file", "internals/retention.md",
		"A file expires when it is older than `fileReservedTime`.")
	forcedOut = allow("forced deletion", "internals/retention.md",
		"Above `diskSpaceCleanForciblyRatio`, files of any age are deleted.")
	forcedPending = allow("pending message forced out", "internals/retention.md",
		"Otherwise it takes it only if it has expired, or with")
	pastReserveTime = allow("reserve.time", "reference/tiering.md",
		"older messages are no longer served")
	clockWasAhead = allow("clock was ahead", "reference/tiering.md",
		"the clock is taken to have been ahead, and the later messages expire by their own times, with all before them.")
	expiredInTier = allow("expired in the tier", "reference/tiering.md",
		"hours that the tier keeps a topic without `reserve.time`")
	superseded = allow("superseded", "reference/differences.md",
		"keep the last message of each key and queue for ever")
	discarded = allow("discarded transaction", "reference/configuration.md",
		"checks before a half message is discarded")
	lightOutOfLog = allow("light queue after the log", "reference/tiering.md",
		"Light message queues and lite topics lose a message when it leaves the log")
	lightDeleted = allow("deleted light queue", "internals/storage-formats.md",
		"Deleting a light queue appends a record to `rmq_sys_LMQ_DELETION`.")
)

// Why a message may be repeated.
var (
	timerStateLost = allow("lost timer state", "reference/store-errors.md",
		"All timer files are read from their start; some timers may be delivered twice")
	unsyncedPop = allow("unsynced pop", "reference/durability.md",
		"| pops, acks and changes of invisible time | kept | undone back to the last sync; the messages are delivered again |")
	popOnFullDisk = allow("pop on a full disk", "internals/storage-formats.md",
		"While the disk is full, changes reach only the snapshot, so a crash repeats the messages that were popped after it was written.")
	popLogGap = allow("gap in the POP log", "internals/storage-formats.md",
		"If the snapshot is lost, or some of the records after it are missing, groups resume at those offsets.")
	unsavedOffset = allow("unsaved offset", "reference/durability.md",
		"| consumer offsets, auto-created groups | up to 5 s lost | the same |")
	restoredProgress = allow("restored progress", "reference/tiering.md",
		"Consumers receive again what they consumed after that, and open transactions are checked again.")
	decisionInGap = allow("decision in a gap", "reference/tiering.md",
		"After a restart that transaction is checked again, and its commit can be repeated.")
	retriedTwice = allow("retried twice", "internals/storage-formats.md",
		"a crash between those steps can retry it twice, but cannot lose it.")
	movedTwice = allow("moved twice", "reference/consumer-groups.md",
		"A crash during a move can repeat a retry.")
	resetAgain = allow("reset before a crash", "reference/differences.md",
		"A crash right after the group has first read from the new offset can send it there once more.")
	orderedAgain = allow("ordered repeat", "reference/differences.md",
		"An ordered pop repeats from the first unacknowledged message, so it also repeats acknowledged ones after that.")
	unreplicatedOffset = allow("unreplicated offset", "reference/replication.md",
		"consumers repeat that second")
	offsetAfterBlackout = allow("offset after a blackout", "reference/replication.md",
		"After all nodes have stopped at once, those are the offsets that it has last saved")
	unreplicatedPop = allow("unreplicated pop", "reference/replication.md",
		"pops and acks do not wait for slaves, so the last ones are repeated")
	shorterQueue = allow("shorter queue", "reference/consumer-groups.md",
		"The broker sends a push or lite pull consumer back to the first new message, or to its first unfinished message")
	awayForARun = allow("away between two restarts", "reference/consumer-groups.md",
		"If the broker restarts or fails over twice, and no member pulls in between, the group's push consumers continue at its "+
			"committed offset.")
	corruptCopy = allow("corrupt copy", "internals/storage-formats.md",
		"the broker delivers that message again, and with it the later ones of its level since the last save.")
)

func TestAllowancesAreDocumented(t *testing.T) {
	for _, a := range allowances {
		text, err := os.ReadFile(filepath.Join("../../docs", a.document))
		if err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(strings.Join(strings.Fields(string(text)), " "), a.sentence) {
			t.Errorf("docs/%s does not have the sentence for %q: %s", a.document, a.name, a.sentence)
		}
	}
}
