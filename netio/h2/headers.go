package h2

import (
	"encoding/binary"
	"strconv"
	"strings"

	"golang.org/x/net/http2/hpack"

	"peregrine/internal/buffer"
)

// block is the state of the header block being received.
type block struct {
	id            uint32 // 0 between blocks
	endsStream    bool
	selfDependent bool
	start         *buffer.Buffer // the fragments so far
}

// headersOverhead returns the bytes that precede the fragment in a HEADERS frame.
func headersOverhead(flags uint8) int {
	n := 0
	if flags&flagPadded != 0 {
		n++
	}
	if flags&flagPriority != 0 {
		n += priorityBytes
	}
	return n
}

func (c *Conn) receiveHeaders(payload []byte) {
	f := &c.frame
	start, end := headersOverhead(f.flags), len(payload)
	if f.flags&flagPadded != 0 {
		end -= int(payload[0])
	}
	if end < start {
		c.fail(errProtocol, "the padding is longer than the frame")
		return
	}
	c.block.id = f.id
	c.block.endsStream = f.flags&flagEndStream != 0
	c.block.selfDependent = f.flags&flagPriority != 0 && binary.BigEndian.Uint32(payload[start-priorityBytes:])&streamIDMax == f.id
	c.receiveFragment(payload[start:end])
}

// receiveFragment collects a block and decodes it as a whole. The decoder would parse an incomplete
// field again for each fragment, and keep its buffer for it.
func (c *Conn) receiveFragment(fragment []byte) {
	b, isLast := &c.block, c.frame.flags&flagEndHeaders != 0
	if b.start != nil && len(b.start.B)+len(fragment) > headerBlockBytes {
		c.fail(errEnhanceYourCalm, "the header block is too large")
		return
	}
	if b.start != nil || !isLast {
		if !c.gather(&b.start, fragment, headerBlockBytes) || !isLast {
			return
		}
		fragment = b.start.B
		c.release(&b.start)
	}
	id := b.id
	b.id = 0
	// Even the block of a stream that will be refused is decoded, since it changes the HPACK table.
	if c.decode(fragment) {
		c.receiveBlock(id, &c.loop.request)
	}
}

// decode fills the loop's request. It returns false after a connection error.
func (c *Conn) decode(encoded []byte) bool {
	l := c.loop
	r := &l.request
	clear(r.values)
	*r = request{names: r.names, values: r.values, length: -1}
	// Decode from the loop's own copy. The decoder keeps a pointer to its last input, and would
	// otherwise keep one buffer alive for each connection.
	l.block = append(l.block[:0], encoded...)
	if _, err := c.decoder.Write(l.block); err != nil || c.decoder.Close() != nil {
		c.fail(errCompression, "invalid HPACK")
		return false
	}
	// A header block is free only if the client has authenticated and the block has not expanded
	// unusually. Even with ordinary use of the HPACK table, a read of 64 KiB can stand for 4,000
	// calls with 30 MiB of headers. A stranger could keep the loop busy with such calls, and each
	// rejection would even refill its allowance.
	isFree := c.trusted && r.size <= 2*(len(encoded)+tableBytes)
	return isFree || c.spend(blockCost)
}

// receiveBlock processes the headers or trailers of a request.
func (c *Conn) receiveBlock(id uint32, r *request) {
	if id <= c.highestID {
		c.receiveTrailers(id, r)
		return
	}
	c.highestID = id
	switch {
	case c.block.selfDependent, r.size <= headerListBytes && !r.isWellFormed(), c.block.endsStream && r.length > 0:
		// The request is malformed. Headers above headerListBytes are not judged here: they were
		// not all examined, and may only seem malformed. accept answers them with status 431.
		c.reset(id, errProtocol)
	case c.phase == phaseDraining, len(c.streams) >= c.streamsMax():
		// This code tells the client that the call has had no effect, so it can safely repeat it.
		c.reset(id, errRefusedStream)
	default:
		c.open(id, r)
	}
}

func (c *Conn) receiveTrailers(id uint32, r *request) {
	s := c.Stream(id)
	switch {
	case s == nil && c.wasReset(id):
		// The client has sent these trailers before it saw our reset.
		c.spend(1)
	case s == nil && id == c.highestID:
		c.fail(errStreamClosed, "HEADERS on a closed stream")
	case s == nil:
		c.fail(errProtocol, "stream IDs must increase")
	case s.ended:
		c.reset(id, errStreamClosed)
	case !c.block.endsStream, c.block.selfDependent, r.malformed, r.pseudo != 0, s.declared > 0:
		c.reset(id, errProtocol)
	default:
		s.ended = true
		s.endInput()
	}
}

// open creates the stream for a well-formed request.
//
// hot: 0 allocs.
func (c *Conn) open(id uint32, r *request) {
	s := c.loop.newStream(c.net.Loop().Iteration())
	s.conn = c
	s.id = id
	s.path = r.path
	s.window = initialWindow
	s.declared = r.length
	s.ended = c.block.endsStream
	held := streamBytes + len(r.path)
	for i, value := range r.values {
		s.headers[i] = value
		held += headerBytes + len(value)
	}
	c.acceptedID = id
	c.streams = append(c.streams, s)
	s.Charge(held)
	if s.accept(r) {
		s.opened = true
		c.handler.Opened(s)
	}
	if s.ended {
		s.endInput()
	}
}

// accept reports whether r is a call for the handler, and answers it otherwise. The checks have the
// order of grpc-go's.
func (s *Stream) accept(r *request) bool {
	timeout, isValid := parseTimeout(r.timeout)
	s.timeout = -1
	switch {
	case r.size > headerListBytes:
		s.refuse(r, "431", "The request's headers are too large.\n")
	case !isGRPC(r.contentType):
		s.refuse(r, "415", "This port serves only gRPC: the content-type must be application/grpc.\n")
	case r.timeout != "" && !isValid:
		s.Finish(Internal, "malformed grpc-timeout")
	case r.method != "POST":
		s.refuse(r, "405", "The method of a gRPC call must be POST.\n")
	case r.encoding != "" && r.encoding != "identity":
		s.Finish(Unimplemented, "compressed calls are not supported: turn off gRPC compression in the client")
	default:
		if isValid {
			s.timeout = timeout
		}
		return true
	}
	s.conn.spend(1)
	return false
}

func isGRPC(contentType string) bool {
	rest, ok := strings.CutPrefix(contentType, "application/grpc")
	return ok && (rest == "" || rest[0] == '+' || rest[0] == ';')
}

// refuse answers a request that is not a gRPC call. The stream stays open until the client has sent
// its body, because some HTTP clients drop the response of a stream that is reset.
func (s *Stream) refuse(r *request, status, text string) {
	c := s.conn
	if c.net.Closed() {
		return
	}
	s.foreign = true
	s.finished = true
	start := c.beginHeaders(s.id, 0)
	c.net.Out = appendField(c.net.Out, ":status", status)
	c.net.Out = appendField(c.net.Out, "content-type", "text/plain")
	if status == "405" {
		c.net.Out = appendField(c.net.Out, "allow", "POST")
	}
	c.endHeaders(start)
	if r.method != "HEAD" {
		s.write(nil, []byte(text), nil)
	}
	s.endOutput()
}

// The pseudo-headers of a request, as bits.
const (
	pseudoMethod = 1 << iota
	pseudoScheme
	pseudoPath
	pseudoAuthority
)

// request collects the fields of a header block.
type request struct {
	names  []string // Options.Headers
	values []string

	method, path, contentType, timeout, encoding string

	length     int64 // content-length, or -1
	size       int   // as SETTINGS_MAX_HEADER_LIST_SIZE counts it
	pseudo     uint8
	sawRegular bool
	malformed  bool
}

// add takes a field from the decoder.
//
// hot: 0 allocs.
func (r *request) add(f hpack.HeaderField) {
	// One encoded byte can stand for a field of 4 KiB in the HPACK table. So once the size is over
	// the limit, fields are only counted, and no longer examined.
	r.size = min(r.size+int(f.Size()), 1<<30)
	switch {
	case r.size > headerListBytes:
	case f.Name == "" || !isValidValue(f.Value):
		r.malformed = true
	case f.Name[0] == ':':
		r.addPseudo(f.Name, f.Value)
	default:
		r.addRegular(f.Name, f.Value)
	}
}

func (r *request) addPseudo(name, value string) {
	var bit uint8
	switch name {
	case ":method":
		bit = pseudoMethod
		r.method = value
	case ":scheme":
		bit = pseudoScheme
	case ":path":
		bit = pseudoPath
		r.path = value
	case ":authority":
		bit = pseudoAuthority
	}
	if bit == 0 || r.pseudo&bit != 0 || r.sawRegular {
		r.malformed = true
	}
	r.pseudo |= bit
	r.keep(name, value)
}

func (r *request) addRegular(name, value string) {
	r.sawRegular = true
	switch name {
	case "content-type":
		r.contentType = value
	case "grpc-timeout":
		r.timeout = value
	case "grpc-encoding":
		r.encoding = value
	case "content-length":
		r.addLength(value)
	case "te":
		r.malformed = r.malformed || value != "trailers"
	case "connection", "proxy-connection", "keep-alive", "transfer-encoding", "upgrade":
		r.malformed = true
	default:
		r.malformed = r.malformed || !isValidName(name)
	}
	r.keep(name, value)
}

func (r *request) addLength(value string) {
	const digitsMax = 20 // leading zeros would otherwise be parsed without limit
	if len(value) > digitsMax {
		r.malformed = true
		return
	}
	length, err := strconv.ParseUint(value, 10, 63)
	contradictsEarlier := r.length >= 0 && r.length != int64(length)
	r.malformed = r.malformed || err != nil || contradictsEarlier
	r.length = int64(length)
}

func (r *request) keep(name, value string) {
	for i, wanted := range r.names {
		if name == wanted && r.values[i] == "" {
			r.values[i] = value
		}
	}
}

// isWellFormed applies RFC 9113, sections 8.2, 8.3.1 and 8.5, to the headers of a request.
func (r *request) isWellFormed() bool {
	if r.method == "CONNECT" {
		return !r.malformed && r.pseudo == pseudoMethod|pseudoAuthority
	}
	return !r.malformed && r.method != "" && r.path != "" && r.pseudo&pseudoScheme != 0
}

func isValidName(name string) bool {
	for i := range len(name) {
		if c := name[i]; c <= ' ' || c >= 0x7f || c == ':' || (c >= 'A' && c <= 'Z') {
			return false
		}
	}
	return true
}

// isValidValue allows white space at the ends, as grpc-go does, because gRPC's metadata may have
// it.
func isValidValue(value string) bool {
	for i := range len(value) {
		if c := value[i]; c <= '\r' && (c == 0 || c == '\n' || c == '\r') {
			return false
		}
	}
	return true
}
