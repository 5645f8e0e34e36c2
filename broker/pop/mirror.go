package pop

import (
	"errors"
	"maps"
	"path/filepath"

	"peregrine/internal/sysio"
)

// FollowApache notes that the master is polled. If it is Apache RocketMQ, its checkpoints arrive in
// the timer queue. This directory makes hasApacheTimers true, so that Recover reads them, even if
// the slave restarts first.
func (s *Service) FollowApache() error {
	return s.o.FS.MkdirAll(filepath.Join(s.o.Config.StorePathRootDir, timerLogName), sysio.DirMode)
}

// Mirror replaces the modes by those in a master's response body for GET_ALL_MESSAGE_REQUEST_MODE.
func (m *Modes) Mirror(body []byte) error {
	modes, err := parseModes(body)
	if err != nil {
		return errors.Join(errors.New("invalid request modes"), err)
	}

	// The master is polled, and the file should be written only after a change.
	m.mu.Lock()
	if !maps.Equal(modes, m.modes) {
		m.modes = modes
		m.file.Touch()
	}
	m.mu.Unlock()
	return nil
}
