package grpc

import (
	"encoding/binary"
	"net"
)

// meteredConn passes everything that grpc-go reads through a meter.
type meteredConn struct {
	net.Conn
	meter *meter
}

func (c *meteredConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.meter.feed(b[:n])
	return n, err
}

// The HTTP/2 framing (RFC 9113) that the meter needs, and the size of gRPC's message prefix.
const (
	prefaceBytes       = 24
	frameHeaderBytes   = 9
	messagePrefixBytes = 5

	frameData, frameReset     = 0, 3
	flagEndStream, flagPadded = 1, 8
)

// meter charges the memory of requests that have arrived in part. grpc-go buffers up to
// requestBytesMax for every stream and does not report it, so the meter follows the client's DATA
// frames. It validates nothing: grpc-go closes a connection whose framing is wrong.
//
// A request that the server aborts stays charged until the client resets or ends its stream.
type meter struct {
	charge func(bytes int)

	header [frameHeaderBytes + 1]byte // of the current frame, and its pad length
	filled int                        // bytes in header
	data   int                        // bytes left of the current DATA frame, without padding
	skip   int                        // bytes to ignore after that

	stream  uint32
	current partial // of stream, while data > 0
	partial map[uint32]partial
}

// partial is an incomplete gRPC message.
type partial struct {
	prefix  [messagePrefixBytes]byte
	filled  int // bytes in prefix
	left    int // bytes of the message that have not arrived
	bytes   int // memory of what has arrived
	charged int
}

func newMeter(charge func(int)) *meter {
	return &meter{charge: charge, skip: prefaceBytes, partial: map[uint32]partial{}}
}

func (m *meter) feed(b []byte) {
	for len(b) > 0 {
		var n int
		switch {
		case m.data > 0:
			n = min(m.data, len(b))
			m.current.add(b[:n])
			m.data -= n
			if m.data == 0 {
				m.endFrame()
			}
		case m.skip > 0:
			n = min(m.skip, len(b))
			m.skip -= n
		default:
			n = copy(m.header[m.filled:m.headerBytes()], b)
			m.filled += n
			if m.filled == m.headerBytes() {
				m.beginFrame()
			}
		}
		b = b[n:]
	}
}

func (m *meter) headerBytes() int {
	if m.filled >= frameHeaderBytes && m.header[3] == frameData && m.header[4]&flagPadded != 0 {
		return frameHeaderBytes + 1
	}
	return frameHeaderBytes
}

func (m *meter) beginFrame() {
	length, padding := int(binary.BigEndian.Uint32(m.header[:])>>8), 0
	if m.filled > frameHeaderBytes {
		length, padding = max(length-1, 0), int(m.header[frameHeaderBytes])
	}
	m.filled = 0
	m.skip = length
	kind := m.header[3]
	if kind != frameData && kind != frameReset {
		return
	}
	m.stream = binary.BigEndian.Uint32(m.header[5:]) &^ (1 << 31)
	m.current = m.partial[m.stream]
	if kind == frameData {
		m.data = max(length-padding, 0)
		m.skip -= m.data
	}
	if m.data == 0 {
		m.endFrame()
	}
}

func (m *meter) endFrame() {
	p := &m.current
	if p.filled == 0 || m.header[3] == frameReset || m.header[4]&flagEndStream != 0 {
		p.bytes = 0
		delete(m.partial, m.stream)
	} else {
		p.bytes += fieldBytes
	}
	if change := p.bytes - p.charged; change != 0 {
		m.charge(change)
	}
	p.charged = p.bytes
	if p.bytes > 0 {
		m.partial[m.stream] = *p
	}
}

// add consumes part of a stream's data.
func (p *partial) add(b []byte) {
	for len(b) > 0 {
		var n int
		if p.filled < messagePrefixBytes {
			n = copy(p.prefix[p.filled:], b)
			p.filled += n
			p.left = int(binary.BigEndian.Uint32(p.prefix[1:]))
		} else {
			n = min(p.left, len(b))
			p.left -= n
		}
		p.bytes += n
		b = b[n:]
		if p.filled == messagePrefixBytes && p.left == 0 {
			*p = partial{charged: p.charged}
		}
	}
}
