package generator

import (
	"context"
	"runtime"
	"runtime/debug"
	"time"

	"peregrine/bench/report"
)

// IsolateThreads keeps the Go runtime from making the other streams wait for a neighbour's threads,
// which the kernel may leave without a core for a long time. Each such thread occupies one of
// GOMAXPROCS, and a garbage collection has to stop them all. A child process would need none of
// this, but the broker's binary must not be able to start a process.
func IsolateThreads() (restore func()) {
	const applicationThreads = 2
	const uncollectedBytesMax = 1 << 30 // at which garbage is collected even during a run
	runtime.GC()
	procs := runtime.GOMAXPROCS(2*runtime.GOMAXPROCS(0) + applicationThreads)
	limit := debug.SetMemoryLimit(min(debug.SetMemoryLimit(-1), uncollectedBytesMax))
	percent := debug.SetGCPercent(-1)
	return func() {
		debug.SetGCPercent(percent)
		debug.SetMemoryLimit(limit)
		runtime.GOMAXPROCS(procs)
	}
}

// ShakeHands opens and closes TLS connections to the broker of a stream, for as long as the stream
// runs. It needs a goroutine of its own, whose thread it gives the lowest priority.
func ShakeHands(ctx context.Context, stream *Options) (load report.NeighbourLoad) {
	const handshakeGap = 5 * time.Millisecond
	runtime.LockOSThread()
	lowerThreadPriority()
	security := withAnyCertificate(stream.Security)
	length := stream.Warmup + stream.Duration
	completed := 0
	for load.Began = time.Now(); time.Since(load.Began) < length && ctx.Err() == nil; time.Sleep(handshakeGap) {
		dialing, cancel := context.WithTimeout(ctx, connectTimeout)
		socket, err := security.DialSocket(dialing, stream.Addr)
		cancel()
		if err != nil {
			load.Errors++
			load.Remark = err.Error()
			continue
		}
		completed++
		_ = socket.Close()
	}
	load.Until = time.Now()
	load.Rate = float64(completed) / length.Seconds()
	return load
}
