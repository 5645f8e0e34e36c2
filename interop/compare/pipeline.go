package main

import (
	"bufio"
	"context"
	"net"

	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

// pipeline is a connection that sends several requests with one system call. The clients share the
// cores with the broker, and a system call for each acknowledgement would limit a catch-up.
type pipeline struct {
	*client.Conn
	buffer  *bufio.Writer
	pending int // requests without a response
}

type bufferedConn struct {
	net.Conn
	buffer *bufio.Writer
}

func (c bufferedConn) Write(b []byte) (int, error) { return c.buffer.Write(b) }

// dialPipeline returns a connection that is closed when ctx ends.
func dialPipeline(ctx context.Context, addr string) (*pipeline, error) {
	socket, err := net.DialTimeout("tcp", addr, drainMax)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { socket.Close() })
	buffer := bufio.NewWriterSize(socket, 64<<10)
	return &pipeline{Conn: client.NewConn(bufferedConn{socket, buffer}, wire.EncodingJSON), buffer: buffer}, nil
}

func (p *pipeline) write(r client.Request) (opaque int32, err error) {
	p.pending++
	return p.WriteRequest(r, interop.RawTimeout)
}

// readResponses sends the written requests, and calls each with every response, which is valid only
// during the call. It also waits for the responses to the requests that each writes.
func (p *pipeline) readResponses(each func(*wire.Command) error) error {
	for p.pending > 0 {
		if err := p.buffer.Flush(); err != nil {
			return err
		}
		response, err := p.ReadCommand(interop.RawTimeout)
		if err != nil {
			return err
		}
		if !response.IsResponse() {
			continue
		}
		p.pending--
		if err := each(response); err != nil {
			return err
		}
	}
	return nil
}
