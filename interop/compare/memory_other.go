//go:build !linux

package main

import "errors"

func evictLog(int, string) error { return errors.ErrUnsupported }
func touchMemory(int) error      { return nil }
