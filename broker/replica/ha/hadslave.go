package ha

import (
	"path/filepath"

	"peregrine/internal/config"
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
		c.ExpectSlave()
	}
	return sysio.IgnoreMissing(err)
}

// rememberSlave writes the mark for RecallSlave.
func (m *Master) rememberSlave() {
	m.Logger.Info("sends wait for a slave from now on", "hint", "if the slave is ever removed for good, set inSyncReplicas=1")
	if err := sysio.AtomicWriteFile(m.FS, hadSlavePath(m.Config), nil, false); err != nil {
		m.Logger.Warn("after a restart, sends will not wait until a slave has connected", "err", err, "hint", "set inSyncReplicas=2")
	}
}
