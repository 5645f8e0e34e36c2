package h2

import (
	"encoding/binary"
	"slices"

	"peregrine/internal/buffer"
)

type frameType uint8

const (
	frameData frameType = iota
	frameHeaders
	framePriority
	frameReset
	frameSettings
	framePushPromise
	framePing
	frameGoAway
	frameWindowUpdate
	frameContinuation
)

const (
	flagEndStream  = 0x01
	flagAck        = 0x01
	flagEndHeaders = 0x04
	flagPadded     = 0x08
	flagPriority   = 0x20
)

const (
	settingTable = iota + 1
	settingPush
	settingStreams
	settingWindow
	settingFrame
	settingHeaderList
)

// errorCode is the code of an RST_STREAM or GOAWAY frame.
type errorCode uint32

const (
	errNone            errorCode = 0
	errProtocol        errorCode = 1
	errFlowControl     errorCode = 3
	errStreamClosed    errorCode = 5
	errFrameSize       errorCode = 6
	errRefusedStream   errorCode = 7
	errCompression     errorCode = 9
	errEnhanceYourCalm errorCode = 11
)

const (
	frameHeaderBytes = 9
	settingBytes     = 6
	priorityBytes    = 5
	pingBytes        = 8
)

// frame is the state of the frame being received.
type frame struct {
	header    [frameHeaderBytes]byte
	headerLen uint8 // all other fields are valid once the header is complete
	kind      frameType
	flags     uint8
	id        uint32
	left      int            // bytes of the payload that are still to come
	start     *buffer.Buffer // the payload so far, unless it is DATA

	// DATA is passed on as it arrives.
	stream        *Stream // nil if the data is discarded
	padding       int
	awaitsPadding bool // the length of the padding is the next byte
}

// readFrame consumes data up to the end of one frame, and returns the rest.
//
// hot: 0 allocs.
func (c *Conn) readFrame(data []byte) []byte {
	f := &c.frame
	if f.headerLen < frameHeaderBytes {
		n := copy(f.header[f.headerLen:], data)
		f.headerLen += uint8(n)
		data = data[n:]
		if f.headerLen < frameHeaderBytes || !c.beginFrame() {
			return nil
		}
	}
	n := min(f.left, len(data))
	part := data[:n:n]
	f.left -= n
	switch {
	case f.kind == frameData:
		c.receiveData(part)
	case f.left == 0 && f.start == nil:
		// A frame that has arrived in one read needs no copy.
		c.receiveFrame(part)
	case n > 0 && c.gather(&f.start, part, n+f.left) && f.left == 0:
		payload := f.start.B
		c.release(&f.start)
		c.receiveFrame(payload)
	}
	if f.left == 0 {
		// The frame is complete. It may have opened a window or freed a queue, and no socket event
		// reports that, so try to write the queued output now.
		f.headerLen = 0
		c.Drained()
	}
	return data[n:]
}

// beginFrame parses and checks a frame's header. It returns false after a connection error.
func (c *Conn) beginFrame() bool {
	f := &c.frame
	f.left = int(binary.BigEndian.Uint32(f.header[:]) >> 8)
	f.kind = frameType(f.header[3])
	f.flags = f.header[4]
	f.id = binary.BigEndian.Uint32(f.header[5:]) & streamIDMax
	switch {
	case c.phase == phaseSettings && (f.kind != frameSettings || f.flags&flagAck != 0):
		c.fail(errProtocol, "the first frame must be SETTINGS")
	case f.left > frameBytesMax:
		c.fail(errFrameSize, "a frame exceeds SETTINGS_MAX_FRAME_SIZE")
	case (f.kind == frameContinuation) != (c.block.id != 0), f.kind == frameContinuation && f.id != c.block.id:
		c.fail(errProtocol, "CONTINUATION must follow, and only follow, an incomplete header block")
	case !c.allowsStream(f.kind, f.id):
		c.fail(errProtocol, "this type of frame is not allowed on this stream")
	case !allowsLength(f.kind, f.flags, f.left):
		c.fail(errFrameSize, "this type of frame cannot have this length")
	case f.kind == frameData:
		c.beginData()
	}
	return !c.net.Closed()
}

// isIdle reports whether the client has not used the stream yet. We never open one.
func (c *Conn) isIdle(id uint32) bool { return id%2 == 0 || id > c.highestID }

func (c *Conn) allowsStream(kind frameType, id uint32) bool {
	switch kind {
	case frameData, frameReset:
		return !c.isIdle(id)
	case frameHeaders:
		return id%2 == 1
	case framePriority:
		return id != 0
	case frameSettings, framePing, frameGoAway:
		return id == 0
	case frameWindowUpdate:
		return id == 0 || !c.isIdle(id)
	}
	return kind != framePushPromise
}

func allowsLength(kind frameType, flags uint8, length int) bool {
	switch kind {
	case frameData:
		return length > 0 || flags&flagPadded == 0
	case frameHeaders:
		return length >= headersOverhead(flags)
	case frameReset, frameWindowUpdate:
		return length == 4
	case frameSettings:
		return length%settingBytes == 0 && (length == 0 || flags&flagAck == 0)
	case framePing:
		return length == pingBytes
	case frameGoAway:
		return length >= 8
	}
	return true
}

// receiveFrame processes a whole frame other than DATA. Unknown types are ignored, and so is
// GOAWAY, which concerns only streams that a server opens.
func (c *Conn) receiveFrame(payload []byte) {
	f := &c.frame
	// Every frame is paid from the allowance against floods, except HEADERS, which start calls and
	// so are real work. decode charges for the header blocks that can be abused.
	if f.kind != frameHeaders && !c.spend(1) {
		return
	}
	switch f.kind {
	case frameHeaders:
		c.receiveHeaders(payload)
	case frameContinuation:
		c.receiveFragment(payload)
	case framePriority:
		if len(payload) != priorityBytes {
			c.reset(f.id, errFrameSize)
		} else if binary.BigEndian.Uint32(payload)&streamIDMax == f.id {
			c.reset(f.id, errProtocol)
		}
	case frameReset:
		c.receiveReset(f.id, errorCode(binary.BigEndian.Uint32(payload)))
	case frameSettings:
		if f.flags&flagAck == 0 {
			c.receiveSettings(payload)
		}
	case framePing:
		c.receivePing(payload)
	case frameWindowUpdate:
		c.receiveWindowUpdate(f.id, int64(binary.BigEndian.Uint32(payload)&windowMax))
	}
}

func (c *Conn) receiveReset(id uint32, code errorCode) {
	if s := c.Stream(id); s != nil {
		s.wasReset = true
		c.drop(s)
	} else if code != errNone && c.Cancelled != nil {
		// The stream is already closed here, so the client has given up before it read the
		// response. A reset with errNone does not mean that: some clients send it after a complete
		// call.
		c.Cancelled(id)
	}
}

func (c *Conn) receiveSettings(payload []byte) {
	window := c.peerWindow
	hasNoTable := false
	for ; len(payload) > 0; payload = payload[settingBytes:] {
		id, value := binary.BigEndian.Uint16(payload), binary.BigEndian.Uint32(payload[2:])
		switch {
		case id == settingPush && value > 1, id == settingFrame && (value < frameBytesMax || value > frameSettingMax):
			c.fail(errProtocol, "a setting is out of range")
			return
		case id == settingWindow && value > windowMax:
			c.fail(errFlowControl, "SETTINGS_INITIAL_WINDOW_SIZE is out of range")
			return
		case id == settingWindow:
			window = int64(value)
		case id == settingTable && value < tableBytes:
			c.owesEmptyTable = true
			hasNoTable = value == 0
		}
	}
	// These first settings identify a proxy like nginx; see Stream.Receipt.
	if c.phase == phaseSettings {
		c.isOneByOne = hasNoTable && window == windowMax
	}
	c.phase = max(c.phase, phaseOpen)
	c.setPeerWindow(window)
	c.writeFrame(frameSettings, flagAck, 0, nil)
}

// The payloads of the pings with which clients estimate the bandwidth-delay product.
const (
	probeOfGo   = "\x02\x04\x10\x10\x09\x0e\x07\x07" // bdpPing of grpc-go
	probeOfJava = "\x00\x00\x00\x00\x00\x00\x04\xd2" // AbstractNettyHandler.BDP_MEASUREMENT_PING
)

// receivePing answers a ping.
//
// The Go and Java SDKs send a probe after every response unless one is unanswered, which doubles
// the reads and writes of a client that makes one call at a time. Their estimate matters only when
// a window fills up, so the answer waits until probeBytes have been written, or for the next sweep.
func (c *Conn) receivePing(payload []byte) {
	switch {
	case c.frame.flags&flagAck != 0:
		if c.phase == phaseWarned && string(payload) == pingGoAway {
			c.refuseNewStreams()
		} else if string(payload[:len(pingReceipt)]) == pingReceipt {
			c.receivePingAck(binary.BigEndian.Uint32(payload[len(pingReceipt):]))
		}
	case string(payload) == probeOfGo, string(payload) == probeOfJava:
		c.writeProbeAck()
		c.probe = [pingBytes]byte(payload)
		c.owesProbeAck = true
		if c.sinceProbe > probeBytes {
			c.writeProbeAck()
		}
		c.sinceProbe = 0
	default:
		c.writeFrame(framePing, flagAck, 0, payload)
	}
}

func (c *Conn) writeProbeAck() {
	if c.owesProbeAck {
		c.owesProbeAck = false
		c.writeFrame(framePing, flagAck, 0, c.probe[:])
	}
}

// reset ends a stream with a stream error.
func (c *Conn) reset(id uint32, code errorCode) {
	if c.isIdle(id) {
		// RST_STREAM must not be sent for an idle stream, so the whole connection fails.
		c.fail(code, "invalid frame on an idle stream")
		return
	}
	// Frames that have crossed our RST_STREAM must be ignored (RFC 9113, section 5.1).
	if !c.spend(1) || c.wasReset(id) {
		return
	}
	c.writeReset(id, code)
	if s := c.Stream(id); s != nil {
		c.drop(s)
	}
}

func (c *Conn) writeReset(id uint32, code errorCode) {
	copy(c.resets[1:], c.resets[:])
	c.resets[0] = id
	c.writeNumber(frameReset, id, uint32(code))
}

// wasReset reports whether we have recently reset the stream, so that its frames may still arrive.
func (c *Conn) wasReset(id uint32) bool { return slices.Contains(c.resets[:], id) }

func appendFrameHeader(b []byte, length int, kind frameType, flags uint8, id uint32) []byte {
	return append(b, byte(length>>16), byte(length>>8), byte(length), byte(kind), flags, byte(id>>24), byte(id>>16), byte(id>>8), byte(id))
}

// writeFrame appends a frame to the output, unless the connection is closing.
//
// hot: 0 allocs.
func (c *Conn) writeFrame(kind frameType, flags uint8, id uint32, payload []byte) {
	if !c.net.Closed() {
		c.net.Touch()
		c.net.Out = append(appendFrameHeader(c.net.Out, len(payload), kind, flags, id), payload...)
	}
}

// writeNumber writes a frame whose payload is one number.
func (c *Conn) writeNumber(kind frameType, id, number uint32) {
	var b [4]byte
	binary.BigEndian.PutUint32(b[:], number)
	c.writeFrame(kind, 0, id, b[:])
}
