package controller

import (
	"context"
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

	"peregrine/internal/loop"
	"peregrine/internal/tlsconfig"
	"peregrine/wire/client"
)

// A connection between controllers starts with a hello and its welcome. Each is helloMagic, a
// 16-bit length and JSON. Unless it is a probe, raft.NetworkTransport then takes over.
const helloMagic = 'R'

const mixedGroup = "peregrine's controllers cannot form a group with Apache RocketMQ's; run the same kind on all peers"

type hello struct {
	Group string   `json:"group"`
	IDs   []string `json:"ids"` // origin.InitialIDs
	From  string   `json:"from"`
	To    string   `json:"to"`
	Probe bool     `json:"probe"`
	// Empty says that the sender has no Raft log yet, and is probing its peers in survey. IDs then
	// come only from its controllerDLegerPeers and may be out of date. So the receiver does not
	// compare them, but returns welcome.Origin for the sender to compare.
	Empty bool `json:"empty,omitempty"`
	// Inspect marks a probe from a leader that is about to add or remove a controller. The receiver
	// then reports the state of its log and disk in welcome.Fitness.
	Inspect bool `json:"inspect,omitempty"`
}

type welcome struct {
	Error    string   `json:"error,omitempty"`
	Joined   bool     `json:"joined"` // the responder has a Raft log
	Leader   bool     `json:"leader"`
	Position position `json:"position"`
	Origin   origin   `json:"origin,omitzero"` // with the members at Position
	Fitness  *fitness `json:"fitness,omitempty"`
}

func writeGreeting(w io.Writer, v any) error {
	data, _ := json.Marshal(v)
	head := binary.BigEndian.AppendUint16([]byte{helloMagic}, uint16(len(data)))
	_, err := w.Write(append(head, data...))
	return err
}

func readGreeting(r io.Reader, v any) error {
	var head [3]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return err
	}
	size := binary.BigEndian.Uint16(head[1:])
	if head[0] != helloMagic || size > helloBytesMax {
		// greetAt turns this error into a hint that the peer may be a controller of Apache
		// RocketMQ.
		return io.ErrUnexpectedEOF
	}
	data := make([]byte, size)
	if _, err := io.ReadFull(r, data); err != nil {
		return err
	}
	return json.Unmarshal(data, v)
}

// greet connects to the controller with the id, sends a hello and returns the answer. With probe,
// only the answer is wanted, and no connection is returned. Otherwise the connection is for Raft,
// and is closed when the controller stops.
func (c *Controller) greet(id string, probe bool, timeout time.Duration) (net.Conn, welcome, error) {
	return c.greetAt(c.peerAddr(id), hello{To: id, Probe: probe}, timeout)
}

// greetAt is greet for any address. It fills in what h says about the sender.
func (c *Controller) greetAt(addr string, h hello, timeout time.Duration) (_ net.Conn, w welcome, err error) {
	if addr == "" {
		return nil, w, errors.New("the other controller is missing in controllerDLegerPeers")
	}
	h.Group = c.options.Config.ControllerDLegerGroup
	h.From = c.self
	h.Empty = c.raft.Load() == nil
	h.IDs = c.initialIDs()
	ctx, cancel := context.WithTimeout(c.tasks.Context(), timeout)
	defer cancel()
	socket, err := c.options.Security.DialNode(ctx, addr)
	if err != nil {
		return nil, w, err
	}
	// Close the TCP connection directly, because closing a TLS connection can wait for the peer.
	raw := client.SocketOf(socket)
	// Raft's shutdown waits for its requests, and one to a frozen peer would take a whole timeout.
	stop := context.AfterFunc(c.tasks.Context(), func() { _ = raw.Close() })
	conn := &peerConn{Conn: socket, in: socket, close: func() {
		stop()
		_ = raw.Close()
	}}
	_ = conn.SetDeadline(time.Now().Add(timeout))
	if err = writeGreeting(conn, h); err == nil {
		err = readGreeting(conn, &w)
	}
	switch {
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, syscall.ECONNRESET):
		// This is how Apache RocketMQ's controller responds to a hello, and ours to a rejected
		// address.
		err = fmt.Errorf("the other controller closed the connection; check its log, and note that %s", mixedGroup)
	case err == nil && w.Error != "":
		err = fmt.Errorf("%.500s", w.Error)
	case err == nil && !h.Probe && !w.Joined:
		err = errors.New("the other controller has not joined the Raft group yet")
	case err == nil && h.Empty:
		err = errors.Join(w.Origin.Members.check(), newOrigin(w.Origin.InitialIDs).Members.check())
	}
	if err != nil || h.Probe {
		_ = conn.Close()
		return nil, w, err
	}
	return conn, w, nil
}

// servePeer answers a hello, hands the connection to Raft and waits for its end.
func (c *Controller) servePeer(from *conn, socket net.Conn, in io.Reader) {
	if c.options.Security.Peers.Required() && !from.node {
		c.logger.Warn("rejected a controller", "remote", from.remote, "err", tlsconfig.ErrNotNode)
		return
	}
	var h hello
	if readGreeting(in, &h) != nil {
		return
	}
	var w welcome
	// Load r before checkHello. Until this controller has joined, checkHello compares with
	// controllerDLegerPeers instead of the real members. If the controller joins in between, r is
	// still nil, and the connection is not passed to Raft on the strength of that check.
	r := c.raft.Load()
	if err := c.checkHello(h, from); err != nil {
		c.logger.Warn("rejected a controller", "remote", from.remote, "err", err)
		w.Error = err.Error()
	} else {
		w = c.welcome(h, r)
	}
	if writeGreeting(socket, w) != nil || h.Probe || !w.Joined {
		return
	}
	_ = socket.SetDeadline(time.Time{}) // between two followers, a connection is idle until an election
	from.essential.Store(true)
	c.addPeerConn(h.From, from)
	c.lendToRaft(socket, in)
	_ = from.socket.Close()
	c.removePeerConn(h.From, from)
	c.suspect(h.From) // the end of a connection is the first sign that the peer's process has ended
}

// welcome returns the answer to another controller's hello, which has been accepted: whether this
// controller leads, and how far its log goes. r is nil if this controller has not joined.
func (c *Controller) welcome(h hello, r *raft.Raft) (w welcome) {
	if r != nil {
		// Report at least the floor. A controller that is still copying the log has less than its
		// floor. If it reported only its log, a peer with an empty directory would get too low a
		// floor, and could vote for a candidate that lacks committed entries.
		w = welcome{Joined: true, Leader: r.State() == raft.Leader, Position: c.floor.max(positionOf(r))}
	}
	if h.Empty {
		w.Origin = origin{c.initialIDs(), c.members()}
	}
	if h.Inspect {
		w.Fitness = c.fitness()
	}
	return w
}

// addPeerConn records a Raft connection of a peer, and closes the peer's oldest connection if it
// has too many. Raft connections need this limit of their own, because they are marked essential
// and so admit never closes them.
func (c *Controller) addPeerConn(id string, added *conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	conns := append(c.peerConns[id], added)
	if len(conns) > peerConnectionsMax {
		_ = conns[0].socket.Close() // probably left behind by a partition
		conns = conns[1:]
	}
	c.peerConns[id] = conns
}

func (c *Controller) removePeerConn(id string, removed *conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.peerConns[id] = slices.DeleteFunc(c.peerConns[id], func(other *conn) bool { return other == removed })
}

// lendToRaft passes an accepted connection of a peer to Raft's transport. It returns when Raft has
// closed the connection, or the controller stops.
func (c *Controller) lendToRaft(socket net.Conn, in io.Reader) {
	stopping := c.tasks.Context().Done()
	ended := make(chan struct{})
	select {
	case c.accepted <- &peerConn{Conn: socket, in: in, close: sync.OnceFunc(func() { close(ended) })}:
	case <-stopping:
		return
	}
	select {
	case <-ended:
	case <-stopping:
	}
}

func (c *Controller) checkHello(h hello, from *conn) error {
	if err := c.checkAddress(from, "Raft"); err != nil {
		return err
	}
	isKnown := c.peerAddr(h.From) != ""
	// Two members with empty directories may be missing in each other's controllerDLegerPeers. Each
	// needs the other's answer before it can join, so answer such a probe from an unknown peer.
	bothAreEmpty := h.Probe && h.Empty && c.raft.Load() == nil
	if !isKnown && !bothAreEmpty {
		return fmt.Errorf("%s does not know this peer: %w", c.self, notMember(h.From))
	}
	if isKnown && !c.mayUseRaft(h.From, from) {
		return fmt.Errorf("%s is not the address of controller %.130q; correct controllerDLegerPeers, or list it in "+
			"peregrine.controllerAllow", from.ip(), h.From)
	}
	group := c.options.Config.ControllerDLegerGroup
	// An empty controller cannot know with which members its group began.
	eitherIsEmpty := h.Empty || (h.Inspect && c.raft.Load() == nil)
	idsAgree := slices.Equal(h.IDs, c.initialIDs()) || (h.Probe && eitherIsEmpty)
	// Raft knows peers only by their ids. With a wrong address in one file, a controller could be
	// counted twice, or vote in another group.
	otherGroup := h.Group != group || !idsAgree
	misaddressed := h.To != c.self || h.From == c.self
	if otherGroup || misaddressed {
		return fmt.Errorf("the configurations differ: this is %s of group %s, which began with the peers %v; "+
			"compare the controllerDLeger keys of both controllers", c.self, group, c.initialIDs())
	}
	return nil
}

// mayUseRaft reports whether a connection may be that of the peer with the id. Unless the node
// handshake or peregrine.controllerAllow has already decided, it must have the peer's own address.
func (c *Controller) mayUseRaft(id string, from *conn) bool {
	ip := from.ip()
	host, _, err := net.SplitHostPort(c.peerAddr(id))
	if err != nil || from.node || len(c.allowed.Prefixes) > 0 {
		return err == nil
	}
	ctx, cancel := context.WithTimeout(c.tasks.Context(), ioTimeout)
	defer cancel()
	// The name is resolved each time, because a container gets a new address with every start.
	addrs, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	// A connection to any loopback address comes from 127.0.0.1, whichever the peer listens on.
	return slices.ContainsFunc(addrs, func(a netip.Addr) bool {
		return a.Unmap().WithZone("") == ip ||
			(a.IsLoopback() && ip.IsLoopback())
	})
}

// SuspectLeader is called when the master in this process needs to change its SyncStateSet and
// finds no leading controller. It starts an election among the controllers unless a leader responds
// within leaderProbeMax, and blocks for that time.
func (c *Controller) SuspectLeader() {
	leader := c.Status().LeaderID
	if leader == "" || leader == c.self || !c.suspecting.CompareAndSwap(false, true) {
		return
	}
	defer c.suspecting.Store(false)
	// suspect delays the campaign by this controller's rank, because all survivors notice a closed
	// connection at once. Here the other controllers have noticed nothing, so there is no rival to
	// wait for.
	if !c.anyPeerLeads(leader, leaderProbeMax) && c.Status().LeaderID == leader {
		c.campaign()
	}
}

// suspect is called when a connection from the peer id has ended. If that peer was the leader and
// is gone, suspect starts an election, where Raft by itself would wait for its timeout. The
// survivors campaign campaignGap apart, in the order of their ids, so as not to split the vote.
func (c *Controller) suspect(id string) {
	// A leader has several connections to us, which all end at once.
	if c.Status().LeaderID != id || !c.suspecting.CompareAndSwap(false, true) {
		return
	}
	defer c.suspecting.Store(false)
	if c.anyPeerLeads(id, campaignGap) {
		return // only the connection has ended, or the peer has passed on the lead
	}
	rank := slices.Index(c.members().voters(), c.self)
	if id < c.self {
		rank-- // the leader that is gone does not campaign
	}
	if loop.Sleep(c.tasks.Context(), time.Duration(rank)*campaignGap) {
		// A survivor with a lower rank may have won by now.
		if leader := c.Status().LeaderID; leader == id || leader == "" {
			c.campaign()
		}
	}
}

// anyPeerLeads reports whether the suspected leader or any other voter says within the timeout that
// it leads. The other voters are asked because the leader may have resigned. Its successor needs
// only a majority, so a controller with a slow disk can learn of the successor late, and would
// depose the successor by campaigning.
func (c *Controller) anyPeerLeads(suspected string, timeout time.Duration) bool {
	ids := slices.DeleteFunc(c.members().voters(), func(id string) bool { return id == c.self })
	if !slices.Contains(ids, suspected) {
		ids = append(ids, suspected) // a leader that is being removed leads until that is committed
	}
	// The probes run together, so that frozen peers cost one timeout in all. They are plain
	// goroutines and not part of c.tasks, because a broker may call SuspectLeader while Stop waits
	// for c.tasks. Stop still ends the probes, by closing their connections.
	leads := make(chan bool, len(ids))
	for _, id := range ids {
		go func() {
			_, w, _ := c.greet(id, true, timeout)
			leads <- w.Leader
		}()
	}
	for range ids {
		if <-leads {
			return true
		}
	}
	return false
}

// campaign makes Raft start an election as if the leader had handed over to this controller. The
// others then vote even if they still believe in that leader.
func (c *Controller) campaign() {
	if c.IsNonvoter() {
		// A nonvoter cannot win, but its new term would depose the leader.
		return
	}
	select {
	case c.transport.requests <- raft.RPC{RespChan: make(chan raft.RPCResponse, 1),
		Command: &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}}}:
	case <-c.tasks.Context().Done():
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
