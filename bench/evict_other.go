//go:build !linux

package bench

import "errors"

// EvictLog is supported only on Linux.
func EvictLog(int, string) error { return errors.ErrUnsupported }
