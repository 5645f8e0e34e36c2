//go:build !linux || portable || !(amd64 || arm64)

package sysio

import "errors"

// Open does nothing on this platform.
func (s *AsyncSyncer) Open(FS) {}

// Close does nothing on this platform.
func (s *AsyncSyncer) Close() {}

// Start always returns false on this platform.
func (s *AsyncSyncer) Start(File, int) bool { return false }

// Finish always fails on this platform, because no sync can have been started.
func (s *AsyncSyncer) Finish(bool) (hasEnded bool, err error) { return true, errors.ErrUnsupported }
