//go:build !linux

package main

import "errors"

func evictFiles(int, string) error { return errors.ErrUnsupported }
