package ha

import (
	"context"
	"path/filepath"
	"slices"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/sysio"
)

// hadSlavePath returns the path of an empty file that marks the store of a SYNC_MASTER that has had
// a slave. Without the mark, a master that restarts while its slave is down would acknowledge
// single copies. The mark describes this node and not its log, so it is no record in the log.
func hadSlavePath(c *config.Config) string {
	return filepath.Join(c.StorePathRootDir, "peregrine.hadSlave")
}

// RecallSlave calls c.ExpectSlave if an earlier run has had a slave. Call it before the engine is
// built, so that even the first send waits.
func RecallSlave(fsys sysio.FS, c *config.Config) error {
	_, err := fsys.Stat(hadSlavePath(c))
	if err == nil {
		c.ExpectSlave(true)
	}
	return sysio.IgnoreMissing(err)
}

// firstSlave is what a SYNC_MASTER without inSyncReplicas knows about its first slave.
type firstSlave struct {
	hasHad bool // a slave has had a whole copy; see hadSlavePath
	// completedBy is the connection that has set hasHad in this run, or nil.
	completedBy *sender
	// absentSince is since when a name server has listed a slave that is not connected, or zero.
	absentSince time.Time
}

// isExpected reports whether sends must wait for a slave. A slave that makes its first copy does
// not count, because it may need hours, and no send would succeed during that time. A slave that
// cannot connect at all does count. Its operator believes that every message has two copies.
func (f firstSlave) isExpected(now time.Time) bool {
	return f.hasHad || (!f.absentSince.IsZero() && now.Sub(f.absentSince) >= connectWait)
}

// expectFirstSlave follows a change of the slaves. near is a slave that is near the end of the log,
// or nil. The caller holds mu.
func (m *Master) expectFirstSlave(near *sender) {
	f := &m.first
	if c := f.completedBy; c != nil && !slices.Contains(m.conns, c) {
		f.completedBy = nil
		// A new slave closes its connection to install its snapshot, and is complete only then.
		if near == nil && m.hasBegunWithSnapshot(c) {
			m.markSlave(false)
		}
	}
	if near != nil && !f.hasHad {
		f.completedBy = near
		m.markSlave(true)
	}
	if m.hasSlaveConnection() {
		f.absentSince = time.Time{}
	}

	isExpected := f.isExpected(time.Now())
	switch {
	case !m.Config.ExpectSlave(isExpected):
	case !isExpected:
		m.gate.ReleaseSlaves()
	case f.hasHad:
		m.gate.RequireSlaves()
		m.Logger.Info("sends wait for a slave from now on", "hint", "if the slave is ever removed for good, set inSyncReplicas=1")
	default:
		m.gate.RequireSlaves()
		m.Logger.Error("a slave has registered but does not connect, so sends get SLAVE_NOT_AVAILABLE", "haAddress", m.Listener.Addr(),
			"hint", "let the slave reach brokerIP2 and haListenPort, and see its log; or set inSyncReplicas=1")
	}
}

// hasBegunWithSnapshot does not count a later snapshot, which may be that of another slave.
func (m *Master) hasBegunWithSnapshot(c *sender) bool {
	if m.LastSnapshot == nil {
		return false
	}
	after := m.LastSnapshot().Sub(c.since)
	return after >= 0 && after < connectWait
}

func (m *Master) hasSlaveConnection() bool {
	return slices.ContainsFunc(m.conns, func(c *sender) bool { return c.started })
}

// markSlave writes or removes the mark for RecallSlave. The caller holds mu.
func (m *Master) markSlave(hasHad bool) {
	m.first.hasHad = hasHad
	var err error
	if hasHad {
		err = sysio.AtomicWriteFile(m.FS, hadSlavePath(m.Config), nil, false)
	} else {
		err = m.FS.Remove(hadSlavePath(m.Config))
	}
	if err != nil {
		m.Logger.Warn("after a restart, the master will not know whether it has a slave", "err", err, "hint", "set inSyncReplicas")
	}
}

// watchRegistrations notices a first slave that cannot reach the HA port, as behind a firewall.
func (m *Master) watchRegistrations(ctx context.Context) {
	for loop.Sleep(ctx, registrationPoll) {
		m.mu.Lock()
		mustAsk := !m.first.hasHad && !m.hasSlaveConnection()
		m.mu.Unlock()
		if !mustAsk {
			continue
		}
		isRegistered, err := m.HasRegisteredSlave()
		m.mu.Lock()
		switch {
		case err != nil: // no name server responds, so the last answer stays
		case !isRegistered:
			m.first.absentSince = time.Time{}
		case m.first.absentSince.IsZero():
			m.first.absentSince = time.Now()
		}
		m.countSlaves()
		m.mu.Unlock()
	}
}
