package clients

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"peregrine/internal/testutil"
)

func TestLargeGroupGetsFewNotificationsAndAlwaysTheLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const members = 1000
		p, r := &fakePeers{}, registry()
		for i := range uint32(members) {
			r.Heartbeat(beat(p.client(i, fmt.Sprint(i), 1), consumer("g", subscription("T", "*", 1))))
			time.Sleep(time.Millisecond)
			synctest.Wait()
		}
		if n := len(p.take(t, "g")); n > 3*members {
			t.Errorf("%d members have got %d notifications", members, n)
		}
		time.Sleep(time.Second)
		synctest.Wait()
		testutil.Equal(t, "notified after the last join", len(p.take(t, "g")), members)

		time.Sleep(3 * time.Second)
		r.ConnClosed(0)
		testutil.Equal(t, "notified at once after a quiet time", len(p.take(t, "g")), members-1)
		r.ConnClosed(1)
		r.ConnClosed(2)
		time.Sleep(time.Second)
		synctest.Wait()
		testutil.Equal(t, "notified of two further changes", len(p.take(t, "g")), members-3)
	})
}

// The allocations count the work.
func TestRollingDeploymentTakesLinearWork(t *testing.T) {
	allocations := func(members uint32) float64 {
		return testing.AllocsPerRun(1, func() {
			p, r := &fakePeers{}, registry()
			r.Configure(false)
			for i := range 2 * members {
				r.Heartbeat(beat(p.client(i, fmt.Sprint(i), 1), consumer("g", subscription("T", fmt.Sprint("tag", i/members), 1))))
			}
			for i := range members {
				r.ConnClosed(ConnID(i))
			}
			testutil.Equal(t, "listed members", len(r.ConsumerIDs("g")), int(members))
		})
	}
	if few, many := allocations(100), allocations(400); many > 6*few {
		t.Errorf("%.0f allocations for 100 members, and %.0f for 400", few, many)
	}
}

func TestIndexesKeepNothingOfTheMembersThatHaveLeft(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		p, r := &fakePeers{}, registry()
		const slots = 6
		for range 30 {
			slot := rapid.Uint32Range(1, slots).Draw(rt, "slot")
			if tags := rapid.SampledFrom([]string{"", "a", "b", "a||b"}).Draw(rt, "tags"); tags == "" {
				r.ConnClosed(ConnID(slot))
			} else {
				r.Heartbeat(beat(p.client(slot, fmt.Sprint(slot%4), 1), consumer("g", subscription("T", tags, 1))))
			}
		}
		for slot := range ConnID(slots + 1) {
			r.ConnClosed(slot)
		}
		if len(r.memberIDs) > 0 || r.memory.Used() != 0 {
			rt.Fatalf("%d ids and %d bytes are left", len(r.memberIDs), r.memory.Used())
		}
	})
}

func TestRepliesGoToTheLatestRemainingConnection(t *testing.T) {
	p, r := &fakePeers{}, registry()
	conns := []ConnID{1, 2, 3}
	for _, conn := range conns {
		r.Heartbeat(&Heartbeat{Client: p.client(uint32(conn), "id", 1), Producers: []string{"p"}})
	}
	for _, conn := range slices.Backward(conns) {
		found, _ := r.FindProducer("id")
		testutil.Equal(t, "the connection for replies", found.Conn, conn)
		r.ConnClosed(conn)
	}
}
