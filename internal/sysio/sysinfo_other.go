//go:build !linux || portable

package sysio

import (
	"errors"
	"time"
)

// These values come from /proc on Linux. Elsewhere callers fall back to their defaults.

func PhysicalMemory() (int64, error) { return 0, errors.ErrUnsupported }

func MemAvailable() (int64, error) { return 0, errors.ErrUnsupported }

func RssAnonOf(int) (int64, error) { return 0, errors.ErrUnsupported }

func CPUOf(int) (time.Duration, error) { return 0, errors.ErrUnsupported }

func DeviceCounts(string) (operations, bytes int64, _ error) { return 0, 0, errors.ErrUnsupported }

func ListensOn(int, uint16) (bool, error) { return false, errors.ErrUnsupported }

func BootID() (string, error) { return "", errors.ErrUnsupported }

func DirtyLimits() (background, throttle int64, err error) { return 0, 0, errors.ErrUnsupported }

func (*ThreadMeter) Read() ThreadUsage { return ThreadUsage{} }

func (*ThreadMeter) HasMoved() bool { return false }

func (*ThreadMeter) Close() {}

func ThrottledTime() time.Duration { return 0 }

func StolenTime() time.Duration { return 0 }
