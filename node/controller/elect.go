package controller

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/internal/loop"
	"peregrine/wire"
	"peregrine/wire/client"
)

// keepTime advances the clock of liveness. It is not a part of supervise because it must never wait
// for Raft: a clock that stood still would keep a frozen master alive.
func (c *Controller) keepTime(ctx context.Context) {
	for last := time.Now(); loop.Sleep(ctx, tick); {
		now := time.Now()
		c.liveness.advance(now.Sub(last))
		last = now
		c.woken.Notify() // a heartbeat that expires causes no other event
	}
}

// supervise replaces dead masters while this controller leads.
func (c *Controller) supervise(ctx context.Context) {
	for {
		select {
		case <-c.woken:
		case <-ctx.Done():
			return
		}
		if r := c.raft.Load(); r == nil || r.State() != raft.Leader {
			continue
		}
		// A machine may have held the masters of many groups. Their elections run in parallel, so
		// that Raft commits them with one sync.
		var elections sync.WaitGroup
		for name, g := range c.state.all() {
			if g.MasterEpoch == 0 {
				continue // the first election is held when a broker asks for it
			}
			// A dead master stays in office until there is a successor. It may only be frozen.
			v := c.liveness.view(name, g)
			if g.Master != 0 && !v.dead(g.Master) {
				c.relieveFaultyMaster(name, g, v)
				continue
			}
			if cmd, err := c.plan(name, g, v, 0); err == nil {
				elections.Go(func() { c.elect(cmd) })
			}
		}
		elections.Wait() // or the next turn would propose the same ones again
	}
}

// plan returns the command that elects designated, or the best candidate if that is 0. It fails if
// the command would, or if it is too early to choose.
func (c *Controller) plan(name string, g *group, v view, designated int64) (*command, *wire.Error) {
	if designated == 0 {
		if g.Master != 0 && !v.dead(g.Master) {
			return nil, reject(wire.ResponseControllerMasterStillExist, "replica %d is the master of %s", g.Master, name)
		}
		// The member with the longest log must win, and one that has not been heard yet may be that
		// one. A power cut may have shortened the logs of the others.
		if slices.ContainsFunc(v.unknown, g.member) || slices.ContainsFunc(v.outdated, g.member) {
			return nil, reject(wire.ResponseControllerElectMasterFailed, "waiting for heartbeats from the SyncStateSet of %s", name)
		}
	}
	if g.Replicas[designated].Learner {
		return nil, reject(wire.ResponseControllerElectMasterFailed, "replica %d of %s is an asyncLearner; restart it without that key",
			designated, name)
	}
	v.alive = g.withoutLearners(v.alive)
	cmd := &command{Op: opElect, Name: name, ID: designated, MasterEpoch: g.MasterEpoch, Alive: v.alive, LogEpoch: v.logEpoch,
		Unclean: c.unclean.Load(), Time: time.Now().UnixMilli(), Cause: causeOf(g, v, designated)}
	if g.MasterEpoch == 0 && designated != 0 && v.logEpoch > 0 {
		cmd.LogEpoch = min(v.logEpoch, firstEpochMax) + wire.PromotionEpochs
	}
	isFirst := g.MasterEpoch == 0 && designated == 0
	if isFirst && v.dledgerMembers() > 0 {
		cmd.Unclean = true // there is no set yet, but the best of all logs has every committed message
	}
	// A trial run keeps hopeless elections, one for each tick, out of the Raft log.
	winner, err := g.winner(cmd)
	// When a lone broker becomes a group, the only replica with data is the last to open its store.
	if expected := v.expectedReplicas(); err == nil && isFirst && len(v.alive) < expected {
		return nil, reject(wire.ResponseControllerElectMasterFailed, "waiting for all %d replicas of %s, since any of them may have "+
			"the most messages; %d are running. Start the rest, or correct totalReplicas", expected, name, len(v.alive))
	}
	// A master that is replaced must reopen its store first, and sends should not wait for that.
	cmd.IDs = v.healthySlaves(g)
	cmd.SetMin = v.beats[winner].setMin
	cmd.LeavesCatalog = !v.beats[winner].followsCatalog
	return cmd, err
}

// withoutLearners returns a new slice. Staying out of the set is not enough to keep a learner from
// being elected, since a first and an unclean election also choose among the others.
func (g *group) withoutLearners(ids []int64) []int64 {
	return slices.DeleteFunc(slices.Clone(ids), func(id int64) bool { return g.Replicas[id].Learner })
}

func (c *Controller) elect(cmd *command) result {
	before := c.state.get(cmd.Name)
	r := c.submit(cmd)
	if r.err != nil {
		if r.err.Code == wire.ResponseControllerNotLeader {
			c.tasks.Go(func(ctx context.Context) { c.notifyIfCommitted(ctx, cmd) })
		}
		return r
	}
	g := r.group
	c.elections.Add(1)
	c.logger.Info("elected a master", "broker", cmd.Name, "id", g.Master, "addr", g.Replicas[g.Master].Addr, "epoch", g.MasterEpoch,
		"designated", cmd.ID != 0)
	if before != nil && len(before.Set) > 0 && !before.member(g.Master) {
		c.logger.Warn("the new master was not in the SyncStateSet; messages may be lost", "broker", cmd.Name, "set", before.Set)
	}
	// Without a notification, the brokers learn of the election at their next poll.
	if c.notifies.Load() {
		c.notify(cmd.Name, g)
	}
	return r
}

// notifyIfCommitted watches an election during which this controller has lost the lead. The next
// leader may still commit it. That one then sees a living master, and has no reason to notify.
func (c *Controller) notifyIfCommitted(ctx context.Context, cmd *command) {
	ctx, cancel := context.WithTimeout(ctx, outcomeWait)
	defer cancel()
	for loop.Sleep(ctx, tick) {
		g := c.state.get(cmd.Name)
		if g == nil || g.MasterEpoch == cmd.MasterEpoch {
			continue
		}
		if g.Master != 0 && c.notifies.Load() {
			c.notify(cmd.Name, g)
		}
		return
	}
}

// notify sends 1008 to all replicas of a group, in place of any earlier notification. That includes
// the dead ones: a frozen master finds it in its socket when it thaws.
func (c *Controller) notify(name string, g *group) {
	ctx, cancel := context.WithCancel(c.tasks.Context())
	c.mu.Lock()
	defer c.mu.Unlock()
	if earlier := c.notifying[name]; earlier != nil {
		(*earlier)() // its repetitions would name a master that has been replaced
	}
	c.notifying[name] = &cancel
	c.tasks.Go(func(context.Context) {
		c.tellAll(ctx, g)
		cancel()
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.notifying[name] == &cancel { // otherwise the entry is that of a later election
			delete(c.notifying, name)
		}
	})
}

func (c *Controller) tellAll(ctx context.Context, g *group) {
	request := client.Request{Code: wire.RequestNotifyBrokerRoleChanged, Header: g.masterHeader(), Body: g.setBody()}
	var senders sync.WaitGroup
	defer senders.Wait()
	// The new master is first, since the connections are limited and sends wait for it. A broker
	// whose disk was replaced has several ids at one address.
	seen := map[string]bool{}
	for _, id := range append([]int64{g.Master}, g.ids()...) {
		if addr := g.Replicas[id].Addr; !seen[addr] {
			seen[addr] = true
			senders.Go(func() { c.tell(ctx, addr, request) })
		}
	}
}

// tell sends a one-way request three times, since nothing shows whether it has arrived.
func (c *Controller) tell(ctx context.Context, addr string, request client.Request) {
	for _, pause := range []time.Duration{200 * time.Millisecond, 800 * time.Millisecond, 200 * time.Millisecond} {
		select {
		case c.notifications <- struct{}{}:
		case <-ctx.Done():
			return
		}
		dialing, cancel := context.WithTimeout(ctx, ioTimeout)
		conn, err := c.options.Security.Dial(dialing, addr, wire.EncodingJSON)
		if err == nil {
			broker := client.New(conn, client.Options{})
			_ = broker.Oneway(dialing, request)
			loop.Sleep(ctx, pause) // a broker may drop the requests of a closed connection
			broker.Close()
		}
		cancel()
		<-c.notifications // before the pause, so that unreachable brokers do not hold up the others
		if err != nil {
			loop.Sleep(ctx, pause)
		}
	}
}
