package bench

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/panjf2000/gnet/v2"

	"peregrine/internal/sysio"
)

// groupCommit is a minimal SYNC_FLUSH implementation. It copies requests into a prewritten file and
// holds their responses until a sync covers them. It shows the throughput that the device, kernel
// and event loop allow.
type groupCommit struct {
	mapping sysio.Mapping // used as a ring
	data    []byte        // the mapped bytes
	wake    chan struct{} // capacity 1
	synced  atomic.Int64  // total bytes synced

	mu      sync.Mutex // guards the fields below
	wrote   int64      // total bytes appended
	waiting []gnet.Conn
}

// heldResponses describes the responses to one read.
type heldResponses struct {
	due   int64 // released when synced reaches this value
	bytes int
}

// withGroupCommit calls use with a running groupCommit on a temporary file in dir, or with nil if
// dir is empty. A failed sync cancels the context passed to use.
func withGroupCommit(ctx context.Context, dir string, use func(context.Context, *groupCommit) error) error {
	if dir == "" {
		return use(ctx, nil)
	}
	var served error // kept separate so that it is not reported as a file error
	err := withProbeFile(dir, func(f sysio.File) error {
		g, err := newGroupCommit(f, probeWrites*probeWriteBytes)
		if err != nil {
			return err
		}
		defer g.mapping.Unmap()
		ctx, cancel := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() {
			defer cancel()
			ended <- g.run(ctx)
		}()
		served = use(ctx, g)
		cancel()
		return <-ended
	})
	return errors.Join(err, served)
}

// newGroupCommit prewrites the file, so that later syncs change no metadata. It uses small writes
// because folios take the size of the write that created them, and a sync writes whole folios.
func newGroupCommit(f sysio.File, size int64) (*groupCommit, error) {
	block := filler(probeSyncBytes)
	for at := int64(0); at < size; at += probeSyncBytes {
		if _, err := f.WriteAt(block, at); err != nil {
			return nil, err
		}
	}
	if err := f.Datasync(); err != nil {
		return nil, err
	}
	m, err := f.Map(size)
	if err != nil {
		return nil, err
	}
	// Best effort: if the kernel evicted the pages while idle, it would read them back as large
	// folios.
	_ = m.AdviseRandom(0, size)
	_ = m.Lock(0, size)
	return &groupCommit{mapping: m, data: m.Bytes(), wake: make(chan struct{}, 1)}, nil
}

// append stores requests, holds the responses at the end of state.out, and wakes c after the next
// sync.
func (g *groupCommit) append(c gnet.Conn, state *ceilingConn, requests []byte) {
	g.mu.Lock()
	copied := copy(g.data[g.wrote%int64(len(g.data)):], requests)
	copy(g.data, requests[copied:])
	g.wrote += int64(len(requests))
	due := g.wrote
	g.waiting = append(g.waiting, c)
	g.mu.Unlock()
	responses := len(state.out)
	for _, h := range state.held {
		responses -= h.bytes
	}
	state.held = append(state.held, heldResponses{due, responses})
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// release returns the number of bytes at the start of state.out that may be sent, and stops
// tracking them.
func (g *groupCommit) release(state *ceilingConn) (bytes int) {
	if len(state.held) == 0 {
		return len(state.out)
	}
	synced, n := g.synced.Load(), 0
	for n < len(state.held) && state.held[n].due <= synced {
		bytes += state.held[n].bytes
		n++
	}
	state.held = state.held[:copy(state.held, state.held[n:])]
	return bytes
}

// run syncs appended data until ctx ends.
func (g *groupCommit) run(ctx context.Context) error {
	var woken []gnet.Conn
	size := int64(len(g.data))
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-g.wake:
		}
		g.mu.Lock()
		from, to := g.synced.Load(), g.wrote
		woken = woken[:0]
		woken, g.waiting = g.waiting, woken
		g.mu.Unlock()
		for from < to {
			n := min(to-from, size-from%size)
			if err := g.mapping.SyncRange(from%size, n); err != nil {
				return err
			}
			from += n
		}
		g.synced.Store(to)
		for i, c := range woken {
			if i == 0 || c != woken[i-1] {
				_ = c.Wake(nil) // fails only for a closed connection
			}
		}
	}
}
