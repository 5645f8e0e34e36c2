package gateway

import (
	"encoding/binary"
	"slices"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/netio"
)

// A link carries the Remoting frames of its client as they are, and frames of its own:
//
//	offset 0: length of the rest, 4 bytes, big endian
//	offset 4: kind, 1 byte; a Remoting frame has its encoding there, 0 or 1
//	offset 5: id of a gRPC call, or 0; 4 bytes, big endian
//	offset 9: payload
//
// Nodes of different builds meet in an upgrade, so the numbers of the kinds must stay, and unknown
// ones are ignored.
const (
	lengthBytes      = 4
	frameHeaderBytes = 5
)

type frameKind uint8

// A flag is a payload of one byte, 0 or 1.
const (
	framePing      frameKind = 0x80 + iota // from either end
	frameDismiss                           // the master asks for frameEnd
	frameEnd                               // no more requests follow; the flag says that the client has left
	frameRead                              // the master has taken all requests before frameEnd
	frameThrottle                          // the flag says that the client is behind with reading
	frameTrust                             // the master has authenticated the client; the user's name
	frameOpen                              // begins a call, with a higher id than the last; see head.append
	framePart                              // the start of a response that is too large for one frame
	frameMessage                           // a request or a response of a call
	frameHalfClose                         // the client has sent its last request
	frameFinish                            // the master ends a call: its h2.Code in 1 byte, and a text
	frameClose                             // the client's stream has closed; see ending.append
	frameProbe                             // the master asks for a ping of the client
	frameProbed                            // the client has answered the ping
	frameCancel                            // the client has reset a closed stream, whose receipt is the id
	frameRevoked                           // the master has deleted or disabled the client's user
)

// linkFrame is a frame of a link's own.
type linkFrame struct {
	kind    frameKind
	id      uint32
	payload []byte
}

func (f *linkFrame) flag() bool { return len(f.payload) > 0 && f.payload[0] != 0 }

var flagSet = []byte{1}

// flag returns a read-only payload.
func flag(set bool) []byte {
	if set {
		return flagSet
	}
	return nil
}

// ending is how a client's stream has closed. The fields are those of frontend.Stream.
type ending struct {
	undelivered, aborted bool
	receipt              uint32
}

const endingBytes = 6

// append encodes the two flags in a byte each, and then the receipt.
//
// hot: 0 allocs.
func (e ending) append(dst []byte) []byte {
	var flags [2]byte
	if e.undelivered {
		flags[0] = 1
	}
	if e.aborted {
		flags[1] = 1
	}
	return binary.BigEndian.AppendUint32(append(dst, flags[:]...), e.receipt)
}

// ending decodes frameClose, whose payload must have endingBytes.
func (f *linkFrame) ending() ending {
	return ending{undelivered: f.flag(), aborted: f.payload[1] != 0, receipt: binary.BigEndian.Uint32(f.payload[2:])}
}

// parseFrame decodes a frame of the link's own, and returns false for a Remoting frame. frame does
// not include the length prefix. The payload aliases frame.
//
// hot: 0 allocs.
func parseFrame(frame []byte) (f linkFrame, ok bool) {
	if len(frame) < frameHeaderBytes || frameKind(frame[0]) < framePing {
		return f, false
	}
	return linkFrame{frameKind(frame[0]), binary.BigEndian.Uint32(frame[1:]), frame[frameHeaderBytes:]}, true
}

// writeFrame adds a frame to the output of nc, unless that is closing.
//
// hot: 0 allocs.
func writeFrame(nc *netio.Conn, kind frameKind, id uint32, payload []byte) {
	writeFrameWithBody(nc, kind, id, payload, nil)
}

// writeFrameWithBody is writeFrame for a payload that ends with body; see netio.Conn.AppendBody.
//
// hot: 0 allocs.
func writeFrameWithBody(nc *netio.Conn, kind frameKind, id uint32, head, body []byte) {
	if nc.Closed() {
		return
	}
	nc.Touch()
	out := binary.BigEndian.AppendUint32(nc.Out, uint32(frameHeaderBytes+len(head)+len(body)))
	out = append(out, byte(kind))
	out = binary.BigEndian.AppendUint32(out, id)
	nc.Out = append(out, head...)
	nc.AppendBody(body)
}

// writeCommand is writeFrame for a Remoting frame without its length.
//
// hot: 0 allocs.
func writeCommand(nc *netio.Conn, frame []byte) {
	if nc.Closed() {
		return
	}
	nc.Touch()
	nc.Out = append(binary.BigEndian.AppendUint32(nc.Out, uint32(len(frame))), frame...)
}

// keepalive pings the other end of a link, and closes the link if that end falls silent. Requests
// cannot serve as signs of life, because the client may be idle for long. It implements
// netio.Sweeper.
type keepalive struct {
	net   *netio.Conn
	heard time.Duration // on netio's clock
}

func (k *keepalive) start(nc *netio.Conn) {
	k.net = nc
	k.hear()
	nc.Sweeper = k
}

func (k *keepalive) hear() { k.heard = k.net.Loop().Clock() }

// Sweep implements netio.Sweeper.
func (k *keepalive) Sweep() {
	// Input that this end has left unread is no silence of the other end.
	if k.net.Loop().Clock()-k.heard > silenceMax && k.net.Unread() == 0 {
		k.net.Abandon(netio.ErrKeepalive)
	}
	writeFrame(k.net, framePing, 0, nil)
}

// head is the start of a gRPC call.
type head struct {
	timeout time.Duration // 0 if there is none
	// texts are the path and then the values of frontend.Headers.
	texts [1 + len(frontend.Headers)]string
}

// headBytesMax bounds an encoded head. It is larger than any headers that our HTTP/2 server
// accepts.
const headBytesMax = 32 << 10

func (h *head) bytes() (n int) {
	for _, text := range h.texts {
		n += len(text)
	}
	return n
}

// append encodes the timeout in ns, and each text after its length. The numbers are uvarints.
//
// hot: 0 allocs.
func (h *head) append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(h.timeout))
	for _, text := range h.texts {
		dst = append(binary.AppendUvarint(dst, uint64(len(text))), text...)
	}
	return dst
}

// parse decodes payload into h, and reports whether it is valid. Texts that are missing at the end
// become empty, and extra texts are ignored, so nodes may differ in their lists of headers.
//
// hot: 0 allocs if the texts stay the same.
func (h *head) parse(payload []byte) bool {
	timeout, n := binary.Uvarint(payload)
	if n <= 0 || int64(timeout) < 0 || len(payload) > headBytesMax {
		return false
	}
	h.timeout = time.Duration(timeout)
	payload = payload[n:]
	for i := range h.texts {
		size, n := binary.Uvarint(payload)
		if (n <= 0 && len(payload) > 0) || size > uint64(len(payload)-n) {
			return false
		}
		if text := payload[n : n+int(size)]; h.texts[i] != string(text) {
			h.texts[i] = string(text)
		}
		payload = payload[n+int(size):]
	}
	return true
}

// header returns the value of one of frontend.Headers.
func (h *head) header(name string) string { return h.texts[1+slices.Index(frontend.Headers[:], name)] }
