package controller

import (
	"slices"
	"time"

	"peregrine/wire"
)

// causeOf returns why a group needs an election. designated is 0 unless the winner was named.
func causeOf(g *group, v view, designated int64) wire.ElectionCause {
	master, isAlive := v.beats[g.Master]
	switch {
	case g.MasterEpoch == 0:
		return wire.ElectionFirst
	case g.Master == 0:
		return wire.ElectionAfterRestart
	case !isAlive:
		return wire.ElectionAfterSilence
	case master.leaving != wire.LeavingNot:
		return wire.ElectionForLeaving
	case master.diskFault:
		return wire.ElectionForDisk
	case slices.Contains(v.cutOffSuccessors(g), designated):
		return wire.ElectionForCutOff
	}
	return wire.ElectionOnRequest
}

// recordElection adds the election that c is about to complete. It runs before the group changes,
// but after a new one has taken over the epoch of its logs.
func (g *group) recordElection(c *command, winner int64) {
	e := wire.Election{Time: c.Time, Cause: c.Cause, Epoch: g.MasterEpoch + 1, Master: winner, Former: g.Master,
		Unclean: len(g.Set) > 0 && !g.member(winner)}
	if e.Former == 0 && len(g.Elections) > 0 { // a master that restarts is deposed first
		e.Former = g.Elections[len(g.Elections)-1].Master
	}
	// Concat makes a new slice, because the previous version of the group shares the old one.
	kept := g.Elections[max(len(g.Elections)+1-electionsMax, 0):]
	g.Elections = slices.Concat(kept, []wire.Election{e})
}

// noteHeard remembers when a registered broker was last alive.
func (l *liveness) noteHeard(key brokerKey) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, known := l.heardAt[key]; !known && len(l.heardAt) >= 2*replicasMax {
		// At least half of them have been removed since. The living ones are heard again at once.
		clear(l.heardAt)
	}
	l.heardAt[key] = time.Now().UnixMilli()
}

// lastHeard returns that time in Unix milliseconds, or 0 if it was before this controller's start.
func (l *liveness) lastHeard(key brokerKey) int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.heardAt[key]
}

// describeCluster serves 1006 for the web console. Any controller says what it knows, so that dead
// nodes can be seen even without a majority, and an open page adds nothing to the Raft log.
func (c *Controller) describeCluster(cluster string) wire.Reply {
	table := map[string]wire.ReplicasInfo{}
	for name, g := range c.state.all() {
		if g.Cluster != cluster {
			continue
		}
		v := c.liveness.view(name, g)
		info := describe(name, g, v)
		info.Elections = g.Elections
		for _, list := range [][]wire.ReplicaIdentity{info.InSyncReplicas, info.NotInSyncReplicas} {
			for i, r := range list {
				list[i].Alive = !v.dead(r.BrokerID) // a controller that has just started has not heard all
				list[i].LastHeard = c.liveness.lastHeard(brokerKey{cluster, name, r.BrokerID})
			}
		}
		table[name] = info
	}
	return wire.Reply{Body: wire.EncodeBody(wire.BrokerReplicasInfo{ReplicasInfoTable: table})}
}
