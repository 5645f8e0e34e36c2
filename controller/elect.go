package controller

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/wire"
	"peregrine/wire/client"
)

// keepTime advances the clock of liveness. It never waits for Raft.
func (c *Controller) keepTime() {
	for last := time.Now(); sleep(c.ctx, tick); {
		now := time.Now()
		c.liveness.advance(now.Sub(last))
		last = now
		c.wake()
	}
}

func (c *Controller) wake() {
	select {
	case c.woken <- struct{}{}:
	default:
	}
}

// supervise replaces dead masters while this controller leads.
func (c *Controller) supervise() {
	for {
		select {
		case <-c.woken:
		case <-c.ctx.Done():
			return
		}
		if r := c.raft.Load(); r == nil || r.State() != raft.Leader {
			continue
		}
		var elections sync.WaitGroup
		for name, g := range c.state.all() {
			// A dead master stays in office until there is a successor. It may only be frozen.
			if v := c.liveness.view(name, g); g.MasterEpoch > 0 && (g.Master == 0 || v.dead(g.Master)) {
				if cmd, err := c.plan(name, g, v, 0); err == nil {
					elections.Go(func() { c.elect(cmd) })
				}
			}
		}
		elections.Wait()
	}
}

// plan returns the command that elects designated, or the best candidate if that is 0. It fails if
// the command would, or if it is too early to choose.
func (c *Controller) plan(name string, g *group, v view, designated int64) (*command, *wire.Error) {
	if designated == 0 {
		if g.Master != 0 && !v.dead(g.Master) {
			return nil, reject(wire.ResponseControllerMasterStillExist, "replica %d is the master of %s", g.Master, name)
		}
		if slices.ContainsFunc(v.unknown, g.member) || slices.ContainsFunc(v.outdated, g.member) {
			return nil, reject(wire.ResponseControllerElectMasterFailed, "waiting for heartbeats from the SyncStateSet of %s", name)
		}
	}
	cmd := &command{Op: opElect, Name: name, ID: designated, MasterEpoch: g.MasterEpoch, Alive: v.alive, LogEpoch: v.logEpoch,
		Unclean: c.unclean.Load()}
	_, err := g.winner(cmd)
	return cmd, err
}

func (c *Controller) elect(cmd *command) result {
	before := c.state.get(cmd.Name)
	r := c.submit(cmd)
	if r.err != nil {
		return r
	}
	g := r.group
	c.elections.Add(1)
	c.logger.Info("elected a master", "broker", cmd.Name, "id", g.Master, "addr", g.Replicas[g.Master].Addr, "epoch", g.MasterEpoch,
		"designated", cmd.ID != 0)
	if before != nil && len(before.Set) > 0 && !before.member(g.Master) {
		c.logger.Warn("the new master was not in the SyncStateSet; messages may be lost", "broker", cmd.Name, "set", before.Set)
	}
	if c.notifies.Load() {
		c.notify(cmd.Name, g)
	}
	return r
}

// notify sends 1008 to all replicas of a group, in place of any earlier notification. That includes
// the dead ones: a frozen master finds it in its socket when it thaws.
func (c *Controller) notify(name string, g *group) {
	ctx, cancel := context.WithCancel(c.ctx)
	c.mu.Lock()
	defer c.mu.Unlock()
	if earlier := c.notifying[name]; earlier != nil {
		(*earlier)()
	}
	c.notifying[name] = &cancel
	c.tasks.Go(func() {
		request := client.Request{Code: wire.RequestNotifyBrokerRoleChanged, Header: g.masterHeader(), Body: g.setBody()}
		var senders sync.WaitGroup
		seen := map[string]bool{}
		for _, id := range append([]int64{g.Master}, g.ids()...) {
			if addr := g.Replicas[id].Addr; !seen[addr] {
				seen[addr] = true
				senders.Go(func() { c.tell(ctx, addr, request) })
			}
		}
		senders.Wait()
		cancel()
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.notifying[name] == &cancel {
			delete(c.notifying, name)
		}
	})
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
			sleep(ctx, pause) // a broker may drop the requests of a closed connection
			broker.Close()
		}
		cancel()
		if <-c.notifications; err != nil {
			sleep(ctx, pause)
		}
	}
}
