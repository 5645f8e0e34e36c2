package store

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/datadir"
	"peregrine/store/format"
	"peregrine/store/internal/base"
	"peregrine/store/storetest"
)

// sendAll appends count messages to a queue; dispatched ones are visible.
func sendAll(t *testing.T, s *Store, topic, prefix string, count int, dispatched bool) {
	t.Helper()
	at := s.Wrote()
	for i := range count {
		send(t, s, s.Queue(topic, 0), fmt.Sprint(prefix, i))
	}
	if dispatched {
		mustDispatch(t, s, at)
	}
}

func expectBodies(t *testing.T, s *Store, topic string, want ...string) {
	t.Helper()
	q := s.Queue(topic, 0)
	var got []string
	for _, u := range unitsOf(t, q) {
		if !u.IsPreBlank() {
			got = append(got, bodyAt(t, s, u))
		}
	}
	if strings.Join(got, " ") != strings.Join(want, " ") || q.Min() != 0 || int(q.Max()) != len(want) || int(q.Next()) != len(want) {
		t.Errorf("%s: %v in [%d, %d), next %d; want %v", topic, got, q.Min(), q.Max(), q.Next(), want)
	}
}

func expectNoDir(t *testing.T, fsys sysio.FS, path string) {
	t.Helper()
	if _, err := fsys.Stat(path); err == nil {
		t.Errorf("%s is there", path)
	}
}

// A deleted topic stays deleted after any kind of restart, and its successor starts at offset 0.
func TestDeletedTopicDoesNotComeBack(t *testing.T) {
	ends := map[string]func(t *testing.T, fsys *faultfs.FS, s *Store) *faultfs.FS{
		"running": nil,
		"clean": func(t *testing.T, fsys *faultfs.FS, s *Store) *faultfs.FS {
			mustDispatch(t, s, 0) // existing units are skipped
			closeTest(t, s, true)
			return fsys
		},
		"kill": func(_ *testing.T, fsys *faultfs.FS, s *Store) *faultfs.FS {
			next := fsys.Kill()
			s.abandon()
			return next
		},
		"power cut": func(t *testing.T, fsys *faultfs.FS, s *Store) *faultfs.FS {
			if _, err := s.CommitLog().Sync(s.Wrote()); err != nil {
				t.Fatal(err)
			}
			next := fsys.PowerCut(rand.New(rand.NewPCG(7, 7)))
			s.abandon()
			return next
		},
	}
	for name, end := range ends {
		t.Run(name, func(t *testing.T) {
			fsys := faultfs.New()
			set := storetest.Settings("/s", func(s *base.Settings) { s.QueueFileBytes = 7 * format.UnitBytes })
			s := openTest(t, fsys, set)
			defer func() { s.abandon() }()
			sendAll(t, s, "T", "old", 30, true)
			sendAll(t, s, "Other", "other", 3, true)
			sendAll(t, s, "T", "undispatched", 5, false)
			dispatched := s.Wrote()
			held := s.Queue("T", 0)
			if err := s.DeleteTopic("T"); err != nil {
				t.Fatal(err)
			}
			if !held.Gone() || s.LookupQueue([]byte("T"), 0) != nil {
				t.Error("the queue is there")
			}
			expectNoDir(t, fsys, "/s/consumequeue/T")
			batch := []Message{newMessage(held, "late"), newMessage(s.Queue("Other", 0), "other3")}
			if s.Append(batch); !errors.Is(batch[0].Err, ErrQueueGone) || batch[1].Err != nil {
				t.Errorf("append to a queue that is gone: %v, beside it: %v", batch[0].Err, batch[1].Err)
			}
			if err := held.AppendUnits(30, []Unit{{Phy: 1, Size: 1}}); err != nil {
				t.Errorf("late units: %v", err)
			}
			expectNoDir(t, fsys, "/s/consumequeue/T")
			if err := s.FlushQueues(0); err != nil {
				t.Error(err)
			}
			restart := func() {
				if end != nil {
					fsys = end(t, fsys, s)
					s = openTest(t, fsys, set)
					dispatched = s.Recovery().RedispatchFrom
					if q := s.LookupQueue([]byte("T"), 0); q != nil && q.Next() == 0 {
						t.Error("recovery has made an empty queue for the deleted topic")
					}
				}
				mustDispatch(t, s, dispatched)
				dispatched = s.Wrote()
			}
			restart()
			expectBodies(t, s, "T")
			expectNoDir(t, fsys, "/s/consumequeue/T")
			expectBodies(t, s, "Other", "other0", "other1", "other2", "other3")
			sendAll(t, s, "T", "new", 3, false)
			restart()
			expectBodies(t, s, "T", "new0", "new1", "new2")
			if err := s.DeleteTopic("T"); err != nil {
				t.Fatal(err)
			}
			sendAll(t, s, "T", "newest", 2, false)
			restart()
			expectBodies(t, s, "T", "newest0", "newest1")
			expectBodies(t, s, "Other", "other0", "other1", "other2", "other3")
		})
	}
}

// Recovery completes a deletion interrupted by a kill. After a failed deletion the topic rejects
// appends until a retry succeeds.
func TestInterruptedTopicDeletion(t *testing.T) {
	for _, path := range []string{datadir.TombstonesName + "*", format.FileName(0), "0", "T"} {
		t.Run(path, func(t *testing.T) {
			fsys := faultfs.New()
			set := storetest.Settings("/s")
			s := openTest(t, fsys, set)
			defer func() { s.abandon() }()
			sendAll(t, s, "T", "old", 3, true)
			heal := fsys.Inject(faultfs.Fault{Op: faultfs.OpRemove | faultfs.OpRename | faultfs.OpOpen, Path: path})
			err := s.DeleteTopic("T")
			if path != "T" && err == nil {
				t.Fatal("no error")
			}
			if path == "T" { // an empty directory does no harm
				heal()
				expectBodies(t, s, "T")
				return
			}
			batch := []Message{newMessage(s.Queue("T", 0), "early")}
			if s.Append(batch); !errors.Is(batch[0].Err, ErrQueueGone) {
				t.Errorf("append: %v", batch[0].Err)
			}
			remembered := path != datadir.TombstonesName+"*"
			killed := fsys.Kill()
			killed.Inject(faultfs.Fault{Op: faultfs.OpUsage, Times: 1})
			second := openTest(t, killed, set)
			mustDispatch(t, second, second.Recovery().RedispatchFrom)
			if remembered {
				expectBodies(t, second, "T")
				expectNoDir(t, killed, "/s/consumequeue/T/0")
			} else {
				expectBodies(t, second, "T", "old0", "old1", "old2")
			}
			second.abandon()
			heal()
			if err := s.DeleteTopic("T"); err != nil {
				t.Fatal(err)
			}
			sendAll(t, s, "T", "new", 1, true)
			expectBodies(t, s, "T", "new0")
		})
	}
}

// A tombstone is dropped once the log starts after it.
func TestListOfDeletedTopics(t *testing.T) {
	a := newAged(t)
	sendAll(t, a.s, "Gone", "x", 1, true)
	if err := a.s.DeleteTopic("Gone"); err != nil {
		t.Fatal(err)
	}
	a.fill(4)
	a.pass(88 * time.Hour)
	sendAll(t, a.s, "Gone2", "x", 1, true)
	if err := a.s.DeleteTopic("Gone2"); err != nil {
		t.Fatal(err)
	}
	line := fmt.Sprintf("%d,%d Gone2\n", a.s.Wrote(), a.s.LastStoreTime())
	for _, name := range []string{datadir.TombstonesName, datadir.TombstonesBackupName} {
		if data, err := sysio.ReadFile(a.fsys, "/s/"+name); err != nil ||
			string(data) != datadir.TombstonesChecksum([]byte(line))+"\n"+line {
			t.Errorf("%s: %q, %v", name, data, err)
		}
	}
}

// Fully expired queues restart at offset 0.
func TestCleanExpiredQueues(t *testing.T) {
	a := newAged(t)
	sendAll(t, a.s, "Old", "x", 3, true)
	sendAll(t, a.s, "Kept", "x", 3, true)
	sendAll(t, a.s, "Pending", "x", 3, true)
	a.s.Queue("Never", 0)
	a.fill(4)
	a.pass(88 * time.Hour)
	sendAll(t, a.s, "Pending", "y", 1, false)
	keep := func(topic string) bool { return topic == "Kept" }
	if cleaned, err := a.s.CleanExpiredQueues(keep); len(cleaned) != 1 || err != nil {
		t.Errorf("%d deleted, %v", len(cleaned), err)
	}
	expectNoDir(t, a.fsys, "/s/consumequeue/Old")
	expectBodies(t, a.s, "Old")
	if q := a.s.Queue("Kept", 0); q.Next() != 3 || q.Min() != 3 {
		t.Errorf("kept: [%d, %d)", q.Min(), q.Next())
	}
	if got := strings.Join(a.s.Topics(), " "); got != "Kept Never Old Pending T" {
		t.Errorf("topics: %s", got)
	}
	sendAll(t, a.s, "Old", "z", 1, true)
	expectBodies(t, a.s, "Old", "z0")
}

// A deletion leaves the state file as it is, because that file lists every queue.
func TestCrashAfterADeletionNeedsNoFullScan(t *testing.T) {
	fsys := faultfs.New()
	set := storetest.Settings("/s")
	s := openTest(t, fsys, set)
	sendAll(t, s, "T", "old", 30, true)
	sendAll(t, s, "Other", "other", 3, true)
	closeTest(t, s, true)
	s = openTest(t, fsys, set)
	sendAll(t, s, "T", "later", 1, true)
	if err := s.DeleteTopic("T"); err != nil {
		t.Fatal(err)
	}
	sendAll(t, s, "T", "new", 2, true)
	fsys = fsys.Kill()
	s.abandon()

	s = openTest(t, fsys, set)
	defer func() { s.abandon() }()
	testutil.Equal(t, "whether the start has scanned the whole log", s.Recovery().FullScan, false)
	mustDispatch(t, s, s.Recovery().RedispatchFrom)
	expectBodies(t, s, "T", "new0", "new1")

	// A slave deletes at the master's offset, which can be before the end in its state file.
	at := s.Wrote()
	sendAll(t, s, "Other", "later", 1, true)
	closeTest(t, s, true)
	s = openTest(t, fsys, set)
	testutil.Must(t, s.DeleteTopicBefore("T", at))
	fsys = fsys.Kill()
	s.abandon()
	s = openTest(t, fsys, set)
	testutil.Equal(t, "whether the start of a slave has scanned the whole log", s.Recovery().FullScan, false)
}
