package budget

import (
	"sync"

	"peregrine/internal/sysio"
)

// Memory holds limits in bytes of heap.
type Memory struct {
	Go       int64 // the soft limit of the Go runtime, and the sum of the next two
	Requests int64
	State    int64

	Undivided bool // see account.Shares.Undivided

	// Ceilings lets a test reach the limit of one kind with little input. Zeros change nothing.
	Ceilings [kindCount]int64
}

// Divide returns the limits of a process that may use total bytes.
func Divide(total int64) Memory {
	half := total / 8 * 3 // a quarter is left for the page cache and socket buffers
	return Memory{Go: 2 * half, Requests: half, State: half}
}

// WithRoomFor returns m with a ledger of requests that is large enough for a message of the given
// size, which must pass however small the container is. Only then do the ledgers exceed Go.
func (m Memory) WithRoomFor(messageBytes int64) Memory {
	const headerBytes = 256 << 10
	m.Requests = max(m.Requests, 2*kinds[Jobs].copies*(messageBytes+headerBytes))
	return m
}

// Items returns how many items one request may expand to, such as the messages of a batch or the
// queues in a response. Each takes several hundred bytes, on every worker at once.
func (m Memory) Items() int { return int(min(m.Go/75*14, 256<<20) >> 11) }

// CacheSizes are the sizes of the store's caches and write buffers, in bytes. No client holds
// these: they drop or write out their content by themselves. A broker charges them once, as Caches.
type CacheSizes struct {
	QueueUnits int64 // the queues' newest units
	Timers     int64 // timer messages that are not yet in a file
	Batches    int64 // batch records that are being read message by message
	Tier       int64 // each of the tier's cache, the log that is being uploaded, and other transfers
}

// Caches returns the sizes that suit m.
func (m Memory) Caches() CacheSizes {
	return CacheSizes{
		QueueUnits: min(m.State/10, 256<<20),
		Timers:     min(m.State/40, 16<<20),
		Batches:    min(m.State/16, 32<<20),
		Tier:       min(max(m.State/32, 8<<20), 128<<20),
	}
}

// Sum returns the memory of a store with or without a tier.
func (c CacheSizes) Sum(hasTier bool) int64 {
	sum := c.QueueUnits + c.Timers + c.Batches
	if hasTier {
		sum += 3 * c.Tier
	}
	return sum
}

// TotalMemory returns the cgroup's memory limit or, without one, the machine's memory, in bytes.
// Where neither is known it assumes 2 GiB.
var TotalMemory = sync.OnceValue(func() int64 {
	total, err := sysio.PhysicalMemory()
	if err != nil {
		return 2 << 30
	}
	return total
})

// Process returns the limits for TotalMemory.
var Process = sync.OnceValue(func() Memory { return Divide(TotalMemory()) })
