package controller

import (
	"bufio"
	"context"
	"encoding/binary"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/loop"
	"peregrine/wire"
)

// conn is an accepted connection.
type conn struct {
	socket    net.Conn
	remote    netip.AddrPort
	serial    uint64
	essential atomic.Bool // it carries Raft or the heartbeats of a registered broker
}

func (c *conn) ip() netip.Addr { return c.remote.Addr().Unmap().WithZone("") }

func (c *Controller) accept(ctx context.Context) {
	for serial := uint64(0); ctx.Err() == nil; serial++ {
		socket, err := c.listener.Accept()
		if err != nil {
			loop.Sleep(ctx, retryGap) // out of descriptors, or stopping
			continue
		}
		from := &conn{socket: socket, remote: socket.RemoteAddr().(*net.TCPAddr).AddrPort(), serial: serial}
		// The address is checked first, so that a stranger cannot displace a connection in admit.
		if len(c.allowed) > 0 && !slices.ContainsFunc(c.allowed, func(p netip.Prefix) bool { return p.Contains(from.ip()) }) {
			c.logger.Warn("rejected a connection to the controller", "remote", from.remote, "hint", "see peregrine.controllerAllow")
			_ = socket.Close()
			continue
		}
		if !c.admit(from) {
			_ = socket.Close()
			continue
		}
		c.tasks.Go(func(context.Context) { c.serve(from) })
	}
}

// admit registers a connection. At the limit it replaces the oldest one that is not essential, so
// that idle clients cannot lock out peers and brokers.
func (c *Controller) admit(from *conn) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.conns) >= c.options.MaxConnections {
		c.logger.Warn("the controller has too many connections", "limit", c.options.MaxConnections)
		var oldest *conn
		for other := range c.conns {
			if !other.essential.Load() && (oldest == nil || other.serial < oldest.serial) {
				oldest = other
			}
		}
		if oldest == nil {
			return false
		}
		delete(c.conns, oldest)
		_ = oldest.socket.Close()
	}
	c.conns[from] = true
	// Stop may have closed the connections just before this one was added.
	return !c.tasks.Stopping()
}

// serve tells Raft from Remoting by the first byte, which is 0 in the length of every frame.
func (c *Controller) serve(from *conn) {
	defer func() {
		_ = from.socket.Close()
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.conns, from)
	}()
	// This bounds the TLS handshake and the wait for the first byte.
	_ = from.socket.SetDeadline(time.Now().Add(idleMax))
	// The controller's requests are not authenticated, so they must not be open to all clients of a
	// cluster that is otherwise protected.
	if c.options.Config.Authenticates() && len(c.allowed) == 0 && !from.remote.Addr().IsLoopback() &&
		!slices.ContainsFunc(c.ids, func(id string) bool { return c.mayUseRaft(id, from.ip()) }) {
		c.logger.Warn("rejected a connection to the controller", "remote", from.remote,
			"hint", "with access control, list brokers and admin hosts in peregrine.controllerAllow")
		return
	}
	socket, err := c.options.TLS.Negotiate(from.socket) // which logs
	if err != nil {
		return
	}
	in := bufio.NewReaderSize(socket, 1024)
	first, err := in.Peek(1)
	if err != nil {
		return
	}
	if first[0] == helloMagic {
		c.servePeer(from, socket, in)
	} else {
		c.serveRemoting(from, socket, in)
	}
}

func (c *Controller) serveRemoting(from *conn, socket net.Conn, in io.Reader) {
	var running sync.WaitGroup
	defer running.Wait()
	// This runs before that wait: an election must not be delayed by the dead broker's own
	// requests.
	defer func() {
		if c.liveness.closed(from) {
			c.woken.Notify()
		}
	}()
	var writing sync.Mutex // keeps the responses of concurrent requests apart
	respond := func(request *wire.Command, reply wire.Reply) {
		if request.IsOneway() {
			return
		}
		writing.Lock()
		defer writing.Unlock()
		_ = socket.SetWriteDeadline(time.Now().Add(ioTimeout))
		if _, err := socket.Write(wire.AppendReply(nil, request.Encoding, request.Opaque, &reply)); err != nil {
			_ = from.socket.Close() // a part of the frame may be written, so no other can follow
		}
	}
	requests := make(chan struct{}, connRequestsMax)
	for {
		deadline := time.Now().Add(idleMax)
		if from.essential.Load() {
			deadline = time.Time{} // it could pass while this process is frozen; TCP keep-alive suffices
		}
		_ = socket.SetReadDeadline(deadline)
		request, err := readRequest(in)
		if err != nil {
			return
		}
		slots := requests
		switch wire.RequestCode(request.Code) {
		case wire.RequestBrokerHeartbeat, wire.RequestControllerGetMetadataInfo: // they never wait for Raft
			respond(request, c.process(from, request))
			continue
		case wire.RequestControllerGetSyncStateData:
			slots = c.listings // its response is large, so the limit is for all connections together
		}
		// A request that waits for Raft gets a goroutine, and none waits for a slot. The heartbeats
		// behind it on this connection must be read, or the broker would count as dead.
		select {
		case slots <- struct{}{}:
			running.Go(func() {
				respond(request, c.process(from, request))
				<-slots
			})
		default:
			respond(request, wire.Reply{Code: wire.ResponseSystemBusy, Remark: "too many requests are waiting for the controller"})
		}
	}
}

// readRequest returns the next request, which the caller owns.
func readRequest(in io.Reader) (*wire.Command, error) {
	var prefix [4]byte
	if _, err := io.ReadFull(in, prefix[:]); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(prefix[:])
	if size < wire.FrameLengthMin || size > frameBytesMax {
		return nil, wire.ErrFrameLength
	}
	frame, request := make([]byte, size), new(wire.Command)
	if _, err := io.ReadFull(in, frame); err != nil {
		return nil, err
	}
	if err := new(wire.Decoder).Decode(frame, request); err != nil {
		return nil, err
	}
	if request.IsResponse() {
		return nil, wire.ErrMalformed
	}
	return request, nil
}
