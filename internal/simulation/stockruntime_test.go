//go:build !simulation

package simulation

import "testing"

// changedRuntime is false with Go's own runtime. Disks are then instant, no goroutine is held up
// at a lock, and a seed need not repeat.
const changedRuntime = false

const garbageSetting = "GOGC=400"

func seedRuntime(*testing.T, uint64) {}

func callers() callStack { return callStack{} }

func onLock(func(uintptr)) {}
