package generator

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"peregrine/bench/measure"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
)

const (
	h2HeaderBytes   = 9
	h2FrameBytesMax = 16 << 10 // every server accepts frames of this size
	h2DefaultWindow = 65_535
	h2TableBytes    = 4096
	// H2Window is what the server may send ahead, on the connection and on each stream. It is the
	// initial window of the SDK for Java.
	H2Window = 1 << 20

	grpcPrefixBytes     = 5 // before each message: a flag for compression, and the length
	grpcMessageBytesMax = 64 << 20
)

// h2Conn makes gRPC calls on a worker's non-blocking connection; grpc.go has their contents.
//
// The usual library, grpc-go, owns its connection and passes each call through goroutines of its
// own, so it cannot follow a worker's schedule.
type h2Conn struct {
	framer  *http2.Framer
	in      bytes.Reader // the frame that framer reads next
	out     bytes.Buffer // the frames that framer has written
	encoder *hpack.Encoder
	block   bytes.Buffer // the output of encoder
	decoder *hpack.Decoder
	// metadata returns the header fields of a new call.
	metadata func(*call) []hpack.HeaderField
	// These are from the last header block. They report the result of a call in gRPC's terms.
	grpcStatus, grpcMessage string

	open        map[uint32]*call // by stream id
	unsent      []*call          // the calls that wait for a stream or a window, oldest first
	unsentBytes int
	nextID      uint32

	streamsMax    int
	window        int // what may still be sent on the connection
	initialWindow int // of a new stream
	received      int // bytes since the last WINDOW_UPDATE for the connection
}

// call is a gRPC call with one request.
type call struct {
	method  string
	opaque  int32         // in conn.table
	timeout time.Duration // 0 for a call that stays open
	status  *pb.Status    // from the response

	id       uint32       // of its stream; 0 until it has one
	out      []byte       // the rest of the request
	in       bytes.Buffer // an incomplete message of the response
	window   int
	received int // bytes since the stream's last WINDOW_UPDATE
}

// Writes to a bytes.Buffer cannot fail. So this file ignores the errors of framer and encoder,
// except when a stream begins, where the stream ids can run out.

func newH2Conn(metadata func(*call) []hpack.HeaderField) *h2Conn {
	const streamsBeforeSettings = 100
	h := &h2Conn{metadata: metadata, open: map[uint32]*call{}, nextID: 1, streamsMax: streamsBeforeSettings, window: h2DefaultWindow,
		initialWindow: h2DefaultWindow}
	h.framer = http2.NewFramer(&h.out, &h.in)
	h.framer.SetReuseFrames()
	h.encoder = hpack.NewEncoder(&h.block)
	h.decoder = hpack.NewDecoder(h2TableBytes, func(f hpack.HeaderField) {
		switch f.Name {
		case "grpc-status":
			h.grpcStatus = f.Value
		case "grpc-message":
			h.grpcMessage = f.Value
		}
	})
	h.decoder.SetMaxStringLength(h2FrameBytesMax)
	h.out.WriteString(http2.ClientPreface)
	_ = h.framer.WriteSettings(http2.Setting{ID: http2.SettingEnablePush}, http2.Setting{ID: http2.SettingInitialWindowSize, Val: H2Window})
	_ = h.framer.WriteWindowUpdate(0, H2Window-h2DefaultWindow)
	return h
}

// start queues a call. conn.writeCalls sends it.
func (h *h2Conn) start(c *call, request proto.Message) {
	size := proto.Size(request)
	c.out = binary.BigEndian.AppendUint32(append(make([]byte, 0, grpcPrefixBytes+size), 0), uint32(size))
	// The error is for text that is not UTF-8, which Options.check has rejected.
	c.out, _ = proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(c.out, request)
	h.unsent = append(h.unsent, c)
	h.unsentBytes += len(c.out)
}

// writeCalls moves to the send buffer what the server's limits allow.
func (c *conn) writeCalls() (err error) {
	h := c.h2
	h.unsent = slices.DeleteFunc(h.unsent, func(next *call) (isSent bool) {
		if next.id == 0 && len(h.open) < h.streamsMax && h.window > 0 {
			err = cmp.Or(err, h.begin(next))
		}
		return next.id != 0 && h.writeData(next)
	})
	if from := len(c.tx); h.out.Len() > 0 {
		c.tx = append(c.tx, h.out.Bytes()...)
		c.seal(from)
		h.out.Reset()
	}
	return err
}

func (h *h2Conn) begin(c *call) error {
	c.id = h.nextID
	c.window = h.initialWindow
	h.nextID += 2
	h.open[c.id] = c
	h.block.Reset()
	for _, field := range h.metadata(c) {
		_ = h.encoder.WriteField(field)
	}
	return h.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: c.id, BlockFragment: h.block.Bytes(), EndHeaders: true})
}

func (h *h2Conn) writeData(c *call) (isSent bool) {
	for len(c.out) > 0 {
		n := min(len(c.out), h2FrameBytesMax, c.window, h.window)
		if n <= 0 {
			return false
		}
		_ = h.framer.WriteData(c.id, n == len(c.out) && c.timeout > 0, c.out[:n])
		c.out = c.out[n:]
		c.window -= n
		h.window -= n
		h.unsentBytes -= n
	}
	return true
}

// readFrames processes every complete frame in the read buffer of a gRPC connection.
func (w *worker) readFrames(c *conn, now int64) {
	for c.state == connUp {
		input, size := c.rx[c.rxFrom:c.rxTo], h2HeaderBytes
		if len(input) >= size {
			size += int(binary.BigEndian.Uint32(input) >> 8)
		}
		if size > h2HeaderBytes+h2FrameBytesMax {
			w.fail(c, errors.New("the server does not speak gRPC, or needs TLS; check --grpc and --grpc-tls"))
			return
		}
		if len(input) < size {
			c.reserve(size)
			return
		}
		c.rxFrom += size
		c.h2.in.Reset(input[:size])
		frame, err := c.h2.framer.ReadFrame()
		if err == nil {
			err = w.readFrame(c, frame, now)
		}
		if err != nil {
			w.fail(c, err)
		}
	}
}

func (w *worker) readFrame(c *conn, frame http2.Frame, now int64) (err error) {
	h := c.h2
	own := h.open[frame.Header().StreamID]
	switch f := frame.(type) {
	case *http2.DataFrame:
		h.refill(0, &h.received, f.Length)
		if own != nil {
			h.refill(own.id, &own.received, f.Length)
			err = w.readMessages(c, own, f.Data(), now)
		}
	case *http2.HeadersFrame:
		h.grpcStatus = ""
		h.grpcMessage = ""
		_, err = h.decoder.Write(f.HeaderBlockFragment())
		if f.HeadersEnded() {
			err = cmp.Or(err, h.decoder.Close())
		}
		if own != nil && f.StreamEnded() && err == nil {
			err = w.endCall(c, own, now)
		}
	case *http2.RSTStreamFrame:
		if own != nil {
			h.grpcStatus = f.ErrCode.String()
			h.grpcMessage = "the server has reset the call"
			err = w.endCall(c, own, now)
		}
	case *http2.WindowUpdateFrame:
		if own != nil {
			own.window += int(f.Increment)
		} else if f.StreamID == 0 {
			h.window += int(f.Increment)
		}
	case *http2.SettingsFrame:
		h.applySettings(f)
	case *http2.PingFrame:
		if !f.IsAck() {
			_ = h.framer.WritePing(true, f.Data)
		}
	case *http2.GoAwayFrame:
		err = fmt.Errorf("the server has ended the connection: %v %.*s", f.ErrCode, measure.RemarkBytesMax, f.DebugData())
	case *http2.ContinuationFrame:
		err = errors.New("the server's headers do not fit in one frame")
	}
	return err
}

// refill gives a window back to the server once half of the window is used, as grpc-java does.
func (h *h2Conn) refill(streamID uint32, received *int, length uint32) {
	*received += int(length)
	if *received >= H2Window/2 {
		_ = h.framer.WriteWindowUpdate(streamID, uint32(*received))
		*received = 0
	}
}

func (h *h2Conn) applySettings(f *http2.SettingsFrame) {
	if f.IsAck() {
		return
	}
	if n, ok := f.Value(http2.SettingMaxConcurrentStreams); ok {
		h.streamsMax = int(n)
	}
	if n, ok := f.Value(http2.SettingHeaderTableSize); ok {
		h.encoder.SetMaxDynamicTableSize(n)
	}
	if n, ok := f.Value(http2.SettingInitialWindowSize); ok {
		for _, c := range h.open {
			c.window += int(n) - h.initialWindow
		}
		h.initialWindow = int(n)
	}
	_ = h.framer.WriteSettingsAck()
}

// readMessages passes on each message of a response that data completes.
func (w *worker) readMessages(c *conn, own *call, data []byte, now int64) error {
	own.in.Write(data)
	for own.in.Len() >= grpcPrefixBytes {
		prefix := own.in.Bytes()
		size := grpcPrefixBytes + int(binary.BigEndian.Uint32(prefix[1:]))
		if size > grpcMessageBytesMax || prefix[0] != 0 {
			return fmt.Errorf("a response to %s is compressed or too large", own.method)
		}
		if own.in.Len() < size {
			own.in.Grow(size - own.in.Len())
			break
		}
		if err := w.readResponse(c, own, own.in.Next(size)[grpcPrefixBytes:], now); err != nil {
			return err
		}
	}
	return nil
}
