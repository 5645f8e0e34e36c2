package ha

import (
	"context"
	"net"
	"slices"
	"testing"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/testutil"
)

// stepped is a master with the members 2 and 3. It has no goroutines, and the test is its clock.
type stepped struct {
	*Master
	node *node
	now  time.Time
}

func newStepped(t *testing.T, settings ...string) *stepped {
	n := newNode(t, elected, settings...)
	n.Store.CommitLog().SetReplica(false)
	m := &Master{MasterOptions: MasterOptions{Options: n.Options, OnSetSize: func(int) {}}, gate: n.Engine.Gate(),
		loops: loop.NewGroup(context.Background()), probations: map[int64]probation{}}
	testutil.Must(t, m.Assign(Group{Self: 1, Epoch: 1, Members: []int64{1, 2, 3}, SetEpoch: 1}))
	for _, id := range []int64{2, 3} {
		conn, _ := net.Pipe()
		c := newSender(m, conn)
		c.id = id
		m.conns = append(m.conns, c)
		testutil.Must(t, m.started(c))
	}
	return &stepped{m, n, time.Now()}
}

// run appends a record per sample, and accepts all proposals. reports says whether a slave catches
// up at a sample. It returns the number of proposals.
func (s *stepped) run(d time.Duration, reports func(id int64, sample int) bool) (changes int) {
	for i := range int(d / sampleInterval) {
		end := s.node.put(1, "m")
		for _, c := range s.conns {
			c.sent.Store(int64(end))
			if reports(c.id, i) {
				c.acked = end
			}
		}
		s.now = s.now.Add(sampleInterval)
		s.sample(s.now)
		if g, members, _ := s.nextSet(s.now); members != nil {
			g.Members = members
			g.SetEpoch++
			testutil.Must(s.node.t, s.Assign(g))
			changes++
		}
	}
	return changes
}

func (s *stepped) expectMembers(want ...int64) {
	s.node.t.Helper()
	if !slices.Equal(s.set.Members, want) {
		s.node.t.Fatalf("the set is %v, want %v", s.set.Members, want)
	}
}

func both(int64, int) bool            { return true }
func onlySecond(id int64, _ int) bool { return id == 2 }

func TestOnlyAMuchSlowerMemberLeaves(t *testing.T) {
	for name, c := range map[string]struct {
		reports func(id int64, sample int) bool
		changes int
	}{
		"long pauses":       {func(id int64, i int) bool { return id == 2 || i%60 < 10 }, 1},
		"many short pauses": {func(id int64, i int) bool { return id == 2 || i%5 == 0 }, 1},
		"few short pauses":  {func(id int64, i int) bool { return id == 2 || i%100 > 5 }, 0},
		"slow in turns":     {func(id int64, i int) bool { return i == 0 || i%30 == int(id%2)*15 }, 0},
		"half as fast":      {func(id int64, i int) bool { return i%(int(id-1)*15) == 0 }, 0},
	} {
		if got := newStepped(t).run(10*time.Second, c.reports); got != c.changes {
			t.Errorf("%s: %d changes of the set, want %d", name, got, c.changes)
		}
	}
}

func TestSlowMemberStaysIfItIsNeededOrDelaysNothing(t *testing.T) {
	for _, setting := range []string{"minInSyncReplicas=3", "allAckInSyncStateSet=false"} {
		s := newStepped(t, setting)
		s.run(time.Second, onlySecond)
		s.expectMembers(1, 2, 3)
	}
}

func TestProbationDoublesAndEndsWhenAMemberFails(t *testing.T) {
	s := newStepped(t, "minInSyncReplicas=2")
	for _, length := range []time.Duration{probationMin, 2 * probationMin} {
		s.run(220*time.Millisecond, onlySecond)
		s.run(length-sampleInterval, both)
		s.expectMembers(1, 2)
		s.run(sampleInterval, both)
		s.expectMembers(1, 2, 3)
	}
	s.run(time.Second, onlySecond)
	s.removeLocked(s.slave(2))
	s.run(2*sampleInterval, both)
	s.expectMembers(1, 3)
}

func TestStallOfTheMasterRemovesNoMember(t *testing.T) {
	s := newStepped(t)
	s.run(time.Second, both)
	s.run(2*sampleInterval, onlySecond)
	s.now = s.now.Add(time.Minute)
	s.run(2*sampleInterval, onlySecond)
	s.expectMembers(1, 2, 3)
}

func TestSlowMemberIsAwaitedUntilTheControllerAgrees(t *testing.T) {
	c, master := &controller{}, newNode(t, elected, "haMaxTimeSlaveNotCatchup=600000", "haHousekeepingInterval=600000")
	addr := c.elect(master, 1)
	c.member(t, addr, 2, 1, 2)
	newNode(t, elected).follow(3, Upstream{HAAddr: addr})
	testutil.Eventually(t, "the response", func() bool { return master.master.Status().InSync == 3 })
	c.with(func() { c.down = true })
	end := master.put(1, "message")
	c.expectRequests(t, 2)
	master.expectNoAck(end)
	c.with(func() { c.down = false })
	master.expectAck(end)
	c.expectMembers(t, 1, 3)
}
