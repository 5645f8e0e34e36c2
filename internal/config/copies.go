package config

import "sync/atomic"

// Under any controller, a send waits for the whole SyncStateSet unless the keys say otherwise. A
// group of three or more under peregrine's controller also keeps two copies of what it
// acknowledges. A broker that runs no controller cannot tell from its file whose controller it has,
// so that controller tells it. Apache's controller says nothing.

// replicasForTwoCopies is the size from which a group can keep two copies and still lose a member.
const replicasForTwoCopies = 3

// Copies has the values in force of the keys that decide how many replicas have a message.
type Copies struct {
	Total     int  // totalReplicas
	AllAck    bool // allAckInSyncStateSet
	InSyncMin int  // minInSyncReplicas
}

// copyDefaults replaces the values of those keys that the user has not set.
type copyDefaults struct {
	// These say which keys the user has set. A default never replaces such a value.
	setsTotal, setsMin bool
	inForce            atomic.Pointer[Copies]
}

// Copies returns the values in force. They change with ExpectReplicas. Only Total can fall.
//
// hot: 0 allocs.
func (c *ReplicationConfig) Copies() Copies {
	if c.copies != nil {
		if told := c.copies.inForce.Load(); told != nil {
			return *told
		}
	}
	return Copies{Total: c.TotalReplicas, AllAck: c.AllAckInSyncStateSet, InSyncMin: c.MinInSyncReplicas}
}

// ExpectReplicas applies the word of peregrine's controller that the group has n replicas. It
// ignores 0, which is what other controllers say. Calls must not overlap.
func (c *ReplicationConfig) ExpectReplicas(n int) {
	d := c.copies
	if d == nil || n <= 0 {
		return
	}
	next := c.Copies()
	if next.Total >= replicasForTwoCopies {
		// Once a group has had three replicas, sends are promised two copies. Removing a replica
		// must not silently end that promise, so keep expecting three.
		n = max(n, replicasForTwoCopies)
	}
	if !d.setsTotal {
		next.Total = n
	}
	if next.Total >= replicasForTwoCopies && next.AllAck && !d.setsMin {
		next.InSyncMin = 2
	}
	d.inForce.Store(&next)
}

// FirstElectionReplicas returns how many replicas the first election of the group must wait for.
func (c *Config) FirstElectionReplicas() int {
	total := c.Copies().Total
	if c.copies == nil || c.copies.setsTotal || c.EnableControllerInNamesrv {
		return total
	}
	// Five controllers on machines of their own do not imply five replicas.
	return min(total, replicasForTwoCopies)
}

// InForce returns a copy of c whose keys show the values that apply now.
func (c *Config) InForce() *Config {
	shown := *c
	copies := c.Copies()
	shown.TotalReplicas = copies.Total
	shown.MinInSyncReplicas = copies.InSyncMin
	shown.InSyncReplicas = c.inSyncReplicas()
	return &shown
}

// defaultToTwoCopies prepares ExpectReplicas, and anticipates it if the file already shows that the
// controller is peregrine's: Apache's brokers have no controllerDLegerPeers.
func (l *loader) defaultToTwoCopies(c *Config) {
	if !c.EnableControllerMode || c.DLedgerMembers() > 0 { // checkDLedger has a rule of its own
		return
	}
	// A user who sets inSyncReplicas asks for a fixed number of acknowledgements. Turning on
	// allAckInSyncStateSet by default would override that number.
	if !l.isSet("allAckInSyncStateSet") && !l.isSet("inSyncReplicas") {
		c.AllAckInSyncStateSet = true
	}
	c.copies = &copyDefaults{setsTotal: l.isSet("totalReplicas"), setsMin: l.isSet("minInSyncReplicas")}
	peers, _ := c.ControllerPeers()
	// Expect a replica for each controller, but at most three. Further controllers may have been
	// added without a broker.
	c.ExpectReplicas(min(len(peers), replicasForTwoCopies))
	*c = *c.InForce()
}

// WaitsForAllReplicas reports whether sends and consumers wait for the whole SyncStateSet.
func (c *Config) WaitsForAllReplicas() bool { return c.EnableControllerMode && c.AllAckInSyncStateSet }

// SlaveAcks returns how many slaves, whichever they are, must have a message before it is
// acknowledged.
func (c *Config) SlaveAcks() int {
	switch {
	case c.WaitsForAllReplicas():
		// A send waits for the whole SyncStateSet, but the set may shrink while the send waits. So
		// only the set's minimum size, less the master, is certain.
		return c.Copies().InSyncMin - 1
	case !c.EnableControllerMode && c.BrokerRole != SyncMaster:
		return 0
	}
	return c.inSyncReplicas() - 1
}

// AdaptsToSlave reports whether this is a SYNC_MASTER whose settings lack inSyncReplicas.
func (c *ReplicationConfig) AdaptsToSlave() bool { return c.expectsSlave != nil }

// ExpectSlave says whether sends wait for a slave, and reports whether that is a change. It has no
// effect unless AdaptsToSlave.
func (c *ReplicationConfig) ExpectSlave(expects bool) (hasChanged bool) {
	return c.AdaptsToSlave() && c.expectsSlave.Swap(expects) != expects
}

// inSyncReplicas returns the value of that key that applies now.
func (c *ReplicationConfig) inSyncReplicas() int {
	if c.expectsSlave != nil && c.expectsSlave.Load() {
		return 2
	}
	return c.InSyncReplicas
}

// SyncStateSetMin returns the size below which the SyncStateSet does not shrink. Members are kept
// only if sends wait for them, since otherwise they would fall behind and could still be elected.
func (c *Config) SyncStateSetMin() int {
	if c.WaitsForAllReplicas() {
		return c.Copies().InSyncMin
	}
	return 1
}
