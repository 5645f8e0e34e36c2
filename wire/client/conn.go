// Package client is a client for RocketMQ's Remoting protocol. It has two layers:
//
//   - [Client] multiplexes concurrent requests over one connection and serves requests sent by the
//     server, like one channel of NettyRemotingClient. Most callers want this.
//   - [Conn] is the framed connection underneath. It starts no goroutines and reads only on demand,
//     for callers that pipeline, measure latency, or test how a server treats a slow reader.
//
// Neither layer reconnects or retries. A [Pool] keeps one Client per address and dials on demand.
// Frames are limited to wire.MaxFrameSize.
package client

import (
	"bufio"
	"cmp"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"peregrine/wire"
)

// readBufferBytes is the size of the read buffer and the smallest step by which a frame buffer
// grows.
const readBufferBytes = 32 << 10

// ErrRequestTooLarge means that a request does not fit in a frame. Nothing was written, so the
// connection remains usable.
var ErrRequestTooLarge = errors.New("request exceeds the maximum frame size")

// Request is a request before encoding. Header and Body are borrowed for the duration of a call.
// Use Send and Pull to build sends and pulls.
type Request struct {
	Code   wire.RequestCode
	Header any // nil, or a struct (or pointer to one) with `wire` tags
	Body   []byte
	// Receiver, if set, binds the signature to this one use; see wire.Binding. Only Client.Do
	// answers the wire.Challenge that this causes.
	Receiver string

	nonce    string
	deadline string // see Client.DoInTime
}

// Send returns a SEND_MESSAGE_V2 request, or SEND_BATCH_MESSAGE if h.Batch is set.
func Send(h *wire.SendMessageHeader, body []byte) Request {
	if h.Batch {
		return Request{Code: wire.RequestSendBatchMessage, Header: h, Body: body}
	}
	return Request{Code: wire.RequestSendMessageV2, Header: h, Body: body}
}

// Pull returns a PULL_MESSAGE request. A pull never carries the one-way flag.
func Pull(h *wire.PullMessageHeader) Request {
	return Request{Code: wire.RequestPullMessage, Header: h}
}

// encode returns r as a signed frame and may overwrite buf. It is safe for concurrent use.
func (c *Conn) encode(buf []byte, r Request, opaque, flag int32) (_ []byte, err error) {
	enc := c.Encoding
	switch h := r.Header.(type) {
	case *wire.SendMessageHeader:
		buf = wire.AppendSendRequestV2(buf[:0], enc, opaque, flag, h, r.Body)
	case *wire.PullMessageHeader:
		buf = wire.AppendPullRequest(buf[:0], enc, r.Code, opaque, h)
	default:
		buf = wire.AppendRequest(buf[:0], enc, r.Code, opaque, flag, wire.LanguageGo, cmp.Or(c.Version, wire.Version), h, r.Body)
	}
	if c.physicalQueues && r.Code.Row().Has(wire.LogicalQueue) && len(buf) <= wire.MaxFrameSize {
		buf, err = wire.WithField(buf, wire.LogicalField, "false")
		if err != nil {
			return nil, err
		}
	}
	if r.deadline != "" && len(buf) <= wire.MaxFrameSize {
		buf, err = wire.WithField(buf, wire.DeadlineField, r.deadline)
		if err != nil {
			return nil, err
		}
	}
	if signer := wire.NewSigner(c.credentials); signer != nil && len(buf) <= wire.MaxFrameSize {
		if receiver := cmp.Or(c.receiver, r.Receiver); receiver != "" {
			signer.Binding = &wire.Binding{Receiver: receiver, Nonce: r.nonce, Sequence: c.sequence.Add(1)}
		}
		buf, err = signer.AppendSigned(nil, buf)
	}
	if len(buf) > wire.MaxFrameSize {
		return nil, ErrRequestTooLarge
	}
	return buf, err
}

// Conn is a synchronous Remoting connection. One goroutine may write while another reads. A command
// that it returns is valid until the next read.
//
// A timeout of zero means no limit; an expired one matches os.ErrDeadlineExceeded. A read may be
// retried after a timeout. After any other I/O or decoding error, close the connection.
type Conn struct {
	// Encoding is the header encoding of subsequent requests.
	Encoding wire.Encoding
	// Version, if not 0, replaces wire.Version in requests other than sends and pulls. Set it
	// before the first request.
	Version int32

	conn   net.Conn
	in     *bufio.Reader
	opaque atomic.Int32
	out    []byte
	frame  frame

	credentials wire.Credentials
	receiver    string        // overrides Request.Receiver
	sequence    atomic.Uint64 // of the latest wire.Binding
	isNode      bool

	physicalQueues bool   // see PoolOptions
	hostName       string // by which Security.Dial has found the server in DNS, or ""
}

// frame is a decoded command together with the memory that it aliases.
type frame struct {
	cmd wire.Command
	dec wire.Decoder
	buf []byte // the part of the next frame received so far
}

// Dial connects to a broker or name server at addr (host:port), without TLS or credentials. See
// [Security.Dial] for both.
func Dial(addr string, enc wire.Encoding, timeout time.Duration) (*Conn, error) {
	conn, err := net.DialTimeout("tcp", addr, timeout)
	if err != nil {
		return nil, err
	}
	return NewConn(conn, enc), nil
}

// NewConn takes ownership of an established connection.
func NewConn(conn net.Conn, enc wire.Encoding) *Conn {
	return &Conn{Encoding: enc, conn: conn, in: bufio.NewReaderSize(conn, readBufferBytes)}
}

// Close closes the connection and unblocks pending reads and writes.
func (c *Conn) Close() error { return c.conn.Close() }

// NetConn returns the underlying connection. Reading from it bypasses the read buffer, and the
// deadlines of the last read and write still apply.
func (c *Conn) NetConn() net.Conn { return c.conn }

// NextOpaque allocates a request id, for callers that encode their own frames. The first is 1.
func (c *Conn) NextOpaque() int32 { return c.opaque.Add(1) }

// Do sends r and returns its response, whatever the response code. The timeout applies separately
// to the write and to the wait. Other frames that arrive first are discarded.
func (c *Conn) Do(r Request, timeout time.Duration) (*wire.Command, error) {
	opaque, err := c.WriteRequest(r, timeout)
	if err != nil {
		return nil, err
	}
	return c.ReadResponse(opaque, timeout)
}

// WriteRequest sends r without waiting for the response and returns its opaque.
func (c *Conn) WriteRequest(r Request, timeout time.Duration) (opaque int32, err error) {
	opaque = c.NextOpaque()
	c.out, err = c.encode(c.out, r, opaque, 0)
	if err != nil {
		return 0, err
	}
	return opaque, c.WriteRaw(c.out, timeout)
}

// WriteRaw sends b unchecked. It may hold any number of frames or part of one.
func (c *Conn) WriteRaw(b []byte, timeout time.Duration) error {
	_ = c.conn.SetWriteDeadline(deadline(timeout)) // fails only if Write does too
	_, err := c.conn.Write(b)
	return err
}

// ReadCommand returns the next frame, which is a response or a request from the server. The error
// is io.EOF if the server closed the connection and matches wire.ErrMalformed for an invalid frame.
func (c *Conn) ReadCommand(timeout time.Duration) (*wire.Command, error) {
	_ = c.conn.SetReadDeadline(deadline(timeout))
	return c.read(&c.frame)
}

// ReadResponse discards frames until the response with the given opaque arrives.
func (c *Conn) ReadResponse(opaque int32, timeout time.Duration) (*wire.Command, error) {
	cmd, err := c.ReadCommand(timeout)
	for err == nil && (!cmd.IsResponse() || cmd.Opaque != opaque) {
		cmd, err = c.read(&c.frame)
	}
	return cmd, err
}

// read completes the frame in f and decodes it. The buffer grows with the bytes received, so a
// length field alone cannot force a large allocation.
func (c *Conn) read(f *frame) (*wire.Command, error) {
	for {
		data, size, err := wire.SplitFrame(f.buf)
		if err != nil {
			return nil, err
		}
		if data != nil {
			f.buf = f.buf[:0]
			if err := f.dec.Decode(data, &f.cmd); err != nil {
				return nil, err
			}
			return &f.cmd, nil
		}
		have := len(f.buf)
		// The size is only a claim, so the buffer grows with what has arrived. Large steps keep a
		// long frame from being copied many times.
		f.buf = slices.Grow(f.buf, min(size-have, max(readBufferBytes, 32*have)))
		n, err := c.in.Read(f.buf[have:min(size, cap(f.buf))])
		f.buf = f.buf[:have+n]
		if err != nil && len(f.buf) < size {
			return nil, err
		}
	}
}

func deadline(timeout time.Duration) time.Time {
	if timeout == 0 {
		return time.Time{}
	}
	return time.Now().Add(timeout)
}
