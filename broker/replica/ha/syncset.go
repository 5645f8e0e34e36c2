package ha

import (
	"context"
	"errors"
	"slices"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Group is the controller's view of the replicas while this broker is their master.
type Group struct {
	Self     int64
	Epoch    int32   // of the master
	Members  []int64 // the SyncStateSet, sorted; it includes Self
	SetEpoch int32
}

// Controller is the part of replicas.Manager that a master needs.
type Controller interface {
	// AlterSyncStateSet returns a *wire.Error if the controller has refused.
	AlterSyncStateSet(ctx context.Context, masterEpoch, setEpoch int32, members []int64) (newSetEpoch int32, err error)
	// Refresh leads to a call of Master.Assign, or to the end of the master.
	Refresh()
}

// syncSet is the master's knowledge of the SyncStateSet.
//
// A slave joins in three steps. Suppose that the log is confirmed up to 500 when slave 3 has nearly
// caught up. First it is joining: nothing after 500 is confirmed without it any more. Once it
// reports 500 it has every acknowledged record, and is proposed. When the controller agrees, it is
// a member. In any other order, the controller could elect it while it lacks an acknowledged
// message.
//
// The set does not shrink below config.SyncStateSetMin. Suppose that is 2, and both slaves fall
// silent. No send can succeed with or without them, so they stay members. They then keep having
// every acknowledged record, and can succeed a master that is lost next. A silent member leaves
// once enough others keep up, if need be in the same change in which another slave joins.
type syncSet struct {
	Group
	// proposed is the set that the controller may have in place of Members, or nil.
	proposed []int64
	// joining has the slaves that sends wait for although they are not proposed yet.
	joining map[int64]candidate
	// absent has the members that have not connected yet, and since when they are expected.
	absent map[int64]time.Time
	// retryAt keeps slaves from joining for a while after a failed attempt.
	retryAt time.Time
	// inSync counts the members that keep up, the master included.
	inSync int
}

// awaits reports whether a slave is a member or on its way to become one.
func (s *syncSet) awaits(id int64) bool {
	_, isJoining := s.joining[id]
	return isJoining || slices.Contains(s.Members, id) || slices.Contains(s.proposed, id)
}

// candidate is a slave that is about to join the SyncStateSet. It is proposed to the controller
// once it has the log up to needs, which covers everything that was confirmed without it.
type candidate struct {
	needs message.PhyOffset
	since time.Time
}

// Assign applies the controller's view, unless it is out of date. If this master was elected again,
// it begins a new epoch.
func (m *Master) Assign(g Group) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.followCopies()
	switch {
	case g.Epoch > m.set.Epoch:
		if err := m.Epochs.begin(g.Epoch, m.Store.MinPhy(), m.Store.Wrote()); err != nil {
			return err
		}
		for _, c := range slices.Clone(m.conns) {
			c.wake.Notify() // idle slaves learn the epoch from a heartbeat
			// Close the connections, so that the slaves report afresh. Between this broker's two
			// epochs, a member may have followed another master, and truncated records that it has
			// already reported on its connection.
			if len(g.Members) > 1 {
				m.removeLocked(c)
			}
		}
	case g.Epoch < m.set.Epoch || g.SetEpoch <= m.set.SetEpoch:
		// The response to a proposal and a poll of the controller can overtake each other.
		return nil
	}
	m.adopt(g)
	return nil
}

// followCopies applies config.Copies, which says how many replicas a send must wait for. That can
// grow with any response of the controller: when a third replica registers, or when the controllers
// have been upgraded. The caller holds mu.
func (m *Master) followCopies() {
	copies := m.Config.Copies()
	if copies == m.copies {
		return
	}
	m.copies = copies
	if !copies.AllAck {
		return
	}
	if m.Config.SlaveAcks() > 0 {
		m.gate.RequireSlaves()
	}
	// If inSync is still 0, this is the first assignment, and adopt is about to count the members
	// and call OnSetSize.
	if m.set.inSync > 0 {
		m.OnSetSize(m.set.inSync)
	}
}

// adopt takes the SyncStateSet in g, which the controller has confirmed, as the present set.
// Proposals that were based on an earlier set can no longer succeed. The caller holds mu.
func (m *Master) adopt(g Group) {
	old := m.set
	m.set = syncSet{Group: g, joining: map[int64]candidate{}, absent: map[int64]time.Time{}}
	for _, id := range g.Members {
		if old.Epoch != g.Epoch {
			// Just after an election no slave is connected yet. Without this grace period, the set
			// would shrink at once.
			m.set.absent[id] = time.Now()
		} else if since, ok := old.absent[id]; ok {
			m.set.absent[id] = since
		}
	}
	if len(g.Members) > 1 && m.Config.WaitsForAllReplicas() {
		// Limit confirmation to what is confirmed now. While the master was the only member, there
		// was no limit, and advance can only raise a limit. Records would otherwise be confirmed
		// without the new members.
		m.gate.HoldConfirmed()
	}
	m.Logger.Info("SyncStateSet changed", "members", g.Members, "setEpoch", g.SetEpoch, "masterEpoch", g.Epoch)
	// Count the members that keep up here, instead of leaving that to nextSet. nextSet does not
	// count while a proposal is open, and a proposal stays open for as long as the controllers lack
	// a leader.
	now := time.Now()
	m.excuseIdle(now)
	m.countInSync(len(m.remainingMembers(now)))
	m.renewLease()
	m.advance() // sends may have been waiting only for a member that has now left
	m.changed.Notify()
}

// countInSync records the number of members that keep up. The caller holds mu.
func (m *Master) countInSync(n int) {
	if n != m.set.inSync {
		m.set.inSync = n
		m.OnSetSize(n)
	}
}

// confirmable returns the log offset up to which records may be confirmed: the lowest end that is
// reported by a slave that is in the SyncStateSet, is proposed for it or is joining. The caller
// holds mu.
func (m *Master) confirmable() message.PhyOffset {
	end := store.Unlimited
	if !m.Config.WaitsForAllReplicas() {
		return end
	}
	require := func(id int64) {
		if c := m.slave(id); c != nil {
			end = min(end, c.acked)
		} else if id != m.set.Self {
			end = -1 // it is not connected, so what it has is unknown
		}
	}
	for _, id := range m.set.Members {
		require(id)
	}
	for _, id := range m.set.proposed {
		require(id)
	}
	for id := range m.set.joining {
		require(id)
	}
	return end
}

// maintainSet asks the controller to add and remove members of the SyncStateSet. It proposes one
// change at a time, so that the controller has either the known set or the proposed set, and sends
// need to wait only for those.
func (m *Master) maintainSet(ctx context.Context) {
	for ctx.Err() == nil {
		g, members, pause := m.nextSet(time.Now())
		if members != nil {
			m.propose(ctx, g, members)
			continue
		}
		loop.WaitEither(ctx, m.changed, time.After(pause))
	}
}

// nextSet returns the SyncStateSet to propose to the controller in place of the set in g. If no
// change is needed, it returns nil and the time until the next check.
func (m *Master) nextSet(now time.Time) (g Group, members []int64, pause time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := &m.set
	if m.loops.Stopping() { // Stop closes the connections, which must not shrink the set
		return g, nil, 0
	}
	// A proposal is open, and the controller may or may not have applied it. Repeat the proposal
	// until the controller's answer settles that.
	if s.proposed != nil {
		return s.Group, s.proposed, 0
	}
	defer m.advance() // sends stop waiting for a candidate that is dropped below

	m.excuseStall(now)
	m.excuseIdle(now)
	pause = min(message.Millis(m.Config.CheckSyncStateSetPeriod).Duration(), m.Config.SlaveLagMax()/8, joinLag)
	for _, c := range m.conns {
		if c.started && !c.learner && !slices.Contains(s.Members, c.id) {
			m.considerJoining(c, now)
			pause = joinInterval
		}
	}
	m.excuseRejoining(now)
	remaining := m.remainingMembers(now)
	m.countInSync(len(remaining))
	if len(remaining) < m.membersMin() {
		m.endProbations(now)
	}
	remaining = m.withoutSlow(remaining, now)
	ready := m.takeCandidates(now)
	if len(remaining)+len(ready) < m.Config.SyncStateSetMin() {
		remaining = s.Members
	}
	members = slices.Concat(remaining, ready)
	slices.Sort(members)
	if slices.Equal(members, s.Members) {
		m.checkDue = now.Add(pause)
		return g, nil, pause
	}
	// Set proposed in the same critical section in which takeCandidates has removed the slaves from
	// joining. Otherwise sends would briefly stop waiting for those slaves.
	s.proposed = members
	m.renewLease()
	return s.Group, members, 0
}

// excuseIdle marks the slaves that have the whole log as caught up. With an idle log they report
// only once per heartbeat interval. The caller holds mu.
func (m *Master) excuseIdle(now time.Time) {
	for _, c := range m.conns {
		if c.started && c.acked >= m.Store.Wrote() {
			c.caughtUp = now
			c.targetTime = now
		}
	}
}

// excuseStall keeps a freeze of the master from counting as lag of its slaves. It takes the time by
// which this check is late off their lag. Their reports wait in the sockets while the master is
// frozen, and the slave whose report is read last would otherwise leave the SyncStateSet. The
// caller holds mu.
func (m *Master) excuseStall(now time.Time) {
	due := m.checkDue
	m.checkDue = time.Time{}
	if due.IsZero() || !now.After(due) {
		return
	}
	for _, c := range m.conns {
		for _, moment := range []*time.Time{&c.caughtUp, &c.targetTime} {
			if moment.Before(due) {
				*moment = moment.Add(now.Sub(due))
			}
		}
	}
}

// AwaitRejoining names a former master that is reopening its store after a planned handover, or is
// called with 0. Until that member connects, sends wait for it without a timeout. It takes no lock.
func (m *Master) AwaitRejoining(id int64) { m.rejoining.Store(id) }

// excuseRejoining keeps waiting for a former master that is reopening its store after a handover
// (see AwaitRejoining), if too few members are connected without it. It restarts the time that this
// member has to connect, and the timeouts of the sends that wait for it. The caller holds mu.
func (m *Master) excuseRejoining(now time.Time) {
	id := m.rejoining.Load()
	connected := 1 // the master
	for _, member := range m.set.Members {
		if m.slave(member) != nil {
			connected++
		}
	}
	// A master that was replaced because no slave could reach it may never connect.
	isNeeded := connected < m.membersMin()
	if _, expected := m.set.absent[id]; expected && isNeeded && m.slave(id) == nil {
		m.set.absent[id] = now
		m.gate.Postpone(now.Add(m.Config.SlaveLagMax()))
	}
}

// remainingMembers returns the members that have not lagged for too long. The caller holds mu.
func (m *Master) remainingMembers(now time.Time) []int64 {
	return slices.DeleteFunc(slices.Clone(m.set.Members), func(id int64) bool {
		// For a member that has lost its connection this is the zero time, so it leaves at once.
		caughtUp := m.set.absent[id]
		if c := m.slave(id); c != nil && !c.learner {
			caughtUp = c.caughtUp
		}
		return id != m.set.Self && now.Sub(caughtUp) > m.Config.SlaveLagMax()
	})
}

// takeCandidates removes from m.set.joining and returns the slaves that have caught up, and so can
// be proposed for the SyncStateSet. It drops those that have gone, are slow or have taken too long.
// The caller holds mu.
func (m *Master) takeCandidates(now time.Time) (ready []int64) {
	for id, candidate := range m.set.joining {
		c := m.slave(id)
		switch {
		case m.isSlow(id, now): // its probation delays the next attempt
		case c != nil && c.acked >= candidate.needs:
			ready = append(ready, id)
		case c != nil && now.Sub(candidate.since) <= joinLag:
			continue
		default:
			// Each attempt holds the sends back, so a slow slave must not try again at once.
			m.set.retryAt = now.Add(joinLag)
		}
		delete(m.set.joining, id)
	}
	return ready
}

// considerJoining begins to add a slave to the SyncStateSet if it has nearly caught up: from now on
// sends wait for it too. The caller holds mu.
func (m *Master) considerJoining(c *sender, now time.Time) {
	keepsUp := now.Sub(c.caughtUp) <= joinLag && !m.isSlow(c.id, now)
	if m.set.awaits(c.id) || !keepsUp || now.Before(m.set.retryAt) {
		return
	}
	// Even if sends do not wait for all replicas, a new member must have everything that earlier
	// masters have written, which is the log up to the start of this epoch.
	needs := m.Epochs.Last().Start
	if m.Config.WaitsForAllReplicas() {
		needs = max(needs, m.gate.HoldConfirmed())
	}
	m.set.joining[c.id] = candidate{needs: needs, since: now}
}

// propose asks the controller once to change the SyncStateSet to members. The proposal stays open,
// and sends wait for the slaves of both sets, unless the response shows which of the two the
// controller has.
func (m *Master) propose(ctx context.Context, g Group, members []int64) {
	err := m.alter(ctx, g, members)
	if err == nil || ctx.Err() != nil {
		return
	}
	m.Logger.Warn("changing the SyncStateSet failed; will retry", "members", members, "err", err)
	// After a timeout the controller may have applied the request, so the proposal stays open and
	// sends keep waiting for both sets. The two rejections below are different. The controller
	// gives them only after it has found the master's epoch and the set's epoch unchanged, so no
	// earlier attempt has succeeded.
	if rejected(err, wire.ResponseControllerInvalidReplicas, wire.ResponseControllerBrokerNotAlive) {
		m.withdraw(ctx, g)
	}
	// Ask the controller for its current state. An earlier attempt may have succeeded although its
	// response was lost, or this master may have been deposed.
	m.Controller.Refresh()
	loop.Sleep(ctx, proposalPause)
}

// withdraw gives up a proposal that the controller has rejected. An earlier attempt may still be on
// its way, so it first asks for the unchanged set. The embedded controller then raises the set's
// epoch, which fences that attempt; Apache RocketMQ's only rejects the request.
func (m *Master) withdraw(ctx context.Context, g Group) {
	err := m.alter(ctx, g, g.Members)
	unchanged := err == nil || rejected(err,
		wire.ResponseControllerInvalidReplicas, wire.ResponseControllerBrokerNotAlive, wire.ResponseControllerAlterSyncStateSetFailed)
	if !unchanged {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.set.retryAt = time.Now().Add(joinLag)
	if m.set.SetEpoch == g.SetEpoch && m.set.Epoch == g.Epoch { // otherwise adopt has done this
		m.set.proposed = nil
		m.renewLease()
		m.advance()
	}
}

func (m *Master) alter(ctx context.Context, g Group, members []int64) (err error) {
	ctx, cancel := context.WithTimeout(ctx, proposalTimeout)
	defer cancel()
	g.SetEpoch, err = m.Controller.AlterSyncStateSet(ctx, g.Epoch, g.SetEpoch, members)
	if err != nil {
		return err
	}
	g.Members = members
	return m.Assign(g)
}

func rejected(err error, codes ...wire.ResponseCode) bool {
	rejection, ok := errors.AsType[*wire.Error](err)
	return ok && slices.Contains(codes, rejection.Code)
}
