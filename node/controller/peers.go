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
