package grpc

import (
	"context"
	"fmt"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// codec is the protobuf codec with memory accounting. It encodes an outgoing and decodes into an
// *incoming.
type codec struct{}

func (codec) Name() string { return "proto" }

// outgoing is a response. Its encoding is charged to conn until it has been written.
type outgoing struct {
	conn    *conn
	message proto.Message
}

func (codec) Marshal(v any) (mem.BufferSlice, error) {
	out := v.(outgoing)
	buf := out.conn.Get(proto.Size(out.message))
	if _, err := (proto.MarshalOptions{UseCachedSize: true}).MarshalAppend((*buf)[:0], out.message); err != nil {
		out.conn.Put(buf)
		return nil, err
	}
	return mem.BufferSlice{mem.NewBuffer(buf, out.conn)}, nil
}

// smallBufferBytes is above the size at which grpc-go stops returning buffers to their pool.
const smallBufferBytes = 2 << 10

var smallBuffers = sync.Pool{New: func() any { return new(make([]byte, smallBufferBytes)) }}

// Get implements mem.BufferPool.
func (c *conn) Get(n int) *[]byte {
	c.charge(max(n, smallBufferBytes))
	if n > smallBufferBytes {
		return new(make([]byte, n))
	}
	buf := smallBuffers.Get().(*[]byte)
	*buf = (*buf)[:n]
	return buf
}

// Put implements mem.BufferPool.
func (c *conn) Put(buf *[]byte) {
	c.charge(-cap(*buf))
	if cap(*buf) == smallBufferBytes {
		smallBuffers.Put(buf)
	}
}

// incoming is a call's latest request, which is charged to conn until release.
type incoming struct {
	conn    *conn
	message proto.Message
	bytes   int
	slot    bool // it holds one of conn.sendSlots
}

func (codec) Unmarshal(data mem.BufferSlice, v any) error {
	in := v.(*incoming)
	var encoded []byte
	if len(data) == 1 {
		encoded = data[0].ReadOnlyData()
	} else {
		encoded = data.Materialize()
	}
	fields := countFields(encoded, in.message.ProtoReflect().Descriptor(), requestFieldsMax)
	if fields > requestFieldsMax {
		return fmt.Errorf("the request has more than %d fields, or a protobuf group; send smaller batches", requestFieldsMax)
	}
	in.bytes = len(encoded) + fields*fieldBytes
	in.conn.charge(in.bytes)
	return proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(encoded, in.message)
}

// countFields returns the number of fields in an encoded message and the messages within it. It
// stops at malformed input, and once the count exceeds limit. No request type contains itself. A
// group, which no request has and which takes a stack frame per byte to skip, exceeds the limit.
func countFields(b []byte, message protoreflect.MessageDescriptor, limit int) (count int) {
	for len(b) > 0 && count <= limit {
		if _, kind, _ := protowire.ConsumeTag(b); kind == protowire.StartGroupType {
			return limit + 1
		}
		number, kind, n := protowire.ConsumeField(b)
		if n < 0 {
			break
		}
		count++
		if field := message.Fields().ByNumber(number); kind == protowire.BytesType && field != nil && field.Message() != nil {
			_, _, tag := protowire.ConsumeTag(b)
			nested, _ := protowire.ConsumeBytes(b[tag:])
			count += countFields(nested, field.Message(), limit-count)
		}
		b = b[n:]
	}
	return count
}

// acquireSendSlot waits until the connection may read another send. It returns false if ctx ends
// first.
func (in *incoming) acquireSendSlot(ctx context.Context) bool {
	select {
	case in.conn.sendSlots <- struct{}{}:
	default:
		in.conn.charge(streamWindow) // which the client may fill meanwhile
		defer in.conn.charge(-streamWindow)
		select {
		case in.conn.sendSlots <- struct{}{}:
		case <-ctx.Done():
			return false
		}
	}
	in.slot = true
	return true
}

// decode reads the next request with read. Small sends give up their slot at once, so that many
// can share a group commit.
func (in *incoming) decode(read func(any) error, request any) error {
	in.message = request.(proto.Message)
	err := read(in)
	if in.bytes <= streamWindow {
		in.releaseSlot()
	}
	return err
}

func (in *incoming) releaseSlot() {
	if in.slot {
		in.slot = false
		<-in.conn.sendSlots
	}
}

func (in *incoming) release() {
	in.conn.charge(-in.bytes)
	in.bytes = 0
	in.message = nil
	in.releaseSlot()
}

// chargedStream applies the accounting of codec to a stream.
type chargedStream struct {
	grpc.ServerStream
	conn *conn

	mu     sync.Mutex // guards the rest, because a goroutine may receive until after the call ends
	bytes  int        // of the latest request
	closed bool
}

func (s *chargedStream) SendMsg(m any) error {
	return s.ServerStream.SendMsg(outgoing{s.conn, m.(proto.Message)})
}

// RecvMsg keeps a request charged until the next one has arrived or the call ends.
func (s *chargedStream) RecvMsg(m any) error {
	in := incoming{conn: s.conn}
	err := in.decode(s.ServerStream.RecvMsg, m)
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.closed {
		s.bytes, in.bytes = in.bytes, s.bytes
	}
	in.release()
	return err
}

func (s *chargedStream) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	s.conn.charge(-s.bytes)
}
