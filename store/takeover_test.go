package store

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// takeoverSettings allow a takeover without a full scan, however short the log is.
func takeoverSettings() base.Settings {
	return storetest.Settings(memoryRoot, func(set *base.Settings) { set.ShortLogBytes = 0 })
}

// delivered returns the messages that consumers get, and checks their CRCs.
func delivered(t *testing.T, s *Store) map[messageKey]message.PhyOffset {
	t.Helper()
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	all := map[messageKey]message.PhyOffset{}
	for q := range s.Queues {
		for offset := q.Min(); offset < q.Max(); offset++ {
			u, err := q.UnitAt(offset)
			noError(t, err)
			if u.Hidden() {
				continue
			}
			var v message.View
			if _, err = q.ReadRecord(nil, offset, u, &v); errors.Is(err, ErrNoRecord) {
				continue
			}
			noError(t, err)
			testutil.Equal(t, fmt.Sprint("valid CRC at ", u.Phy), v.CheckCRC(), true)
			all[messageKey{q.Topic(), q.ID(), offset}] = u.Phy
		}
	}
	return all
}

// On every damaged directory, a takeover delivers the same messages as a full scan and leaves the
// same log. TestCorruptApacheDirectories compares the full scan with Apache RocketMQ.
func TestTakeoverEqualsFullScanOnCorruptDirectories(t *testing.T) {
	t.Parallel()
	trusted := []string{"flipped-first-file", "flipped-last-file", "missing-newest-index", "missing-all-index", "missing-checkpoint"}
	intact := inMemory(t, unpack(t, "clean-5.5.0", t.TempDir()))
	for _, v := range corruptVariants(t) {
		t.Run(v.Name, func(t *testing.T) {
			full := openTest(t, v.Make(t, intact, memoryRoot), storetest.Settings(memoryRoot))
			defer full.abandon()
			testutil.Equal(t, "full scan of the reference", full.Recovery().FullScan, true)
			want := delivered(t, full)

			fsys := v.Make(t, intact, memoryRoot)
			for round := range 2 {
				s := openTest(t, fsys, takeoverSettings())
				testutil.Equal(t, "takeover", s.Recovery().Takeover, round == 0 && slices.Contains(trusted, v.Name))
				checkServed(t, round, delivered(t, s), want)
				testutil.Equal(t, "end of the log", s.Wrote(), full.Wrote())
				for q := range full.Queues {
					testutil.Equal(t, "next offset of "+q.Topic(), s.Queue(q.Topic(), q.ID()).Next(), q.Next())
				}
				s.abandon()
			}
		})
	}
}

func TestTakeoverScansOneRecord(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"clean-5.5.0", "clean-4.9.4"} {
		t.Run(name, func(t *testing.T) {
			s := openTest(t, inMemory(t, unpack(t, name, t.TempDir())), takeoverSettings())
			defer s.abandon()
			testutil.Equal(t, "records scanned", s.Recovery().Checked, 1)
			testutil.Equal(t, "start of dispatch", s.Recovery().RedispatchFrom, s.Wrote())
			readExpectation(t, name).check(t, s)
		})
	}
}

// closeAsApache closes s, and leaves the lock file and the checkpoint of Apache RocketMQ 4.
func closeAsApache(t *testing.T, fsys sysio.FS, s *Store) {
	t.Helper()
	closeTest(t, s, true)
	checkpoint := make([]byte, format.CheckpointBytes)
	(&format.Checkpoint{LogicsMsgTimestamp: 1}).Encode(checkpoint)
	noError(t, base.WriteSynced(fsys, filepath.Join(s.set.Root, format.CheckpointName), string(checkpoint)))
	noError(t, base.WriteSynced(fsys, filepath.Join(s.set.Root, datadir.LockName), "lock"))
}

// appendFiles appends messages until the log has begun that many new files.
func appendFiles(t *testing.T, s *Store, files int64) {
	t.Helper()
	for end := (int64(s.Wrote())/storetest.SegmentBytes + files) * storetest.SegmentBytes; int64(s.Wrote()) <= end; {
		sendAll(t, s, "Other", strings.Repeat("x", 4000), 1, true)
	}
}

// A topic that Apache deleted and recreated keeps its new messages, also through a power cut right
// after the takeover. Only a deletion in the last two files costs a full scan.
func TestTakeoverKeepsDeletedGenerationHidden(t *testing.T) {
	for filesSince := range int64(3) {
		t.Run(fmt.Sprint(filesSince, " files later"), func(t *testing.T) {
			fsys, set := faultfs.New(), takeoverSettings()
			s := openTest(t, fsys, set)
			sendAll(t, s, "Again", "old", 9, true)
			noError(t, s.DeleteTopic("Again"))
			sendAll(t, s, "Again", "new", 2, true)
			appendFiles(t, s, filesSince)
			closeAsApache(t, fsys, s)
			forgetDeletions(t, fsys, set)
			for round := range 3 {
				s = openTest(t, fsys, set)
				testutil.Equal(t, "full scan", s.Recovery().FullScan, round == 0 && filesSince < 2)
				mustDispatch(t, s, s.Recovery().RedispatchFrom)
				expectBodies(t, s, "Again", "new0", "new1")
				fsys = fsys.PowerCut(nil)
				s.abandon()
			}
		})
	}
}

func TestTakeoverAfterAnEarlierRun(t *testing.T) {
	for name, change := range map[string]func(*datadir.State){
		"unchanged": func(*datadir.State) {},
		"crashed":   func(st *datadir.State) { st.Running = true },
		"corrupt":   func(st *datadir.State) { st.CorruptCount = 1 },
		"truncated": func(st *datadir.State) { st.TailCRC++ },
	} {
		t.Run(name, func(t *testing.T) {
			fsys := faultfs.New()
			s := openTest(t, fsys, takeoverSettings())
			appendFiles(t, s, 3)
			closeAsApache(t, fsys, s)
			st, err := datadir.ReadState(fsys, memoryRoot)
			noError(t, err)
			change(st)
			noError(t, datadir.WriteState(fsys, memoryRoot, st))

			s = openTest(t, fsys, takeoverSettings())
			defer s.abandon()
			testutil.Equal(t, "takeover", s.Recovery().Takeover, name == "unchanged")
			testutil.Equal(t, "full scan", s.Recovery().FullScan, name != "unchanged")
		})
	}
}

// Only a full scan finds the exact place of a clock step, which searches by time need.
func TestTakeoverScansAfterAClockStep(t *testing.T) {
	for _, step := range []int64{year, -year} {
		a := newAged(t, func(set *base.Settings) { set.ShortLogBytes = 0 })
		appendFiles(t, a.s, 1)
		a.now.Add(step)
		appendFiles(t, a.s, 3)
		closeAsApache(t, a.fsys, a.s)
		a.open()
		testutil.Equal(t, fmt.Sprint("full scan after a step of ", step), a.s.Recovery().FullScan, step < 0)
	}
}

// An unfinished takeover has no tombstone for a topic that Apache deleted, so a full scan must
// infer it.
func TestFullScanAfterATakeoverKeepsARecreatedTopic(t *testing.T) {
	fsys, set := faultfs.New(), takeoverSettings()
	s := openTest(t, fsys, set)
	sendAll(t, s, "Again", "old", 9, true)
	noError(t, s.DeleteTopic("Again"))
	appendFiles(t, s, 3)
	closeAsApache(t, fsys, s)
	forgetDeletions(t, fsys, set)

	s = openTest(t, fsys, set)
	testutil.Equal(t, "takeover", s.Recovery().Takeover, true)
	sendAll(t, s, "Again", "new", 2, true)
	closeTest(t, s, true)
	noError(t, fsys.Remove(filepath.Join(set.Root, datadir.StateName)))

	s = openTest(t, fsys, set)
	defer s.abandon()
	testutil.Equal(t, "full scan", s.Recovery().FullScan, true)
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	expectBodies(t, s, "Again", "new0", "new1")
}

// takeOver lets Apache RocketMQ delete topics and stop, and then takes the directory over.
func (a *aged) takeOver(deleted ...string) {
	a.t.Helper()
	appendFiles(a.t, a.s, 3)
	closeAsApache(a.t, a.fsys, a.s)
	for _, topic := range deleted {
		noError(a.t, base.RemoveAll(a.fsys, filepath.Join(a.set.QueueDir, topic)))
	}
	a.open()
	testutil.Equal(a.t, "takeover", a.s.Recovery().Takeover, true)
}

// expireAll lets retention delete all that the log has so far.
func (a *aged) expireAll() {
	a.t.Helper()
	end := a.s.Wrote()
	a.fill(int(int64(end)/storetest.SegmentBytes) + 3)
	a.pass(100*24*time.Hour + 16*time.Hour)
	testutil.Equal(a.t, "the log has expired", a.s.MinPhy() > end, true)
}

func newTakenOver(t *testing.T, deleted ...string) *aged {
	a := newAged(t, withPwrite, func(set *base.Settings) { set.ShortLogBytes = 0 })
	for _, topic := range []string{"First", "Second", "Stays"} {
		sendAll(t, a.s, topic, "old", 3, true)
	}
	a.takeOver(deleted...)
	return a
}

func TestSecondTakeoverKeepsTheDeletionsOfTheFirst(t *testing.T) {
	a := newTakenOver(t, "First")
	first := a.s.Wrote()
	noError(t, a.s.FinishTakeover(nil))
	sendAll(t, a.s, "First", "new", 1, true)
	a.takeOver("Second")
	noError(t, a.s.FinishTakeover(nil))
	for topic, want := range map[string]message.PhyOffset{"First": first, "Second": a.s.Wrote(), "Stays": 0} {
		testutil.Equal(t, "tombstone of "+topic, a.s.dir.Tombstones.StartOffset(topic), want)
	}
}

// If the tombstone of all other topics outlived the exemptions, it would cover the living topics.
func TestEntriesOfATakeoverExpireTogether(t *testing.T) {
	a := newTakenOver(t, "First")
	noError(t, a.s.FinishTakeover(nil))
	a.s.RetainTombstones(func(topic string) bool { return topic == "*" })
	a.expireAll()
	noError(t, a.s.dropObsoleteTombstones())
	testutil.Equal(t, "entries", fmt.Sprint(a.s.DeletedTopics()), "map[]")
}

// A replica that Apache left ahead of its master would otherwise have to copy the whole log again.
func TestTakeoverIsNoDeletionThatATruncationUndoes(t *testing.T) {
	a := newTakenOver(t)
	noError(t, a.s.FinishTakeover(nil))
	testutil.Equal(t, "deleted since the start of the log", a.s.DeletedSince(0), false)
}

// A slave of Apache lacks the queues that have had no message since it joined. Their ends come with
// a snapshot, although the topic's queues seem to begin later.
func TestQueueContinuesBeforeTheStartThatATakeoverFound(t *testing.T) {
	a := newAged(t, withPwrite, func(set *base.Settings) { set.ShortLogBytes = 0 })
	a.expireAll()
	sendAll(t, a.s, "Young", "first", 1, true)
	a.takeOver()
	_, err := a.s.ContinueQueue("Young", 1, 5)
	noError(t, errors.Join(err, a.s.FlushQueues(0)))
	closeTest(t, a.s, true)
	a.open()
	testutil.Equal(t, "next offset", a.s.Queue("Young", 1).Next(), 5)
}
