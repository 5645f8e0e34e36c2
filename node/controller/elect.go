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

// keepTime advances the clock by which heartbeats expire. It has its own goroutine because
// supervise can wait for Raft. If the clock stood still meanwhile, the heartbeat of a frozen master
// would never expire.
func (c *Controller) keepTime(ctx context.Context) {
	for last := time.Now(); loop.Sleep(ctx, tick); {
		now := time.Now()
		c.liveness.advance(now.Sub(last))
		last = now
		c.woken.Notify() // a heartbeat that expires causes no other event
	}
}

// supervise elects a successor for each master that is dead, and begins a handover from each master
// that is faulty. It acts only while this controller is the Raft leader.
func (c *Controller) supervise(ctx context.Context) {
	for loop.Wait(ctx, c.woken) {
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
			// A master that counts as dead remains the master until a successor can be elected. It
			// may only be frozen, and can then go on when it resumes.
			v := c.liveness.view(name, g)
			if g.Master != 0 && !v.dead(g.Master) {
				c.relieveFaultyMaster(name, g, v)
				continue
			}
			if cmd, err := c.plan(name, g, v, 0); err == nil {
				elections.Go(func() { c.electWithMajority(cmd) })
			}
		}
		// Without this wait, the next round would propose the same elections again.
		elections.Wait()
	}
}

// plan returns the Raft command that makes the replica with the id designated the master of a
// broker name, or the best candidate if designated is 0. v says which replicas are alive. plan
// fails if applying the command would fail, or if the controller must first wait for more
// heartbeats.
func (c *Controller) plan(name string, g *group, v view, designated int64) (*command, *wire.Error) {
	if designated == 0 {
		if g.Master != 0 && !v.dead(g.Master) {
			return nil, reject(wire.ResponseControllerMasterStillExist, "replica %d is the master of %s", g.Master, name)
		}
		// The member of the SyncStateSet with the longest log must win, because a power cut may
		// have shortened the logs of the others. So wait while any member has not yet reported the
		// present length of its log.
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
		// Replicas that come from a DLedger group have no SyncStateSet yet. But the election waits
		// for all of them (see below), and the best of their logs has every committed message.
		cmd.Unclean = true
	}
	// Try the election on the present state first. supervise plans again at every tick, and would
	// otherwise fill the Raft log with elections that fail.
	winner, err := g.winner(cmd)
	// The first election waits for all expected replicas. When a single broker is turned into
	// several replicas, the only replica with messages is the last to open its store, and an empty
	// replica would win before it.
	if expected := v.expectedReplicas(); err == nil && isFirst && len(v.alive) < expected {
		return nil, reject(wire.ResponseControllerElectMasterFailed, "waiting for all %d replicas of %s, since any of them may have "+
			"the most messages; %d are running. Start the rest, or correct totalReplicas", expected, name, len(v.alive))
	}
	// The new SyncStateSet should keep only the healthy slaves. The former master is left out,
	// because it must reopen its store as a slave first, and sends should not wait for that.
	cmd.IDs = v.healthySlaves(g)
	cmd.SetMin = v.beats[winner].setMin
	cmd.LeavesCatalog = !v.beats[winner].followsCatalog
	return cmd, err
}

// withoutLearners returns a copy of ids without the asyncLearner replicas, which must never become
// the master. It is not enough that they stay out of the SyncStateSet: a first election and an
// unclean election also choose among replicas outside the set.
func (g *group) withoutLearners(ids []int64) []int64 {
	return slices.DeleteFunc(slices.Clone(ids), func(id int64) bool { return g.Replicas[id].Learner })
}

// electWithMajority holds an election only if a majority of the controllers responds. The master's
// machine may have had the controller that made the majority. The command would then stay in this
// controller's log and take effect when that controller returns, perhaps hours later, with the time
// of the failure as the time of the election. Unlike barrier, the check needs no write to a disk.
func (c *Controller) electWithMajority(cmd *command) {
	if c.commit((*raft.Raft).VerifyLeader) == nil {
		c.elect(cmd)
	}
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

// notifyIfCommitted notifies the brokers if an election takes effect although this controller lost
// the lead while submitting it. The next leader may still commit the command. That leader then sees
// a living master and holds no election itself, so it would notify no broker.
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

// notify sends NOTIFY_BROKER_ROLE_CHANGED to all replicas of a broker name, and cancels any earlier
// notification to them. Replicas that count as dead get it too: a frozen master finds it in its
// socket when it resumes, and so learns that it has been replaced.
func (c *Controller) notify(name string, g *group) {
	ctx, cancel := context.WithCancel(c.tasks.Context())
	c.mu.Lock()
	defer c.mu.Unlock()
	if earlier := c.notifying[name]; earlier != nil {
		// The earlier notification would go on repeating the name of a replaced master.
		(*earlier)()
	}
	c.notifying[name] = &cancel
	c.tasks.Go(func(context.Context) {
		c.tellAll(ctx, g)
		cancel()
		c.mu.Lock()
		defer c.mu.Unlock()
		// If the entry differs, it belongs to the notification of a later election.
		if c.notifying[name] == &cancel {
			delete(c.notifying, name)
		}
	})
}

func (c *Controller) tellAll(ctx context.Context, g *group) {
	request := client.Request{Code: wire.RequestNotifyBrokerRoleChanged, Header: g.masterHeader(), Body: g.setBody()}
	var senders sync.WaitGroup
	defer senders.Wait()
	// Start with the new master: only notificationsMax connections are open at a time, and sends
	// wait until the new master knows its role. Tell each address once, because a broker whose disk
	// was replaced has several ids at one address.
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
		// Free the slot before the pause below, so that unreachable brokers do not hold up the
		// notifications of the others.
		<-c.notifications
		if err != nil {
			loop.Sleep(ctx, pause)
		}
	}
}
