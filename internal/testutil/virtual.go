package testutil

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/internal/sysio"
	"peregrine/internal/sysio/memnet"
)

// networks has the network of each test that runs in virtual time.
var networks sync.Map

// InVirtualTime runs a test whose servers and clients share a network in memory. Its clock moves
// only when all of them wait, so a sleep takes no time, and everything that is due has happened
// when it ends. A timeout cannot expire because the machine is busy.
//
// The clock stands still while a goroutine waits for a mutex. So the test must not hold one of a
// server's locks across a sleep. It cannot have subtests.
func InVirtualTime(t *testing.T, run func(t *testing.T)) {
	present := time.Now().Round(0).Add(time.Second)
	synctest.Test(t, func(t *testing.T) {
		// The virtual clock begins in the year 2000, but the broker counts from the start of the
		// process.
		time.Sleep(time.Until(present))
		networks.Store(t, new(memnet.Network).Host("127.0.0.1"))
		t.Cleanup(func() { networks.Delete(t) })
		run(t)
	})
}

// NetworkOf returns nil for a test that has real sockets.
func NetworkOf(t testing.TB) sysio.Network {
	found, _ := networks.Load(t)
	network, _ := found.(sysio.Network)
	return network
}
