package controller

import (
	"bufio"
	"encoding/binary"
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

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

func (c *Controller) accept() {
	for serial := uint64(0); c.ctx.Err() == nil; serial++ {
		socket, err := c.listener.Accept()
		if err != nil {
			sleep(c.ctx, retryGap) // out of descriptors, or stopping
			continue
		}
		from := &conn{socket: socket, remote: socket.RemoteAddr().(*net.TCPAddr).AddrPort(), serial: serial}
		if len(c.allowed) > 0 && !slices.ContainsFunc(c.allowed, func(p netip.Prefix) bool { return p.Contains(from.ip()) }) {
			c.warnRarely("rejected a connection to the controller", "remote", from.remote, "hint", "see peregrine.controllerAllow")
			_ = socket.Close()
		} else if c.admit(from) {
			c.tasks.Go(func() { c.serve(from) })
		} else {
			_ = socket.Close()
		}
	}
}

// admit registers a connection. At the limit it replaces the oldest one that is not essential, so
// that idle clients cannot lock out peers and brokers.
func (c *Controller) admit(from *conn) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.conns) >= c.options.MaxConnections {
		c.warnRarely("the controller has too many connections", "limit", c.options.MaxConnections)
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
	return c.ctx.Err() == nil
}

// serve tells Raft from Remoting by the first byte, which is 0 in the length of every frame.
func (c *Controller) serve(from *conn) {
	defer func() {
		_ = from.socket.Close()
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.conns, from)
	}()
	_ = from.socket.SetDeadline(time.Now().Add(idleMax))
	// The controller's requests are not authenticated, so they must not be open to all clients of a
	// cluster that is otherwise protected.
	if c.options.Config.Authenticates() && len(c.allowed) == 0 && !from.remote.Addr().IsLoopback() &&
		!slices.ContainsFunc(c.ids, func(id string) bool { return c.mayUseRaft(id, from.ip()) }) {
		c.warnRarely("rejected a connection to the controller", "remote", from.remote,
			"hint", "with access control, list brokers and admin hosts in peregrine.controllerAllow")
		return
	}
	socket, err := c.options.TLS.Negotiate(from.socket) // which logs
	if err != nil {
		return
	}
	in := bufio.NewReaderSize(socket, 1024)
	if first, err := in.Peek(1); err == nil && first[0] == helloMagic {
		c.servePeer(from, socket, in)
	} else if err == nil {
		c.serveRemoting(from, socket, in)
	}
}

func (c *Controller) serveRemoting(from *conn, socket net.Conn, in io.Reader) {
	var running sync.WaitGroup
	defer running.Wait()
	defer func() {
		if c.liveness.closed(from) {
			c.wake()
		}
	}()
	var writing sync.Mutex
	respond := func(request *wire.Command, reply wire.Reply) {
		if request.IsOneway() {
			return
		}
		writing.Lock()
		defer writing.Unlock()
		_ = socket.SetWriteDeadline(time.Now().Add(ioTimeout))
		if _, err := socket.Write(wire.AppendReply(nil, request.Encoding, request.Opaque, &reply)); err != nil {
			_ = from.socket.Close()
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
			slots = c.listings
		}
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
