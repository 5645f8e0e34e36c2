package pop

import (
	"testing"
	"time"

	"peregrine/internal/sysio/faultfs"
)

// runRenewed runs a test for an ordered and an unordered group. renewed gives a pop owner 7.
func runRenewed(t *testing.T, test func(f *fixture, renewed func(*Request))) {
	for _, inOrder := range []bool{false, true} {
		run(t, func(f *fixture) {
			test(f, func(r *Request) {
				r.Owner = 7
				r.Ordered = inOrder
			})
		})
	}
}

func TestAckOfAnUnconfirmedDeliveryKeepsTheQueue(t *testing.T) {
	run(t, func(f *fixture) {
		f.put(0, "a", "b", "c", "d")
		h := f.pop("a b c d", ordered, func(r *Request) { r.Owner = 7 })
		f.GiveBack("G", "T", h, Unconfirmed)
		f.ack(h[1], h[0])
		f.sleep(9 * time.Second)
		f.ack(h[2])
		f.sleep(9 * time.Second)
		f.pop("", ordered)
		f.sleep(time.Second)
		f.pop("d", ordered)
	})
}

func TestUnconfirmedDeliveryReturnsUnlessItIsAcknowledged(t *testing.T) {
	runRenewed(t, func(f *fixture, renewed func(*Request)) {
		f.put(0, "a", "b")
		h := f.pop("a b", renewed)
		f.GiveBack("G", "T", h, Unconfirmed)
		f.sleep(2 * time.Second)
		f.ack(h[1])
		f.pop("", renewed)
		f.sleep(time.Second)
		f.pop("a", renewed, atMost(1))
		f.stale(h[0])
	})
}

func TestDoubtConcernsOnlyRecentDeliveries(t *testing.T) {
	runRenewed(t, func(f *fixture, renewed func(*Request)) {
		f.put(0, "old")
		f.pop("old", renewed)
		f.sleep(time.Minute)
		f.put(1, "new")
		f.pop("new", renewed)
		f.Doubt(7, 10*time.Second)
		f.sleep(time.Hour)
		f.pop("new", renewed)
	})
}

func TestRecipientKeepsItsMessagesAfterARestart(t *testing.T) {
	for name, restart := range map[string]func(*fixture) *faultfs.FS{
		"from the log": func(f *fixture) *faultfs.FS { return f.Disk.Kill() },
		"from a snapshot": func(f *fixture) *faultfs.FS {
			f.must(f.Persist())
			return f.Disk.Kill()
		},
	} {
		t.Run(name, func(t *testing.T) {
			runRenewed(t, func(f *fixture, renewed func(*Request)) {
				f.put(0, "kept")
				kept := f.pop("kept", renewed)
				f.Confirm("G", "T", kept, f.RecipientOf("", "back"))
				f.put(1, "left")
				f.Confirm("G", "T", f.pop("left", renewed), f.RecipientOf("", "gone"))
				for range 2 {
					f = f.reopen(restart(f))
				}
				f.Adopt(f.RecipientOf("stranger", "gone"), 9)
				f.Adopt(f.RecipientOf("", "back"), 8)
				f.sleep(89 * time.Second)
				f.pop("", renewed)
				f.sleep(time.Second)
				f.ack(f.pop("left", renewed)...)

				f = f.reopen(restart(f))
				f.Adopt(f.RecipientOf("", "back"), 10)
				f.sleep(time.Hour)
				f.pop("", renewed)
				f.Release(10, Abandoned)
				f.sleep(0)
				f.pop("kept'", renewed)
			})
		})
	}
}

// Its client does not repeat the ack, so the message must not be renewed for that again.
func TestDeliveryWhoseAckIsLostIsNotAdopted(t *testing.T) {
	for name, lose := range map[string]func(*fixture, Handle) *faultfs.FS{
		"power cut": func(f *fixture, h Handle) *faultfs.FS {
			disk := f.Disk.PowerCut(nil)
			f.ack(h)
			return disk
		},
		"full disk": func(f *fixture, h Handle) *faultfs.FS {
			f.fill(true)
			f.ack(h)
			return f.Disk.Kill()
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(f *fixture) {
				renewed := func(r *Request) {
					r.Owner = 7
					r.Ordered = true
				}
				f.put(0, "a")
				h := f.pop("a", renewed)
				f.Confirm("G", "T", h, f.RecipientOf("", "c"))
				f.must(f.Persist())
				f = f.reopen(lose(f, h[0]))
				f.Adopt(f.RecipientOf("", "c"), 8)
				f.sleep(89 * time.Second)
				f.pop("", renewed)
				f.sleep(time.Second)
				f.pop("a", renewed)
			})
		})
	}
}

func TestAcknowledgedFollowersAreNoDeadLetters(t *testing.T) {
	run(t, func(f *fixture) {
		twice := func(r *Request) { r.AttemptsMax = 2 }
		f.put(0, "a", "b", "c")
		f.ack(f.pop("a b c", ordered, twice)[1:]...)
		f.sleep(10 * time.Second)
		f.ack(f.pop("a' b c", ordered, twice)[1:]...)
		f.sleep(10 * time.Second)
		f.pop("", ordered, twice)
		f.equal("dead letters", f.Service.Stats().DeadLettered, 1)
		f.equal("committed", f.committed(0), 3)
	})
}

// A message that makes each of its consumers shut down must still leave the queue.
func TestAnnouncedEndIsNoAttemptWithinABound(t *testing.T) {
	runRenewed(t, func(f *fixture, renewed func(*Request)) {
		once := func(r *Request) { r.AttemptsMax = 1 }
		f.put(0, "a")
		for range excusesMax + 1 {
			f.pop("a", renewed, once)
			f.Release(7, Declined)
			f.sleep(time.Millisecond)
		}
		f.pop("", renewed, once)
		f.equal("dead letters", f.Service.Stats().DeadLettered, 1)
	})
}
