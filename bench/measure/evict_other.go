//go:build !linux

package measure

import "errors"

// EvictLog is supported only on Linux.
func EvictLog(int, string) error { return errors.ErrUnsupported }

// EvictFile fails like EvictLog.
func EvictFile(pid int, name string, _ int) error { return EvictLog(pid, name) }
