package delay

import (
	"fmt"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// expect sleeps and then checks the bodies in a queue of T.
func (b *fixture) expect(after time.Duration, queue message.QueueID, want string) {
	b.t.Helper()
	time.Sleep(after)
	if got, _ := b.arrived(queue); fmt.Sprint(got) != want {
		b.t.Errorf("queue %d has %v, want %s", queue, got, want)
	}
}

// expectAfterKill is expect after kill -9 and a restart with the right clock.
func (b *fixture) expectAfterKill(o options, queue message.QueueID, want string) {
	b.t.Helper()
	b = start(b.t, b.kill(b.disk.Kill), o)
	defer b.stop()
	b.expect(20*time.Second, queue, want)
}

func TestMessageOfDeletedTopicIsDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{})
		b.send(1, "old")
		testutil.Must(t, b.store.DeleteTopic("T")) // it has no queue yet
		b.send(1, "new")
		b.expect(2*time.Second, 1, "[new]")
		b.expectAfterKill(options{}, 1, "[new]")
	})
}

func TestMessageOfRemovedQueueMoves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := options{readQueues: 2}
		b := start(t, faultfs.New(), o)
		b.send(2, "m")
		b.expect(6*time.Second, 0, "[m]")
		b.expectAfterKill(o, 0, "[m]")
	})
}

func TestZeroDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{levels: "0s"})
		defer b.stop()
		b.send(1, "m")
		b.expect(0, 1, "[m]")
	})
}

func TestClockThatWasAheadRepeatsNothing(t *testing.T) {
	for _, correctedEarly := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			b := start(t, faultfs.New(), options{})
			b.skew.Store(365 * 24 * 3600_000)
			b.send(1, "m")
			if correctedEarly {
				b.skew.Store(0)
			}
			b.expect(999*time.Millisecond, 1, "[]")
			b.expect(2*time.Second, 1, "[m]")
			b.expectAfterKill(options{}, 1, "[m]")
		})
	}
}

// A record that differs from a pending message only in its body is not its copy.
func TestCrashScanComparesBodies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, faultfs.New(), options{})
		synctest.Wait()
		b.service.Stop()
		m := b.send(1, "pending")
		time.Sleep(2 * time.Second)
		m.Topic, m.QueueID, m.Body, m.BodyCRC = []byte("T"), 1, []byte("other"), message.BodyCRC([]byte("other"))
		b.append([]store.Message{m})
		b.expectAfterKill(options{}, 1, "[other pending]")
	})
}

func TestTagHashInPlaceOfDeliveryTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		b := start(t, disk, options{})
		b.send(3, "a")
		b.send(3, "b")
		b.stop()
		f, err := disk.OpenFile(root+"/consumequeue/"+message.ScheduleTopic+"/2/00000000000000000000", os.O_RDWR, 0)
		testutil.Must(t, err)
		_, err = f.WriteAt([]byte{0, 0, 0, 0, 0, 0x27, 0xa8, 0x07}, 12)
		testutil.Must(t, err)
		testutil.Must(t, f.Close())
		b = start(t, disk, options{})
		defer b.stop()
		b.expect(9*time.Second, 3, "[]")
		b.expect(time.Second, 3, "[a b]")
	})
}
