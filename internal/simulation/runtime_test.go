//go:build simulation

package simulation

import (
	"runtime"
	"sync"
	"testing"
	"testing/cryptotest"
)

// changedRuntime says that the test was built with the changes of package overlay.
const changedRuntime = true

// garbageSetting leaves the collections to collectGarbage.
const garbageSetting = "GOGC=off"

// seedRuntime makes the seed decide all that Go leaves to chance. Call it before the bubble begins.
func seedRuntime(t *testing.T, seed uint64) {
	cryptotest.SetGlobalRandom(t, seed)
	runtime.SeedSimulation(seed)
}

func callers() (stack callStack) {
	runtime.SimulationCallers(stack[:])
	return stack
}

// onLock calls f whenever a goroutine of the bubble is about to take a lock, or has released one.
func onLock(f func(caller uintptr)) {
	sync.AtLock = func(caller uintptr) {
		if runtime.Simulated() {
			f(caller)
		}
	}
}
