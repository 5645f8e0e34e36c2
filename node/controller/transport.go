package controller

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/internal/loop"
)

// peerConn is a connection between controllers. It bounds the bytes that are read between two
// writes, which is one request or response.
type peerConn struct {
	net.Conn
	in       io.Reader
	close    func()
	received int
}

func (p *peerConn) Read(b []byte) (int, error) {
	if p.received > raftBytesMax {
		// Raft's decoder has no limit of its own.
		return 0, fmt.Errorf("a Raft message exceeds %d bytes", raftBytesMax)
	}
	n, err := p.in.Read(b)
	p.received += n
	if errors.Is(err, syscall.ECONNRESET) || errors.Is(err, net.ErrClosed) {
		err = io.EOF // which Raft does not log
	}
	return n, err
}

func (p *peerConn) Write(b []byte) (int, error) {
	p.received = 0
	return p.Conn.Write(b)
}

func (p *peerConn) Close() error {
	p.close()
	return nil
}

// stream implements raft.StreamLayer. For Raft, the address of a controller is its id, so that
// addresses can change in the configuration.
type stream struct {
	c      *Controller
	closed chan struct{}
}

func (s stream) Accept() (net.Conn, error) {
	select {
	case conn := <-s.c.accepted:
		return conn, nil
	case <-s.closed:
		return nil, net.ErrClosed
	}
}

func (s stream) Close() error {
	close(s.closed)
	return nil
}

func (s stream) Addr() net.Addr { return &net.UnixAddr{Name: s.c.self} }

// ServerAddr implements raft.ServerAddressProvider, so that Dial gets the id of every member.
func (stream) ServerAddr(id raft.ServerID) (raft.ServerAddress, error) {
	return raft.ServerAddress(id), nil
}

func (s stream) Dial(id raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	conn, _, err := s.c.greet(string(id), false, timeout)
	return conn, err
}

// transport wraps Raft's own transport. It retries failed requests without backing off, and keeps a
// controller that began with an empty directory from contradicting the votes and acknowledgements
// that it may have forgotten; see position.
type transport struct {
	*raft.NetworkTransport
	c        *Controller
	requests chan raft.RPC
}

func (c *Controller) newTransport() *transport {
	network := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: stream{c, make(chan struct{})}, Logger: c.raftLogger, Timeout: ioTimeout, MaxPool: idleConnectionsMax,
		MaxRPCsInFlight:         1, // pipelined requests would bypass our AppendEntries
		ServerAddressProvider:   stream{},
		MsgpackUseNewTimeFormat: true,
	})
	return &transport{NetworkTransport: network, c: c, requests: make(chan raft.RPC)}
}

func (t *transport) Consumer() <-chan raft.RPC { return t.requests }

// filter passes incoming requests on to Raft. It refuses invalid requests, and those that could
// contradict what this controller may have promised before it lost its directory; see
// position.deny.
func (t *transport) filter(ctx context.Context) {
	for {
		var rpc raft.RPC
		select {
		case rpc = <-t.NetworkTransport.Consumer():
		case <-ctx.Done():
			return
		}
		if !t.isValid(&rpc) {
			continue
		}
		if denial := t.c.floor.deny(rpc); denial != nil {
			rpc.Respond(denial, nil)
			continue
		}
		select {
		case t.requests <- rpc:
		case <-ctx.Done():
			return
		}
	}
}

// deny returns the negative response to a Raft request that a controller must refuse because it may
// have forgotten its earlier votes and entries, or nil if the request is allowed. p is the
// controller's floor, the highest position of its peers when it joined. The response carries a term
// that is high enough for the floor, so that an outdated leader steps down and a candidate tries
// again in a later term.
func (p position) deny(rpc raft.RPC) any {
	switch r := rpc.Command.(type) {
	case *raft.RequestVoteRequest:
		if !p.mayVote(position{r.Term, r.LastLogTerm, r.LastLogIndex}) {
			return &raft.RequestVoteResponse{Term: p.Term + 1}
		}
	case *raft.RequestPreVoteRequest:
		if !p.mayVote(position{r.Term, r.LastLogTerm, r.LastLogIndex}) {
			return &raft.RequestPreVoteResponse{Term: p.Term + 1}
		}
	case *raft.AppendEntriesRequest:
		// A leader from a term before the floor has been replaced. This controller may even have
		// voted for the successor before it lost its directory. With its acknowledgement, the old
		// leader could reach a majority and overwrite the entries of the successor.
		if r.Term < p.Term {
			return &raft.AppendEntriesResponse{Term: p.Term}
		}
	case *raft.InstallSnapshotRequest:
		if r.Term < p.Term {
			return &raft.InstallSnapshotResponse{Term: p.Term}
		}
	}
	return nil
}

// RequestVote asks a peer for its vote, and counts an unreachable peer as a vote against. A
// controller asks for no votes while its log lacks entries that its peers had when it joined (its
// floor), since it could not vote for itself.
func (t *transport) RequestVote(
	id raft.ServerID, to raft.ServerAddress, r *raft.RequestVoteRequest, response *raft.RequestVoteResponse,
) error {
	if !t.c.floor.mayVote(position{r.Term, r.LastLogTerm, r.LastLogIndex}) || !t.c.store.mayLead() ||
		!t.ask(id, func() error { return t.NetworkTransport.RequestVote(id, to, r, response) }) {
		*response = raft.RequestVoteResponse{Term: r.Term}
	}
	return nil
}

// RequestPreVote is like RequestVote.
func (t *transport) RequestPreVote(
	id raft.ServerID, to raft.ServerAddress, r *raft.RequestPreVoteRequest, response *raft.RequestPreVoteResponse,
) error {
	if !t.c.floor.mayVote(position{r.Term, r.LastLogTerm, r.LastLogIndex}) || !t.c.store.mayLead() ||
		!t.ask(id, func() error { return t.NetworkTransport.RequestPreVote(id, to, r, response) }) {
		*response = raft.RequestPreVoteResponse{Term: r.Term}
	}
	return nil
}

// ask reports whether request succeeds. It tries again after a quick failure: the connections in
// the pool have been idle since the last election, and the peer may have restarted since.
func (t *transport) ask(id raft.ServerID, request func() error) bool {
	began := time.Now()
	err := request()
	for i := 0; i < idleConnectionsMax && err != nil && time.Since(began) < raftTimeout; i++ {
		err = request()
	}
	return t.reached(id, err)
}

// AppendEntries retries for as long as this controller leads. After errors Raft would back off for
// up to 10 s, and a peer that has returned would not count towards a majority meanwhile.
func (t *transport) AppendEntries(
	id raft.ServerID, to raft.ServerAddress, r *raft.AppendEntriesRequest, response *raft.AppendEntriesResponse,
) error {
	// Raft's heartbeats do not need the disk. They would keep a leader in office that can commit
	// nothing, not even the election that replaces the master on the same disk.
	if t.c.store.hangs() {
		return errors.New("the disk of this controller hangs")
	}
	for {
		err := t.NetworkTransport.AppendEntries(id, to, r, response)
		if len(r.Entries) > 0 {
			t.c.behind.Store(string(id), err != nil || !response.Success)
		}
		if t.reached(id, err) || !loop.Sleep(t.c.tasks.Context(), retryGap) {
			return err
		}
		// Raft cannot interrupt this call, so the loop itself must notice that the leadership has
		// ended.
		if s := t.c.Status(); !s.Leader || s.Term != r.Term {
			return err
		}
		if _, isMember := t.c.members().find(string(id)); !isMember {
			return err
		}
	}
}

// reached reports whether err, the result of a request to the peer, is nil. It logs when the peer
// becomes unreachable or reachable again.
func (t *transport) reached(id raft.ServerID, err error) bool {
	c := t.c
	c.mu.Lock()
	defer c.mu.Unlock()
	if failed := err != nil; failed != c.unreachable[id] && !c.tasks.Stopping() {
		c.unreachable[id] = failed
		if failed {
			c.logger.Warn("cannot reach a controller", "id", id, "err", err)
		} else {
			c.logger.Info("reached a controller again", "id", id)
		}
	}
	return err == nil
}
