package bench

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/panjf2000/gnet/v2"

	"peregrine/internal/sysio"
)

// groupCommit is the least that a server does which syncs before it answers: requests are copied into a file, over blocks that hold data already, and their answers
// wait for a sync that covers them, one sync after the other. What the load generator reaches against it is what device, kernel and event loop allow together with so
// many in flight.
type groupCommit struct {
	mapping sysio.Mapping // written round and round
	data    []byte        // of mapping
	wake    chan struct{} // capacity 1
	synced  atomic.Int64  // of the bytes ever appended

	mu      sync.Mutex // guards what follows
	wrote   int64      // bytes ever appended
	waiting []gnet.Conn
}

// heldAnswers are those of one turn of the event loop.
type heldAnswers struct {
	due   int64 // they may go when so much is synced
	bytes int
}

// withGroupCommit gives use a running groupCommit with a file in dir, which is removed afterwards; nil if dir is empty. The first failed sync ends it, and the context
// that use gets.
func withGroupCommit(ctx context.Context, dir string, use func(context.Context, *groupCommit) error) error {
	if dir == "" {
		return use(ctx, nil)
	}
	var served error // not the file's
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

// newGroupCommit writes all blocks of the file, so that later writes change no metadata. In small pieces: a sync writes a whole folio of the page cache, which is as
// large as the write that made it.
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
	// While the server waits for its turn the kernel may drop the pages, and would read them back in large folios. Wishes, both.
	_ = m.AdviseRandom(0, size)
	_ = m.Lock(0, size)
	return &groupCommit{mapping: m, data: m.Bytes(), wake: make(chan struct{}, 1)}, nil
}

// append copies the requests of one turn of c, whose answers are the last bytes of state.out, and has c woken once they are synced.
func (g *groupCommit) append(c gnet.Conn, state *ceilingConn, requests []byte) {
	g.mu.Lock()
	copied := copy(g.data[g.wrote%int64(len(g.data)):], requests)
	copy(g.data, requests[copied:])
	g.wrote += int64(len(requests))
	due := g.wrote
	g.waiting = append(g.waiting, c)
	g.mu.Unlock()
	answers := len(state.out)
	for _, h := range state.held {
		answers -= h.bytes
	}
	state.held = append(state.held, heldAnswers{due, answers})
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// release tells how many bytes of answers may go, and forgets them: all that do not wait, or those whose sends are synced.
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

// run syncs what was appended, until ctx ends.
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
		woken, g.waiting = g.waiting, woken[:0]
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
				_ = c.Wake(nil) // one that is gone needs no answer
			}
		}
	}
}
