//go:build !linux || portable

package sysio

import (
	"errors"
	"time"
)

// Watchdog exists only on Linux.
type Watchdog struct{}

// StartWatchdog returns errors.ErrUnsupported.
func StartWatchdog(string, int) (*Watchdog, error) { return nil, errors.ErrUnsupported }

// Reset does nothing.
func (*Watchdog) Reset(time.Duration) {}

// Stop does nothing.
func (*Watchdog) Stop() {}
