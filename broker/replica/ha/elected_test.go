package ha

import (
	"errors"
	"io"
	"slices"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/store"
)

// pair returns a master with id 1 and its slave in the SyncStateSet, with some messages.
func pair(t *testing.T, settings ...string) (c *controller, master, slave *node, u Upstream) {
	c, master, slave = &controller{}, newNode(t, elected, settings...), newNode(t, elected, settings...)
	u.HAAddr = c.elect(master, 1)
	master.expectAck(master.put(150, "alone"))
	slave.follow(2, u)
	c.expectMembers(t, 1, 2)
	master.expectAck(master.put(150, "together"))
	slave.expectCopy(master)
	return c, master, slave, u
}

func TestDeposedMasterAcknowledgesNothingAndIsTruncated(t *testing.T) {
	c, old, next, _ := pair(t)
	confirmed := old.Store.Wrote()
	u := Upstream{HAAddr: c.elect(next, 2)}
	end := old.put(300, "lost")
	c.expectRequests(t, 2) // to drop the slave that has left
	old.expectNoAck(confirmed + 1)
	if old.Engine.Dispatched() > confirmed || old.Engine.Gate().WaitFinal(end, time.Now()) == nil {
		t.Fatal("unconfirmed records are visible or final")
	}
	old.Engine.Gate().Fence(store.ErrRole)
	if err := old.wait(end, time.Minute); !errors.Is(err, store.ErrRole) {
		t.Fatal(err)
	}

	old.reopen()
	testutil.Must(t, old.Engine.WaitDispatched(old.Store.Confirmed(), time.Time{}))
	if q := old.Store.Queue("T", 0); q.Max() != 150 || old.Store.Wrote() != end {
		t.Fatalf("after a restart %d messages are visible, and the log ends at %d of %d", q.Max(), old.Store.Wrote(), end)
	}
	next.put(40, "second epoch")
	old.followAfterReset(1, u)
	c.expectMembers(t, 1, 2)
	next.expectAck(next.put(40, "together again"))
	old.expectCopy(next)
	if want := []Epoch{{1, 0}, {2, confirmed}}; !slices.Equal(old.Epochs.List(), want) {
		t.Errorf("epochs %v, want %v", old.Epochs.List(), want)
	}
}

func TestVisibleRecordsAreTruncatedWithoutAllAck(t *testing.T) {
	c, old, next, _ := pair(t, "allAckInSyncStateSet=false")
	u := Upstream{HAAddr: c.elect(next, 2)}
	old.expectAck(old.put(300, "lost"))
	next.put(7, "second epoch")
	old.reopen()
	old.followAfterReset(1, u)
	old.expectCopy(next)
}

func TestSlaveDoesNotFollowAnOlderMaster(t *testing.T) {
	c, old, next, stale := pair(t)
	c.elect(next, 2)
	end := next.put(5, "second epoch")
	next.reopen()
	next.follow(2, stale)
	next.expectError("the master is in epoch 1")
	old.expectNoAck(old.put(1, "lost"))
	if next.Store.Wrote() != end {
		t.Error("the newer log has changed")
	}
}

func TestLogsWithoutACommonEpochStayApart(t *testing.T) {
	c, _, slave, _ := pair(t)
	end, wiped := slave.Store.Wrote(), newNode(t, elected)
	slave.follow(2, Upstream{HAAddr: c.elect(wiped, 3)})
	slave.expectError("no epoch in common")
	if slave.Store.Wrote() != end {
		t.Error("the slave's log has changed")
	}
}

func TestClassicDirectoriesJoinAController(t *testing.T) {
	upgrade := func(n *node) *node {
		n.stop()
		testutil.Must(t, n.Engine.WaitDurable(n.Store.Wrote(), time.Time{}))
		upgraded := newNode(t, elected)
		upgraded.disk = n.disk.Kill()
		upgraded.reopen()
		return upgraded
	}
	master, behind := newNode(t, syncMaster), newNode(t, classicSlave)
	behind.follow(0, Upstream{HAAddr: master.lead()})
	master.expectAck(master.put(50, "shared"))
	behind, ahead := upgrade(behind), master
	master.put(50, "more")
	master = upgrade(master)
	ahead.put(5, "only here")
	ahead = upgrade(ahead)

	c := &controller{}
	u := Upstream{HAAddr: c.elect(master, 1)}
	ahead.follow(3, u)
	ahead.expectError("has no epochs")
	master.put(50, "first epoch")
	ahead.follow(3, u)
	ahead.expectError("the two logs differ")
	behind.follow(2, u)
	behind.expectCopy(master)
	c.expectMembers(t, 1, 2)
}

// The controller may elect a member as soon as it has added it, whether or not the master knows.
func TestSendsWaitForAMemberWhoseAdditionIsUnknown(t *testing.T) {
	c, master := &controller{respond: func() error { return errors.New("no response") }}, newNode(t, elected)
	p := connect(t, c.elect(master, 1), 2)
	p.report(0)
	p.report(0)
	c.expectMembers(t, 1, 2)
	end := master.put(1, "message")
	master.expectNoAck(end)
	p.Close()
	c.expectRequests(t, 2)
	master.expectNoAck(end)

	var g Group
	c.with(func() { g, c.respond = c.group, nil })
	testutil.Must(t, master.master.Assign(g))
	c.expectMembers(t, 1)
	master.expectAck(end)
}

func TestSlaveIsProposedOnlyWithEverythingThatWasAcknowledged(t *testing.T) {
	testutil.InVirtualTime(t, func(t *testing.T) {
		c, master := &controller{}, newNode(t, elected)
		addr := c.elect(master, 1)
		first := master.put(1, "first")
		p := connect(t, addr, 2)
		p.report(0)
		testutil.Eventually(t, "the connection", func() bool {
			slaves := master.master.Status().Slaves
			return len(slaves) == 1 && slaves[0].Sent == first
		})
		second := master.put(1, "acknowledged without the slave")
		master.expectAck(second)
		p.report(first) // it has caught up with where the log ended when it connected
		time.Sleep(10 * joinInterval)
		c.with(func() {
			if c.asked > 0 {
				t.Error("the slave was proposed without an acknowledged message")
			}
		})
		p.report(second)
		c.expectMembers(t, 1, 2)
	})
}

func TestLeavingMemberIsAwaitedUntilTheControllerAgrees(t *testing.T) {
	c, master, slave, _ := pair(t)
	c.with(func() { c.down = true })
	slave.stop()
	end := master.put(1, "message")
	c.expectRequests(t, 2)
	master.expectNoAck(end)
	c.with(func() { c.down = false })
	master.expectAck(end)
	c.expectMembers(t, 1)
}

func TestStalledMemberLeavesTheSet(t *testing.T) {
	c, master := &controller{}, newNode(t, elected, "haMaxTimeSlaveNotCatchup=300")
	p := connect(t, c.elect(master, 1), 2)
	p.report(0)
	p.report(0)
	c.expectMembers(t, 1, 2)
	master.expectAck(master.put(1, "message"))
	c.with(func() {
		if len(c.group.Members) != 1 {
			t.Errorf("acknowledged with the set %v", c.group.Members)
		}
	})
}

func TestLearnersAndStrangersStayOutside(t *testing.T) {
	c, master := &controller{}, newNode(t, elected)
	u := Upstream{HAAddr: c.elect(master, 1)}
	learner, stranger := newNode(t, elected, "asyncLearner=true"), newNode(t, elected)
	learner.follow(2, u)
	stranger.follow(99, u)
	c.expectRequests(t, 2)
	master.put(5, "message")
	learner.expectCopy(master)
	stranger.stop()
	master.expectAck(master.put(1, "message"))
	c.expectMembers(t, 1)
}

func TestStoppingMasterLeavesTheSetAlone(t *testing.T) {
	c, master, _, _ := pair(t)
	master.stop()
	c.with(func() {
		if len(c.group.Members) != 2 {
			t.Errorf("the set is %v", c.group.Members)
		}
	})
}

func TestStreamCarriesTheEpochOfAMasterThatIsElectedAgain(t *testing.T) {
	c, master, slave, _ := pair(t)
	var starts []message.PhyOffset
	for _, count := range []int{0, 200, 200} {
		var g Group
		c.with(func() {
			c.group = Group{Self: 1, Epoch: c.group.Epoch + 2, Members: []int64{1}, SetEpoch: c.group.SetEpoch + 1}
			g = c.group
		})
		if starts = append(starts, master.Store.Wrote()); len(starts) == 3 {
			master.trim(3) // the first epoch
		}
		testutil.Must(t, master.master.Assign(g))
		master.put(count, "message")
		c.expectMembers(t, 1, 2)
		testutil.Eventually(t, "the slave's epoch", func() bool { return slave.Epochs.Last() == master.Epochs.Last() })
		testutil.Eventually(t, "the slave's log", func() bool { return slave.Store.Confirmed() == master.Store.Wrote() })
	}
	if want := []Epoch{{1, 0}, {3, starts[0]}, {5, starts[1]}, {7, starts[2]}}; !slices.Equal(slave.Epochs.List(), want) {
		t.Errorf("the slave has %v, want %v", slave.Epochs.List(), want)
	}
	if got := master.Epochs.List(); got[0].Number != 5 {
		t.Errorf("the master keeps expired epochs: %v", got)
	}
}

func TestRestartedMasterHidesItsUnconfirmedRecords(t *testing.T) {
	c, master, slave, _ := pair(t)
	c.with(func() { c.down = true })
	slave.stop()
	firstEnd := master.put(1, "unconfirmed")
	end := master.put(2, "unconfirmed")
	master.disk = master.disk.Kill()
	master.reopen()
	addr := master.lead(func(o *MasterOptions) { c.with(func() { o.Group, o.Controller = c.group, c }) })
	// The first record begins a file, and recovery may confirm the padding before it.
	master.expectNoAck(firstEnd)
	if q := master.Store.Queue("T", 0); q.Max() > 150 || q.Next() != 152 {
		t.Fatalf("the queue shows %d messages and continues at %d", q.Max(), q.Next())
	}
	slave.follow(2, Upstream{HAAddr: addr})
	master.expectAck(end)
	slave.expectCopy(master)
}

func TestSendsWaitForASlaveThatIsAboutToBeProposed(t *testing.T) {
	c, master := &controller{}, newNode(t, elected)
	p, m := connect(t, c.elect(master, 1), 2), master.master
	p.report(0)
	testutil.Eventually(t, "the connection", func() bool { return len(m.Status().Slaves) == 1 })
	m.mu.Lock()
	m.set.joining[2] = candidate{needs: m.gate.HoldConfirmed(), since: time.Now().Add(time.Hour)} // it never expires
	m.mu.Unlock()
	master.expectNoAck(master.put(1, "message"))
}

func TestOutdatedAssignmentDoesNotShrinkTheSet(t *testing.T) {
	c, master, slave, _ := pair(t)
	testutil.Eventually(t, "the response", func() bool { return master.master.Status().InSync == 2 })
	c.with(func() { c.down = true })
	slave.stop()
	testutil.Must(t, master.master.Assign(master.master.Group)) // as at the election
	master.expectNoAck(master.put(1, "message"))
}

func TestSlaveHidesWhatItsMasterHasNotConfirmed(t *testing.T) {
	c, master, slave, _ := pair(t)
	testutil.Eventually(t, "the response", func() bool { return master.master.Status().InSync == 2 })
	c.with(func() { c.down = true })
	confirmed := master.Store.Wrote()
	testutil.Must(t, master.master.Assign(Group{Self: 1, Epoch: 1, Members: []int64{1, 2, 3}, SetEpoch: 99}))
	for range 2 { // the slave is done with the first message when it appends the second
		end := master.put(1, "message")
		testutil.Eventually(t, "the copy", func() bool { return slave.Store.Wrote() == end })
	}
	if got := slave.Store.Confirmed(); got != confirmed {
		t.Errorf("the slave has confirmed offset %d, its master %d", got, confirmed)
	}
}

// member connects a slave that only reports an empty log, and waits until the set is as given.
func (c *controller) member(t *testing.T, addr string, id int64, members ...int64) *peer {
	p := connect(t, addr, id)
	p.report(0)
	p.report(0)
	c.expectMembers(t, members...)
	return p
}

func TestSetStaysAtItsMinimumAndSwapsASilentMember(t *testing.T) {
	c, master := &controller{}, newNode(t, elected, "minInSyncReplicas=2", "haMaxTimeSlaveNotCatchup=300")
	addr := c.elect(master, 1)
	c.member(t, addr, 2, 1, 2)
	testutil.Eventually(t, "the response", func() bool { return master.master.Status().InSync == 2 })
	end := master.put(1, "message")
	testutil.Eventually(t, "the lag", func() bool { return master.master.Status().InSync == 1 })
	master.expectNoAck(end)
	c.expectMembers(t, 1, 2)

	newNode(t, elected).follow(3, Upstream{HAAddr: addr})
	master.expectAck(end)
	c.expectMembers(t, 1, 3)
}

func TestWinnerWhoseOnlyMemberIsDeadGoesOnWithAnother(t *testing.T) {
	c, old, next, _ := pair(t)
	old.stop()
	next.stop()
	next.Config.MinInSyncReplicas = 2
	next.Config.HaMaxTimeSlaveNotCatchup = 300
	g := Group{Self: 2, Epoch: 2, Members: []int64{1, 2}, SetEpoch: 99}
	c.with(func() { c.group = g })
	addr := next.lead(func(o *MasterOptions) { o.Group, o.Controller = g, c })
	end := next.put(1, "message")
	next.expectNoAck(end)
	newNode(t, elected).follow(3, Upstream{HAAddr: addr})
	next.expectAck(end)
	c.expectMembers(t, 2, 3)
}

// The member may have followed another master in between, and truncated its log.
func TestReportsOfAnEarlierEpochConfirmNothing(t *testing.T) {
	c, master := &controller{}, newNode(t, elected, "minInSyncReplicas=2", "haMaxTimeSlaveNotCatchup=600000")
	addr := c.elect(master, 1)
	p := c.member(t, addr, 2, 1, 2)
	c.member(t, addr, 3, 1, 2, 3)
	end := master.put(1, "message")
	testutil.Eventually(t, "the packet", func() bool { return master.master.Status().Slaves[0].Sent == end })
	p.report(end)
	testutil.Eventually(t, "the report", func() bool { return master.master.Status().Slaves[0].Acked == end })
	testutil.Must(t, master.master.Assign(Group{Self: 1, Epoch: 3, Members: []int64{1, 2}, SetEpoch: 99}))
	master.expectNoAck(end)
}

func (n *node) awaitLease(what string, ok func(end time.Time) bool) {
	n.t.Helper()
	testutil.Eventually(n.t, what, func() bool { return ok(n.master.LeaseEnd()) })
}

func TestIdleSetKeepsRenewingTheLease(t *testing.T) {
	c, master, slave, _ := pair(t, "brokerHeartbeatInterval=100", "controllerHeartBeatTimeoutMills=400",
		"haSendHeartbeatInterval=600000", "haHousekeepingInterval=600000", "haMaxTimeSlaveNotCatchup=600000")
	c.with(func() { c.down = true })
	later := time.Now().Add(time.Second)
	master.awaitLease("a renewal", later.Before)
	slave.stop()
	stopped := time.Now()
	master.awaitLease("the end of the lease", func(end time.Time) bool { return time.Until(end) < 0 })
	if end := master.master.LeaseEnd(); end.Sub(stopped) > master.Config.MasterLease() {
		t.Errorf("the lease has outlasted the slave by %v", end.Sub(stopped))
	}
}

func TestLeaseCountsFromTheProbe(t *testing.T) {
	c, master := &controller{}, newNode(t, elected, "brokerHeartbeatInterval=100", "controllerHeartBeatTimeoutMills=400")
	p := connectWith(t, c.elect(master, 1), slaveHello{id: 2, echoes: true})
	p.report(0)
	p.report(0)
	c.expectMembers(t, 1, 2)
	c.with(func() { c.down = true })
	var probe header
	for b := make([]byte, p.p.headerBytes()); probe.offset != probeOffset; probe, _ = p.p.parseHeader(b) {
		_, err := io.ReadFull(p, b)
		testutil.Must(t, err)
	}
	master.awaitLease("the end of the lease", func(end time.Time) bool { return time.Until(end) < -time.Second/2 })

	// Neither a late echo nor a report renews it.
	_, err := p.Write(appendEcho(nil, int64(probe.confirm)))
	testutil.Must(t, err)
	end, before := master.put(1, "message"), time.Now()
	testutil.Eventually(t, "the packet", func() bool { return master.master.Status().Slaves[0].Sent == end })
	p.report(end)
	master.expectAck(end)
	if master.master.LeaseEnd().After(before) {
		t.Error("the lease was renewed")
	}
}

func TestReportsOfApachesSlaveRenewTheLease(t *testing.T) {
	c, master := &controller{}, newNode(t, elected, "brokerHeartbeatInterval=100", "controllerHeartBeatTimeoutMills=400")
	p := c.member(t, c.elect(master, 1), 2, 1, 2)
	nextReport := time.Now().Add(message.Millis(master.Config.HaSendHeartbeatInterval).Duration() + reportSlack + time.Second/2)
	master.awaitLease("a lease until the next report", func(end time.Time) bool {
		p.report(0)
		return end.After(nextReport)
	})
}

// The master would reject sends until its next check, although the slave lacks nothing.
func TestIdleSlaveIsInSyncWhenALongProposalEnds(t *testing.T) {
	testutil.InVirtualTime(t, func(t *testing.T) {
		c := &controller{respond: func() error { return errors.New("no response") }}
		master := newNode(t, elected, "haMaxTimeSlaveNotCatchup=3000")
		p := connect(t, c.elect(master, 1), 2)
		p.report(0)
		p.report(0)
		c.expectMembers(t, 1, 2)
		time.Sleep(master.Config.SlaveLagMax() + proposalPause/2)

		var g Group
		c.with(func() { g = c.group })
		testutil.Must(t, master.master.Assign(g))
		if got := master.master.Status().InSync; got != 2 {
			t.Errorf("%d replicas are in sync, want 2", got)
		}
	})
}
