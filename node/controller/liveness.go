package controller

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"peregrine/internal/nested"
)

// brokerKey identifies a replica. The address is not part of it: a broker with a new disk has a new
// id at the old address.
type brokerKey struct {
	cluster, name string
	id            int64
}

// heartbeat is what a broker has reported in its last heartbeat on one connection. See
// wire.BrokerHeartbeatRequestHeader for the fields.
type heartbeat struct {
	timeout   time.Duration
	epoch     int32
	maxOffset int64
	priority  int32

	setMin         int
	dledgerMembers int
	consumed       int64
	replicas       int
	diskFault      bool
	cutOff         bool
	followsCatalog bool
	confirmOffset  int64
	leaving        int32
	// handedOver is the master epoch in which the broker has made way for a successor, or 0. It is
	// nil if the broker does not know handovers.
	handedOver *int32

	// expires is the value of liveness.now after which this heartbeat no longer shows that the
	// broker is alive.
	expires time.Duration
	serial  uint64
}

// restart lists the members of a SyncStateSet that have just restarted and registered again. They
// may have lost the end of their logs, so an election waits for new heartbeats, at most until
// expires.
type restart struct {
	ids     []int64
	serial  uint64 // liveness.serial at the last of these registrations
	expires time.Duration
}

// liveness is what one controller has seen of the brokers. It is not replicated: brokers send their
// heartbeats to all controllers, so that a new leader knows as much as the old one.
type liveness struct {
	mu sync.Mutex // guards the fields below; leaf
	// now is the time for which the controller has been running. It stands still while the process
	// is frozen or starved, when heartbeats wait unread in the sockets.
	now    time.Duration
	serial uint64 // orders heartbeats and restarts
	// beats has the last heartbeat of each broker on each connection. A broker that reconnects can
	// have two connections, and the end of the old connection must not erase its heartbeat on the
	// new connection.
	beats    map[brokerKey]map[*conn]heartbeat
	conns    map[*conn][]brokerKey
	departed map[brokerKey]bool  // registered brokers whose connection has ended
	restarts map[string]restart  // by brokerName
	heardAt  map[brokerKey]int64 // see noteHeard
}

func newLiveness() *liveness {
	return &liveness{beats: map[brokerKey]map[*conn]heartbeat{}, conns: map[*conn][]brokerKey{}, departed: map[brokerKey]bool{},
		restarts: map[string]restart{}, heardAt: map[brokerKey]int64{}}
}

// advance moves liveness.now, the clock by which heartbeats expire, by the time since the last
// tick.
func (l *liveness) advance(elapsed time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	// After a freeze of 30 s, all brokers would otherwise expire before their heartbeats are read.
	l.now += min(elapsed, tickMax)
	// Elections wait only so long for a broker that has registered and then died again.
	maps.DeleteFunc(l.restarts, func(_ string, r restart) bool { return l.now > r.expires })
}

// heard records a heartbeat. It reports false if the connection already speaks for too many
// brokers.
func (l *liveness) heard(c *conn, key brokerKey, h heartbeat) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !slices.Contains(l.conns[c], key) {
		if len(l.conns[c]) == connBrokersMax {
			return false
		}
		l.conns[c] = append(l.conns[c], key)
	}
	l.serial++
	h.serial = l.serial
	h.expires = l.now + h.timeout
	nested.Set(l.beats, key, c, h)
	return true
}

// closed forgets the heartbeats of a connection, and reports whether there were any.
func (l *liveness) closed(c *conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	keys := l.conns[c]
	delete(l.conns, c)
	for _, key := range keys {
		nested.Delete(l.beats, key, c)
		// departed only serves to tell a dead broker from a broker that has not connected yet, just
		// after this controller's start. If the map is full, such a death is merely noticed later.
		if len(l.departed) < replicasMax {
			l.departed[key] = true
		}
	}
	return len(keys) > 0
}

// restarted records that a member of the SyncStateSet has registered, which means that it has
// restarted. It may have lost the end of its log, so its earlier heartbeats no longer count. To
// compare the logs as they are now, the next election waits for a new heartbeat from each member.
func (l *liveness) restarted(key brokerKey) {
	l.mu.Lock()
	defer l.mu.Unlock()
	clear(l.beats[key]) // after a power cut, the old connection still looks open
	ids := l.restarts[key.name].ids
	if !slices.Contains(ids, key.id) {
		ids = append(ids, key.id)
	}
	l.restarts[key.name] = restart{ids, l.serial, l.now + electWait}
}

// view is the liveness of the replicas of one broker name. A replica that is neither in alive nor
// in unknown is dead.
type view struct {
	alive    []int64             // the best candidate first
	unknown  []int64             // replicas that have not had time to send a heartbeat
	outdated []int64             // alive, but not heard since a member has restarted
	logEpoch int32               // the highest epoch in the logs of the living replicas
	beats    map[int64]heartbeat // the last heartbeat of each living replica
}

func (v view) dead(id int64) bool {
	return !slices.Contains(v.alive, id) && !slices.Contains(v.unknown, id)
}

func (l *liveness) view(name string, g *group) (v view) {
	if g == nil {
		return v
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	restart, restarting := l.restarts[name]
	v.beats = map[int64]heartbeat{}
	for id, r := range g.Replicas {
		key := brokerKey{g.Cluster, name, id}
		last := l.lastHeartbeat(key)
		switch {
		case last.serial != 0:
			v.beats[id] = last
			v.alive = append(v.alive, id)
			v.logEpoch = max(v.logEpoch, last.epoch)
			if restarting && last.serial <= restart.serial {
				v.outdated = append(v.outdated, id)
			}
		case slices.Contains(restart.ids, id) && len(l.beats[key]) == 0:
			// It has just registered, and sends heartbeats only once it has the response.
			v.unknown = append(v.unknown, id)
		case l.now < cmp.Or(r.Timeout, defaultBrokerTimeout) && l.beats[key] == nil && !l.departed[key]:
			// This controller has just started, and the broker has yet to connect to it.
			v.unknown = append(v.unknown, id)
		}
	}
	// Rank the candidates. The epoch counts before the length of the log, because a longer log of
	// an older epoch ends in records that a later master has dropped. The length counts before the
	// health of the disk, because a power cut may have cost the shorter log acknowledged records.
	// If the winner has a faulty disk or is leaving, it first replicates those records to the
	// others and then hands over.
	slices.SortFunc(v.alive, func(a, b int64) int {
		x, y := v.beats[a], v.beats[b]
		return cmp.Or(cmp.Compare(y.epoch, x.epoch), cmp.Compare(y.maxOffset, x.maxOffset), g.compareConsumed(x, y),
			compareDisks(x, y), cmp.Compare(x.leaving, y.leaving), cmp.Compare(x.priority, y.priority), cmp.Compare(a, b))
	})
	return v
}

// compareConsumed matters in the first election after a migration from DLedger. It puts first the
// replica whose consumer offsets are furthest. Apache's followers can lack the offsets of their
// leader, and if such a follower won, consumer groups would skip messages. After the first election
// the offsets are replicated in the log, so all replicas rank the same.
func (g *group) compareConsumed(x, y heartbeat) int {
	if g.MasterEpoch > 0 {
		return 0
	}
	return cmp.Compare(y.consumed, x.consumed)
}

// compareDisks orders a working disk before a faulty one.
func compareDisks(x, y heartbeat) int {
	switch {
	case x.diskFault == y.diskFault:
		return 0
	case y.diskFault:
		return -1
	}
	return 1
}

// dledgerMembers returns the size of the DLedger group that the replicas are configured as, or 0.
func (v view) dledgerMembers() (members int) {
	for _, beat := range v.beats {
		members = max(members, beat.dledgerMembers)
	}
	return members
}

// expectedReplicas returns the largest number of replicas that any living replica says its broker
// name has. Apache RocketMQ's brokers report no number.
func (v view) expectedReplicas() (n int) {
	for _, beat := range v.beats {
		n = max(n, beat.replicas, beat.dledgerMembers)
	}
	return n
}

// healthySlaves returns the living members of the SyncStateSet, other than the master, whose disks
// work. The best candidate for an election is first.
func (v view) healthySlaves(g *group) []int64 {
	return slices.DeleteFunc(slices.Clone(v.alive), func(id int64) bool {
		return id == g.Master || !g.member(id) || v.beats[id].diskFault
	})
}

// cutOffSuccessors handles a master that reaches the controllers, but has too few slaves to
// acknowledge sends because the slaves cannot reach it. If those slaves are enough to form a
// SyncStateSet of the minimum size by themselves, it returns the members among them that can
// replace the master, the best candidate first. Otherwise it returns none.
func (v view) cutOffSuccessors(g *group) []int64 {
	master := v.beats[g.Master]
	slaves := slices.DeleteFunc(slices.Clone(v.alive), func(id int64) bool {
		return id == g.Master || !v.beats[id].cutOff || v.beats[id].diskFault
	})
	// With a setMin of 1, the master may have acknowledged sends alone, so no slave is sure to have
	// them.
	if !master.cutOff || master.setMin < 2 || len(slaves) < master.setMin {
		return nil
	}
	return slices.DeleteFunc(slaves, func(id int64) bool {
		// The successor must already have all confirmed records. A power cut may have shortened its
		// log, and a master that is cut off cannot send it the rest. Requiring the master's epoch
		// also keeps the role from moving in a circle if no replica reaches any other: no slave
		// then gets the epoch of the new master.
		hasAll := v.beats[id].epoch == master.epoch && v.beats[id].maxOffset >= master.confirmOffset
		return !g.member(id) || !hasAll
	})
}

// lastHeartbeat returns the newest heartbeat of a broker that has not expired, or the zero value.
// The caller holds mu.
func (l *liveness) lastHeartbeat(key brokerKey) (last heartbeat) {
	for _, h := range l.beats[key] {
		if h.serial > last.serial && l.now <= h.expires {
			last = h
		}
	}
	return last
}
