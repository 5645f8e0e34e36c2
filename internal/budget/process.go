package budget

import (
	"cmp"
	"os"
	"runtime/debug"
	"sync"

	"peregrine/internal/sysio"
)

// LimitHeap sets the Go runtime's soft memory limit to Process().Go, unless GOMEMLIMIT is set.
func LimitHeap() {
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(Process().Go)
	}
}

// Descriptors holds limits in open file descriptors.
type Descriptors struct {
	Network   int // Remoting and gRPC connections, listeners and event loops
	HTTP      int // connections to the metrics port
	FileCache int // cached queue files and unmapped log files
	MappedLog int // mapped log files
	Other     int // index and state files, evicted files still in use, outgoing connections
}

// DivideDescriptors returns the budgets of a process that may open total descriptors.
func DivideDescriptors(total uint64) Descriptors {
	n := int(min(total, 1<<24))
	d := Descriptors{
		HTTP:      min(n/32, 64),
		FileCache: min(n/5, 65536),
		MappedLog: min(n/8, 16384), // well below the kernel's default of 65,530 mappings
		Other:     min(max(n/10, 24), 1024),
	}
	d.Network = n - d.HTTP - d.FileCache - d.MappedLog - d.Other
	return d
}

// Files raises the soft RLIMIT_NOFILE to the hard limit and returns the budgets for it.
var Files = sync.OnceValue(func() Descriptors {
	total, _ := sysio.RaiseNoFile() // after an error, the old limit or 0
	return DivideDescriptors(cmp.Or(total, 1024))
})
