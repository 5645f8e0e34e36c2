package pop

import (
	"errors"
	"maps"
	"path/filepath"

	"peregrine/internal/sysio"
)

// A slave keeps no POP state in memory. It stores its master's snapshot, from which Recover replays
// the log when the slave is promoted.

// SnapshotBody returns the current state for a slave, in the format of the snapshot file. It refers
// to the log up to its end at the time of the return.
func (s *Service) SnapshotBody() []byte { return s.snapshot(trustHigher).encode() }

// Mirror stores a master's SnapshotBody, once the log that it refers to is durable. nil means that
// the master is Apache RocketMQ, whose state Recover then takes from the log. Recover must not have
// been called yet.
func (s *Service) Mirror(body []byte) error {
	s.file.mu.Lock()
	defer s.file.mu.Unlock()

	// Apache's checkpoints arrive in the timer queue. This directory makes hasApacheTimers true, so
	// that Recover reads them, even if the slave restarts first.
	if body == nil {
		return s.o.FS.MkdirAll(filepath.Join(s.o.Config.StorePathRootDir, timerLogName), sysio.DirMode)
	}
	return s.file.mirror(body)
}

// Mirror replaces the modes by those in a master's response body for GET_ALL_MESSAGE_REQUEST_MODE.
func (m *Modes) Mirror(body []byte) error {
	modes, size, err := parseModes(body)
	if err != nil {
		return errors.Join(errors.New("invalid request modes"), err)
	}

	// The master is polled, and the file should be written only after a change.
	m.mu.Lock()
	if !maps.Equal(modes, m.modes) {
		m.modes = modes
		m.bytes = size
		m.generation++
	}
	m.mu.Unlock()
	return m.save()
}
