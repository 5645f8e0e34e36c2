package bench

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"

	"github.com/panjf2000/gnet/v2"
	"github.com/panjf2000/gnet/v2/pkg/logging"
	"github.com/spf13/cobra"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/wire"
)

// ceiling is a server that returns canned responses to sends and pulls and stores nothing. Its
// throughput is an upper bound for any gnet-based broker on the same machine.
type ceiling struct {
	gnet.BuiltinEventEngine
	ready     func(gnet.Engine)
	responses [2][]byte // a send response frame per encoding
	opaqueAt  [2]int    // offset of the opaque in each frame
	host      message.Host

	records     []byte // returned by pulls
	recordBytes int    // size of one record

	commit *groupCommit // if nil, responses are sent immediately
}

// ceilingConn is the per-connection state, owned by the event loop.
type ceilingConn struct {
	dec  wire.Decoder
	cmd  wire.Command
	out  []byte          // unwritten responses
	held []heldResponses // the parts of out that await a sync
	sent bool            // the current read contained sends

	pull  wire.PullMessageHeader
	found wire.PullMessageResponse
}

func ceilingCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "ceiling", Short: "Serve sends and pulls without storing anything: an upper bound for any broker"}
	fs := cmd.Flags()
	listen := fs.String("listen", "127.0.0.1:10999", "address to listen on, host:port")
	loops := fs.Int("loops", max(1, sysio.CPUCount()/2), "event loops")
	syncDir := fs.String("sync-dir", "", "write sends to a file in this directory and sync it before responding")
	return withRun(cmd, func(ctx context.Context, stdout, stderr io.Writer) error {
		if *loops < 1 || *loops > threadsMax {
			return usageErrorf("--loops %d: expected 1 to %d", *loops, threadsMax)
		}
		return withGroupCommit(ctx, *syncDir, func(ctx context.Context, commit *groupCommit) error {
			return serveCeiling(ctx, *listen, *loops, commit, func(string) {
				how := "without storing anything"
				if commit != nil {
					how = "syncing sends in " + *syncDir
				}
				fmt.Fprintf(stdout, "ready, serving sends and pulls on %s, %s\n", *listen, how)
			})
		})
	})
}

// serveCeiling serves until ctx ends. It calls ready with listen once the port is open.
func serveCeiling(ctx context.Context, listen string, loops int, commit *groupCommit, ready func(addr string)) error {
	ap, err := resolve(listen)
	if err != nil {
		return err
	}
	s := &ceiling{host: message.HostOf(ap), commit: commit}
	s.records, s.recordBytes = ceilingRecords(s.host)
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		frame := s.appendResponse(nil, enc, opaqueSentinel)
		s.responses[enc] = frame
		needle := []byte(fmt.Sprint(opaqueSentinel))
		if enc == wire.EncodingBinary {
			needle = binary.BigEndian.AppendUint32(nil, opaqueSentinel)
		}
		s.opaqueAt[enc] = uniqueIndex(frame, needle)
		if s.opaqueAt[enc] < 0 {
			return fmt.Errorf("BUG: cannot locate the opaque in the response template")
		}
	}
	stopped := make(chan struct{})
	s.ready = func(eng gnet.Engine) {
		ready(listen)
		go func() {
			select {
			case <-ctx.Done():
				_ = eng.Stop(ctx) // only signals, since ctx is done; Run returns once stopped
			case <-stopped:
			}
		}()
	}
	defer close(stopped)
	err = gnet.Run(s, "tcp://"+ap.String(), gnet.WithNumEventLoop(loops), gnet.WithReuseAddr(true), gnet.WithReadBufferCap(readBufferBytes),
		gnet.WithTCPNoDelay(gnet.TCPNoDelay), gnet.WithLogger(silent{}))
	if err != nil {
		return fmt.Errorf("%s: %w", listen, err)
	}
	return nil
}

// silent discards gnet's log. Listen errors are returned by Run.
type silent struct{}

var _ logging.Logger = silent{}

func (silent) Debugf(string, ...any) {}
func (silent) Infof(string, ...any)  {}
func (silent) Warnf(string, ...any)  {}
func (silent) Errorf(string, ...any) {}
func (silent) Fatalf(string, ...any) {}

// OnBoot signals that the port is open.
func (s *ceiling) OnBoot(eng gnet.Engine) gnet.Action {
	s.ready(eng)
	return gnet.None
}

// OnOpen allocates the connection's state.
func (s *ceiling) OnOpen(c gnet.Conn) ([]byte, gnet.Action) {
	c.SetContext(&ceilingConn{})
	return nil, gnet.None
}

// OnTraffic responds to all complete frames with one write.
//
// hot: 0 allocs
func (s *ceiling) OnTraffic(c gnet.Conn) gnet.Action {
	state := c.Context().(*ceilingConn)
	buf, err := c.Peek(-1)
	if err != nil {
		return gnet.Close
	}
	used := 0
	for {
		frame, size, err := wire.SplitFrame(buf[used:])
		if err != nil {
			return gnet.Close
		}
		if frame == nil {
			break
		}
		if !s.frame(state, frame) {
			return gnet.Close
		}
		used += size
	}
	ready := len(state.out)
	if s.commit != nil {
		if state.sent || (len(state.held) > 0 && used > 0) { // keep responses in order
			s.commit.append(c, state, buf[:used])
			state.sent = false
		}
		ready = s.commit.release(state)
	}
	if used > 0 { // Discard(0) would discard everything
		_, _ = c.Discard(used)
	}
	if ready > 0 {
		_, err = c.Write(state.out[:ready])
		state.out = state.out[:copy(state.out, state.out[ready:])]
		if err != nil {
			return gnet.Close
		}
	}
	return gnet.None
}

// frame appends the response to one request. It returns false if the request is invalid.
func (s *ceiling) frame(state *ceilingConn, frame []byte) bool {
	const binaryHeaderBytes = 21
	if wire.Encoding(frame[0]) == wire.EncodingBinary && len(frame) >= 4+binaryHeaderBytes {
		h := frame[4:]
		if isSend(int32(binary.BigEndian.Uint16(h))) {
			state.sent = true
			start := len(state.out)
			state.out = append(state.out, s.responses[wire.EncodingBinary]...)
			copy(state.out[start+s.opaqueAt[wire.EncodingBinary]:], h[5:9])
			return true
		}
	}
	if wire.Encoding(frame[0]) == wire.EncodingJSON {
		if opaque, ok := quickOpaque(frame[4:]); ok {
			state.sent = true
			start := len(state.out)
			state.out = append(state.out, s.responses[wire.EncodingJSON]...)
			copy(state.out[start+s.opaqueAt[wire.EncodingJSON]:], opaque)
			return true
		}
	}
	if state.dec.Decode(frame, &state.cmd) != nil {
		return false
	}
	cmd := &state.cmd
	if cmd.IsResponse() || cmd.IsOneway() {
		return true
	}
	if isSend(cmd.Code) {
		state.sent = true
		state.out = s.appendResponse(state.out, cmd.Encoding, cmd.Opaque)
		return true
	}
	var header any
	code, remark := wire.ResponseSuccess, ""
	switch wire.RequestCode(cmd.Code) {
	case wire.RequestPullMessage:
		return s.pull(state, cmd)
	case wire.RequestGetMinOffset:
		header = wire.OffsetResponseHeader{}
	case wire.RequestGetMaxOffset:
		header = wire.OffsetResponseHeader{Offset: ceilingQueueEnd}
	case wire.RequestUpdateAndCreateTopic:
	default:
		code, remark = wire.ResponseRequestCodeNotSupported, "this server supports only sends and pulls"
	}
	state.out = wire.AppendResponse(state.out, cmd.Encoding, cmd.Opaque, code, remark, header, nil)
	return true
}

// quickOpaque extracts the ten-digit opaque from a JSON send header written by this generator,
// without parsing it. String values cannot match the key, because their quotes are escaped.
func quickOpaque(header []byte) (digits []byte, ok bool) {
	const key = `"opaque":`
	if !bytes.HasPrefix(header, []byte(`{"code":310,`)) && !bytes.HasPrefix(header, []byte(`{"code":320,`)) {
		return nil, false
	}
	at := bytes.Index(header, []byte(key)) + len(key)
	hasFixedWidth := at >= len(key) && len(header) >= at+opaqueWidth+1 && header[at+opaqueWidth] == ','
	if !hasFixedWidth || (header[at] != '1' && header[at] != '2') {
		return nil, false
	}
	return header[at : at+opaqueWidth], true
}

func isSend(code int32) bool {
	switch wire.RequestCode(code) {
	case wire.RequestSendMessage, wire.RequestSendMessageV2, wire.RequestSendBatchMessage:
		return true
	}
	return false
}

// appendResponse appends a send response of realistic size.
func (s *ceiling) appendResponse(dst []byte, enc wire.Encoding, opaque int32) []byte {
	return wire.AppendSendResponse(dst, enc, opaque, wire.ResponseSuccess, "", &wire.SendMessageResponse{
		StoreHost: s.host, PhyOffsets: []message.PhyOffset{1 << 40}, QueueID: 3, QueueOffset: 123_456_789,
		TransactionID: []byte(uniqSentinel), Region: "DefaultRegion", TraceOn: "true",
	})
}
