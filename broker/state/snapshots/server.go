// Package snapshots brings a replica the state that its master has beside the log. Package
// store/snapshot has the files, the format and the installation.
//
//	server.go   a master streams its state, in the responses to GET_SNAPSHOT
//	replica.go  a slave fetches and commits it, and knows whether it lacks any
//	backup.go   any replica gives a backup its snapshot and its log
//	bases.go    any replica keeps earlier snapshots, so that a backup can reach back in time
//
// A master stores no snapshot for a slave. It reads its files while the slave asks for them, so
// sends go on, and a session costs a few chunks of memory and the descriptors of one directory.
package snapshots

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/engine"
	"peregrine/broker/tables/clients"
	"peregrine/internal/dataformat"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/store/snapshot"
	"peregrine/wire"
)

// State is the log of changes to the tables.
type State interface {
	// History names the origin of the tables, or is empty if they have none.
	History() string
	// Checkpoint saves the tables.
	Checkpoint() error
}

// Options are the dependencies of a Server and of a Replica.
type Options struct {
	Files  snapshot.Source
	Store  *store.Store
	Engine *engine.Engine
	Light  *light.Service // nil without enableLmq
	State  State
	Logger *slog.Logger
}

func (o Options) storeDir() snapshot.Dir { return snapshot.Dir{FS: o.Files.FS, Root: o.Files.Root} }

// Server sends snapshots. It has a goroutine for each, and is safe for concurrent use.
type Server struct {
	Options
	loops    *loop.Group
	instance string       // see wire.ReadLogResponseHeader
	savedAt  atomic.Int64 // see BackupTime

	bases       atomic.Pointer[[]base] // oldest first; published by the baseWriter
	corruptBase atomic.Value           // the last base that could not be read

	mu             sync.Mutex // guards the fields below; leaf
	sessions       map[clients.ConnID]*session
	lastForReplica time.Time
}

// session is one snapshot on its way to one connection.
type session struct {
	ctx      context.Context
	cancel   context.CancelFunc
	purpose  snapshot.Purpose
	baseTime message.Millis // of the base snapshot that is sent, or 0 for the present state
	chunks   chan chunk
	filled   []byte // the next chunk; owned by the session's goroutine
	next     int64  // the expected sequence number; the requests of a connection run in order
}

// chunk is a part of the stream, or the error that ends it.
type chunk struct {
	data []byte
	last bool
	err  error
}

// NewServer returns a Server. Call Stop when no more requests arrive.
func NewServer(o Options) *Server {
	return &Server{Options: o, loops: loop.NewGroup(context.Background()), instance: rand.Text(), sessions: map[clients.ConnID]*session{}}
}

// LastForReplica returns when the last snapshot for a slave was begun.
func (s *Server) LastForReplica() time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lastForReplica
}

// Stop ends all sessions.
func (s *Server) Stop() { s.loops.Stop() }

var errNoSession = errors.New("the transfer of the state snapshot has expired or lost a request, and must begin again")

// Read returns the next part of the snapshot for a connection, which is empty if it is not ready
// yet. closed ends with the connection. The caller owns data.
func (s *Server) Read(
	closed context.Context, conn clients.ConnID, p snapshot.Purpose, h wire.GetSnapshotRequestHeader,
) (data []byte, last bool, _ error) {
	c, err := s.session(closed, conn, p, h)
	if err != nil {
		return nil, false, err
	}
	c.next++
	select {
	case next := <-c.chunks:
		if next.last {
			s.forget(conn, c) // a backup may ask for its next snapshot before the goroutine has ended
		}
		return next.data, next.last, next.err
	case <-time.After(readWait):
		// The chunk is not ready. Respond without data instead of waiting longer, since the caller
		// is one of only a few workers.
		return nil, false, nil
	}
}

func (s *Server) session(
	closed context.Context, conn clients.ConnID, p snapshot.Purpose, h wire.GetSnapshotRequestHeader,
) (*session, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.sessions[conn]
	switch {
	case c != nil && c.next == h.Sequence:
		return c, nil
	case c != nil:
		// The request is out of sequence, so cancel the session. It stays in the map until its
		// goroutine has ended, so that repeated requests cannot pile up goroutines.
		c.cancel()
		return nil, errNoSession
	case h.Sequence != 0 || s.loops.Stopping():
		return nil, errNoSession
	case len(s.sessions) >= sessionsMax:
		return nil, fmt.Errorf("this broker is already sending %d snapshots of its state; try again later", sessionsMax)
	}
	c = &session{purpose: p, baseTime: message.Millis(h.BaseTime), chunks: make(chan chunk)}
	c.ctx, c.cancel = context.WithCancel(s.loops.Context())
	s.sessions[conn] = c
	if p == snapshot.ForReplica {
		s.lastForReplica = time.Now()
	}
	s.loops.Go(func(context.Context) {
		defer c.cancel()
		defer context.AfterFunc(closed, c.cancel)()
		s.serve(c)
		s.forget(conn, c)
	})
	return c, nil
}

func (s *Server) forget(conn clients.ConnID, c *session) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.sessions[conn] == c {
		delete(s.sessions, conn)
	}
}

func (s *Server) serve(c *session) {
	err := s.write(c)
	if c.ctx.Err() != nil {
		return
	}
	if err != nil {
		s.Logger.Warn("sending a snapshot failed", "err", err)
	}
	_ = c.hand(chunk{data: c.filled, last: true, err: err})
}

// Write collects the stream into chunks, and waits until the slave has asked for each.
func (c *session) Write(p []byte) (int, error) {
	c.filled = append(c.filled, p...)
	if len(c.filled) < chunkBytes {
		return len(p), c.ctx.Err()
	}
	full := chunk{data: c.filled}
	c.filled = nil
	return len(p), c.hand(full)
}

func (c *session) hand(next chunk) error {
	select {
	case c.chunks <- next:
	case <-c.ctx.Done():
	case <-time.After(idleMax):
		// The slave has stopped asking, perhaps because it is frozen. End the session, which takes
		// one of the few places and may keep deleted files open.
		c.cancel()
	}
	return c.ctx.Err()
}

// write writes the whole stream. The order matters: the files cover all that precedes From before
// they are read, and refer only to what precedes End afterwards.
func (s *Server) write(c *session) error {
	if c.baseTime != 0 && c.purpose == snapshot.ForBackup {
		return s.writeBase(c)
	}
	if s.State.History() == "" {
		return errors.New("this master is still taking over, so it cannot send a snapshot of its topics, groups and users yet; try again")
	}
	// Go on if the tables cannot be saved. A save waits for the SyncStateSet, which may have too
	// few members until this very slave has its snapshot. The older files are just as good, because
	// retention keeps the records that they lack.
	if err := s.State.Checkpoint(); err != nil {
		s.Logger.Warn("sending a snapshot with older tables", "err", err)
	}
	header, err := s.header()
	if err != nil {
		return err
	}
	w := snapshot.NewWriter(c, header)
	if err := s.Files.EachFile(c.ctx, c.purpose, w.File); err != nil {
		return err
	}
	_, err = s.finish(w)
	return err
}

// header returns the header for the files as they are from now on.
func (s *Server) header() (h snapshot.Header, err error) {
	h.History = s.State.History()
	dispatched := s.Engine.Dispatched()
	h.From = max(min(dispatched, s.Store.RetainedFrom()), s.Store.MinPhy())
	h.Version, err = dataformat.Read(s.Files.FS, s.Files.Root)
	return h, err
}

// finish writes what follows the files, and returns the end of the log that the stream needs.
func (s *Server) finish(w *snapshot.Writer) (end message.PhyOffset, _ error) {
	if err := s.writeQueues(w); err != nil {
		return 0, err
	}
	deleted := s.Store.DeletedTopics()

	// No state file reflects an unconfirmed record, so the slave has to dispatch the log only as
	// far as it is confirmed now. It must not wait for more: a newly elected master may need this
	// very slave in order to confirm the rest.
	end = s.Store.Wrote()
	confirmed := min(end, s.Store.CommitLog().ConfirmLimit())
	for topic, at := range deleted {
		_ = w.Tombstone(topic, min(at, end))
	}
	return end, w.End(confirmed, end)
}

func (s *Server) writeQueues(w *snapshot.Writer) error {
	// Collect the queues before writing any of them. A write waits for the slave, which must not
	// hold up the iteration over the store's queues.
	queues := slices.Collect(s.Store.Queues)
	for _, q := range queues {
		if next := q.Max(); next > 0 && !q.Gone() {
			_ = w.Queue(snapshot.Queue{Topic: q.Topic(), ID: q.ID(), Next: next})
		}
	}
	return s.Light.EachEnd(func(name string, next message.QueueOffset) error {
		return w.Queue(snapshot.Queue{Topic: name, Next: next, Light: true})
	})
}
