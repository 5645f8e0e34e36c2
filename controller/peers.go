package controller

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"peregrine/internal/config"
)

// A connection between controllers starts with a hello and its welcome. Each is helloMagic, a
// 16-bit length and JSON. Unless it is a probe, raft.NetworkTransport then takes over.
const helloMagic = 'R'

const mixedGroup = "peregrine's controllers cannot form a group with Apache RocketMQ's; run the same kind on all peers"

type hello struct {
	Group string   `json:"group"`
	IDs   []string `json:"ids"` // sorted
	From  string   `json:"from"`
	To    string   `json:"to"`
	Probe bool     `json:"probe"`
}

type welcome struct {
	Error    string   `json:"error,omitempty"`
	Joined   bool     `json:"joined"` // it has a Raft log
	Leader   bool     `json:"leader"`
	Position position `json:"position"`
}

func writeGreeting(w io.Writer, v any) error {
	data, _ := json.Marshal(v)
	_, err := w.Write(append(binary.BigEndian.AppendUint16([]byte{helloMagic}, uint16(len(data))), data...))
	return err
}

func readGreeting(r io.Reader, v any) error {
	var head [3]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return err
	}
	size := binary.BigEndian.Uint16(head[1:])
	if head[0] != helloMagic || size > helloBytesMax {
		return io.ErrUnexpectedEOF
	}
	data := make([]byte, size)
	if _, err := io.ReadFull(r, data); err != nil {
		return err
	}
	return json.Unmarshal(data, v)
}

// peerAddr returns the address of the controller with the id, or "".
func (c *Controller) peerAddr(id string) string {
	if i := slices.IndexFunc(c.peers, func(p config.ControllerPeer) bool { return p.ID == id }); i >= 0 {
		return c.peers[i].Addr
	}
	return ""
}

// greet connects to a peer. The connection is closed when the controller stops.
func (c *Controller) greet(id string, probe bool, timeout time.Duration) (_ net.Conn, w welcome, err error) {
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	socket, err := c.options.Security.DialSocket(ctx, c.peerAddr(id))
	if err != nil {
		return nil, w, err
	}
	raw := socket
	if secured, ok := socket.(*tls.Conn); ok {
		raw = secured.NetConn() // closing that never waits for the peer
	}
	stop := context.AfterFunc(c.ctx, func() { _ = raw.Close() })
	conn := &peerConn{Conn: socket, in: socket, close: func() { stop(); _ = raw.Close() }}
	_ = conn.SetDeadline(time.Now().Add(timeout))
	if err = writeGreeting(conn, hello{c.options.Config.ControllerDLegerGroup, c.ids, c.self, id, probe}); err == nil {
		err = readGreeting(conn, &w)
	}
	switch {
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, syscall.ECONNRESET):
		err = fmt.Errorf("it closed the connection; check its log, and note that %s", mixedGroup)
	case err == nil && w.Error != "":
		err = fmt.Errorf("%.500s", w.Error)
	case err == nil && !probe && !w.Joined:
		err = errors.New("it has not joined the group yet")
	}
	if err != nil || probe {
		_ = conn.Close()
		return nil, w, err
	}
	return conn, w, nil
}

// servePeer answers a hello, hands the connection to Raft and waits for its end.
func (c *Controller) servePeer(from *conn, socket net.Conn, in io.Reader) {
	var h hello
	if readGreeting(in, &h) != nil {
		return
	}
	var w welcome
	if err := c.checkHello(h, from.ip()); err != nil {
		c.warnRarely("rejected a controller", "remote", from.remote, "err", err)
		w.Error = err.Error()
	} else if r := c.raft.Load(); r != nil {
		w = welcome{Joined: true, Leader: r.State() == raft.Leader, Position: c.floor.max(positionOf(r))}
	}
	if writeGreeting(socket, w) != nil || h.Probe || !w.Joined {
		return
	}
	_ = socket.SetDeadline(time.Time{})
	from.essential.Store(true)
	c.mu.Lock()
	c.peerConns[h.From] = append(c.peerConns[h.From], from)
	if len(c.peerConns[h.From]) > peerConnectionsMax {
		_ = c.peerConns[h.From][0].socket.Close() // probably left behind by a partition
		c.peerConns[h.From] = c.peerConns[h.From][1:]
	}
	c.mu.Unlock()
	ended := make(chan struct{})
	select {
	case c.accepted <- &peerConn{Conn: socket, in: in, close: sync.OnceFunc(func() { close(ended) })}:
		select {
		case <-ended:
		case <-c.ctx.Done():
		}
	case <-c.ctx.Done():
	}
	_ = from.socket.Close()
	c.mu.Lock()
	c.peerConns[h.From] = slices.DeleteFunc(c.peerConns[h.From], func(other *conn) bool { return other == from })
	c.mu.Unlock()
	c.suspect(h.From)
}

func (c *Controller) checkHello(h hello, remote netip.Addr) error {
	if !c.mayUseRaft(h.From, remote) {
		return fmt.Errorf("%s is not the address of controller %.130q; correct controllerDLegerPeers, or list it in "+
			"peregrine.controllerAllow", remote, h.From)
	}
	group := c.options.Config.ControllerDLegerGroup
	if h.Group != group || !slices.Equal(h.IDs, c.ids) || h.To != c.self || h.From == c.self {
		return fmt.Errorf("the configurations differ: this is %s of group %s with the peers %v", c.self, group, c.ids)
	}
	return nil
}

// mayUseRaft reports whether the peer with the id may connect from ip. Raft trusts its input, so
// unless peregrine.controllerAllow has already decided, it has to be the peer's own address.
func (c *Controller) mayUseRaft(id string, ip netip.Addr) bool {
	host, _, err := net.SplitHostPort(c.peerAddr(id))
	if err != nil || len(c.allowed) > 0 {
		return err == nil
	}
	ctx, cancel := context.WithTimeout(c.ctx, ioTimeout)
	defer cancel()
	addrs, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	return slices.ContainsFunc(addrs, func(a netip.Addr) bool { return a.Unmap().WithZone("") == ip || a.IsLoopback() && ip.IsLoopback() })
}

// suspect starts an election at once if the peer was the leader and is gone. Raft by itself would
// wait for its timeout. The survivors take turns, so as not to split the vote.
func (c *Controller) suspect(id string) {
	if c.Status().LeaderID != id || !c.suspecting.CompareAndSwap(false, true) {
		return
	}
	defer c.suspecting.Store(false)
	if _, w, _ := c.greet(id, true, campaignGap); w.Leader {
		return
	}
	turn := slices.Index(c.ids, c.self)
	if id < c.self {
		turn--
	}
	if sleep(c.ctx, time.Duration(turn)*campaignGap) {
		if leader := c.Status().LeaderID; leader == id || leader == "" {
			c.campaign()
		}
	}
}

// campaign makes Raft start an election as if the leader had handed over to this controller. The
// others then vote even if they still believe in that leader.
func (c *Controller) campaign() {
	select {
	case c.transport.requests <- raft.RPC{RespChan: make(chan raft.RPCResponse, 1),
		Command: &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}}:
	case <-c.ctx.Done():
	}
}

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

func (s stream) Dial(id raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	conn, _, err := s.c.greet(string(id), false, timeout)
	return conn, err
}

// transport adds the floor and steady retries to Raft's own transport.
type transport struct {
	*raft.NetworkTransport
	c        *Controller
	requests chan raft.RPC
}

func (t *transport) Consumer() <-chan raft.RPC { return t.requests }

// filter passes on the requests that the floor permits.
func (t *transport) filter() {
	for floor := t.c.floor; ; {
		var rpc raft.RPC
		select {
		case rpc = <-t.NetworkTransport.Consumer():
		case <-t.c.ctx.Done():
			return
		}
		var denial any
		switch r := rpc.Command.(type) {
		case *raft.RequestVoteRequest:
			if !floor.mayVote(position{r.Term, r.LastLogTerm, r.LastLogIndex}) {
				denial = &raft.RequestVoteResponse{Term: floor.Term + 1}
			}
		case *raft.RequestPreVoteRequest:
			if !floor.mayVote(position{r.Term, r.LastLogTerm, r.LastLogIndex}) {
				denial = &raft.RequestPreVoteResponse{Term: floor.Term + 1}
			}
		case *raft.AppendEntriesRequest:
			if r.Term < floor.Term {
				denial = &raft.AppendEntriesResponse{Term: floor.Term}
			}
		case *raft.InstallSnapshotRequest:
			if r.Term < floor.Term {
				_, _ = io.Copy(io.Discard, rpc.Reader)
				denial = &raft.InstallSnapshotResponse{Term: floor.Term}
			}
		}
		if denial != nil {
			rpc.Respond(denial, nil)
			continue
		}
		select {
		case t.requests <- rpc:
		case <-t.c.ctx.Done():
			return
		}
	}
}

// RequestVote counts an unreachable peer as a vote against. A controller whose own log is below the
// floor asks for none, since it could not vote for itself.
func (t *transport) RequestVote(
	id raft.ServerID, to raft.ServerAddress, r *raft.RequestVoteRequest, response *raft.RequestVoteResponse,
) error {
	if !t.c.floor.mayVote(position{r.Term, r.LastLogTerm, r.LastLogIndex}) ||
		!t.ask(id, func() error { return t.NetworkTransport.RequestVote(id, to, r, response) }) {
		*response = raft.RequestVoteResponse{Term: r.Term}
	}
	return nil
}

// RequestPreVote is like RequestVote.
func (t *transport) RequestPreVote(
	id raft.ServerID, to raft.ServerAddress, r *raft.RequestPreVoteRequest, response *raft.RequestPreVoteResponse,
) error {
	if !t.c.floor.mayVote(position{r.Term, r.LastLogTerm, r.LastLogIndex}) ||
		!t.ask(id, func() error { return t.NetworkTransport.RequestPreVote(id, to, r, response) }) {
		*response = raft.RequestPreVoteResponse{Term: r.Term}
	}
	return nil
}

// ask reports whether request succeeds. It tries again after a quick failure: the connections in
// the pool have been idle since the last election, and the peer may have restarted since.
func (t *transport) ask(id raft.ServerID, request func() error) bool {
	began, err := time.Now(), request()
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
	for {
		err := t.NetworkTransport.AppendEntries(id, to, r, response)
		if t.reached(id, err) || !sleep(t.c.ctx, retryGap) {
			return err
		}
		if s := t.c.Status(); !s.Leader || s.Term != r.Term {
			return err
		}
	}
}

// reached reports whether err is nil, and logs when that changes for the peer.
func (t *transport) reached(id raft.ServerID, err error) bool {
	c := t.c
	c.mu.Lock()
	defer c.mu.Unlock()
	if failed := err != nil; failed != c.unreachable[id] && c.ctx.Err() == nil {
		c.unreachable[id] = failed
		if failed {
			c.logger.Warn("cannot reach a controller", "id", id, "err", err)
		} else {
			c.logger.Info("reached a controller again", "id", id)
		}
	}
	return err == nil
}
