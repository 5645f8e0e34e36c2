package ha

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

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
}

// candidate is a slave that is proposed once it has everything that was confirmed without it.
type candidate struct {
	needs message.PhyOffset
	since time.Time
}

// Assign applies the controller's view, unless it is out of date. If this master was elected again,
// it begins a new epoch.
func (m *Master) Assign(g Group) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if g.Epoch > m.set.Epoch {
		if err := m.Epochs.begin(g.Epoch, m.Store.MinPhy(), m.Store.Wrote()); err != nil {
			return err
		}
		for _, c := range m.conns {
			notify(c.wake)
		}
	} else if g.Epoch < m.set.Epoch || g.SetEpoch <= m.set.SetEpoch {
		return nil
	}
	m.adopt(g)
	return nil
}

// adopt makes g the known set. Proposals for an earlier one can no longer succeed. The caller holds
// mu.
func (m *Master) adopt(g Group) {
	old := m.set
	m.set = syncSet{Group: g, joining: map[int64]candidate{}, absent: map[int64]time.Time{}}
	for _, id := range g.Members {
		if since, ok := old.absent[id]; ok {
			m.set.absent[id] = since
		} else if old.Epoch == 0 {
			m.set.absent[id] = time.Now()
		}
	}
	if len(g.Members) > 1 && m.Config.WaitsForAllReplicas() {
		m.Store.CommitLog().HoldConfirmed()
	}
	m.Logger.Info("SyncStateSet changed", "members", g.Members, "setEpoch", g.SetEpoch, "masterEpoch", g.Epoch)
	m.OnSetSize(len(g.Members))
	m.advance()
	notify(m.changed)
}

// confirmable returns the end of what every broker has that may be in the SyncStateSet. The caller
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
			end = -1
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

func (m *Master) maintainSet() {
	for m.ctx.Err() == nil {
		g, members, pause := m.nextSet(time.Now())
		if members != nil {
			m.propose(g, members)
			continue
		}
		select {
		case <-m.changed:
		case <-time.After(pause):
		case <-m.ctx.Done():
		}
	}
}

// nextSet returns the set to propose in place of that in g, or nil and the time until the next
// check.
func (m *Master) nextSet(now time.Time) (g Group, members []int64, pause time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := &m.set
	if m.ctx.Err() != nil { // Stop closes the connections, which must not shrink the set
		return g, nil, 0
	}
	if s.proposed != nil {
		return s.Group, s.proposed, 0
	}
	defer m.advance()
	pause = min(millis(m.Config.CheckSyncStateSetPeriod), millis(m.Config.HaMaxTimeSlaveNotCatchup)/4, joinLag)
	for _, c := range m.conns {
		if c.started && c.acked >= m.Store.Wrote() {
			c.caughtUp, c.targetTime = now, now
		}
		if c.started && !c.learner && !slices.Contains(s.Members, c.id) {
			m.considerJoining(c, now)
			pause = joinInterval
		}
	}
	members = slices.DeleteFunc(slices.Clone(s.Members), func(id int64) bool {
		caughtUp := s.absent[id]
		if c := m.slave(id); c != nil {
			caughtUp = c.caughtUp
		}
		return id != s.Self && now.Sub(caughtUp) > millis(m.Config.HaMaxTimeSlaveNotCatchup)
	})
	maps.DeleteFunc(s.joining, func(id int64, j candidate) bool {
		c := m.slave(id)
		if c != nil && c.acked >= j.needs {
			members = append(members, id)
		} else if c != nil && now.Sub(j.since) <= joinLag {
			return false
		} else {
			s.retryAt = now.Add(joinLag)
		}
		return true
	})
	if slices.Sort(members); slices.Equal(members, s.Members) {
		return g, nil, pause
	}
	s.proposed = members
	return s.Group, members, 0
}

// considerJoining makes sends wait for a slave that has caught up. The caller holds mu.
func (m *Master) considerJoining(c *sender, now time.Time) {
	if _, joining := m.set.joining[c.id]; joining || now.Sub(c.caughtUp) > joinLag || now.Before(m.set.retryAt) {
		return
	}
	needs := m.Epochs.Last().Start
	if m.Config.WaitsForAllReplicas() {
		needs = max(needs, m.Store.CommitLog().HoldConfirmed())
	}
	m.set.joining[c.id] = candidate{needs: needs, since: now}
}

// propose asks the controller once. The proposal stays open unless the response shows that the
// controller has either set.
func (m *Master) propose(g Group, members []int64) {
	err := m.alter(g, members)
	if err == nil || m.ctx.Err() != nil {
		return
	}
	m.Logger.Warn("changing the SyncStateSet failed; will retry", "members", members, "err", err)
	// These rejections follow the checks of both epochs, so no earlier attempt has succeeded. One
	// may still be on its way. For an unchanged set the embedded controller raises the epoch, which
	// fences it; Apache RocketMQ's only rejects the request.
	unusable := []wire.ResponseCode{wire.ResponseControllerInvalidReplicas, wire.ResponseControllerBrokerNotAlive}
	if rejected(err, unusable...) {
		if err = m.alter(g, g.Members); err == nil || rejected(err, append(unusable, wire.ResponseControllerAlterSyncStateSetFailed)...) {
			m.mu.Lock()
			m.set.retryAt = time.Now().Add(joinLag)
			if m.set.SetEpoch == g.SetEpoch && m.set.Epoch == g.Epoch {
				m.set.proposed = nil
				m.advance()
			}
			m.mu.Unlock()
		}
	}
	m.Controller.Refresh()
	sleep(m.ctx, proposalPause)
}

func (m *Master) alter(g Group, members []int64) (err error) {
	ctx, cancel := context.WithTimeout(m.ctx, proposalTimeout)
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
