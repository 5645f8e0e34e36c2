package grpc

import (
	"cmp"
	"fmt"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/tables/groups"
	"peregrine/internal/diagnosis"
	"peregrine/internal/message"
)

// Remoting producers compress with zlib, LZ4 or zstd, but the gRPC protocol has only the encoding
// GZIP. Apache RocketMQ's proxy marks every compressed body as GZIP, which several SDKs cannot
// read. So this broker delivers a body decompressed, unless the response would become too large.
// The body then stays compressed, in a format that the SDK can read.

// bodySupport says which bodies an SDK can take, in all of its releases.
type bodySupport uint8

const (
	// readsGzip is what the protocol asks of a client, with gRPC's default of
	// clientMessageBytesMax. It holds for the SDKs for Node and C#, and for Go before 5.1.4.
	readsGzip bodySupport = iota
	// readsZlib is for the SDKs that take a message of any size, and read zlib under the encoding
	// GZIP. The SDK for C++ and the older SDKs for Java cannot read real gzip.
	readsZlib
	// readsPlain is for the Rust SDK, which passes a compressed body to the application as if it
	// were the content. It has gRPC's default limit too.
	readsPlain
)

// bodySupportOf takes the headers of a call. See checksCRC32 for the versions of the SDK for Go.
func bodySupportOf(language, version string) bodySupport {
	switch {
	case language == "JAVA", language == "PYTHON", language == "CPP", language == "GO" && version >= "5.1":
		return readsZlib
	case language == "RUST":
		return readsPlain
	}
	return readsGzip
}

// payload is a body as it is sent.
type payload struct {
	bytes    []byte // may alias the record
	encoding pb.Encoding
	inflated int   // how many bytes were decompressed to get it
	err      error // why the body could not be decompressed, and is sent as it is stored
	// needsRoom, if not 0, is the size of a body that was left out because it exceeds its room.
	needsRoom int
}

// room is the memory that a body may take when it is decompressed or converted.
type room struct {
	plainBytes int  // a body with more content stays compressed if the SDK can read that
	bytesMax   int  // a body that would be sent with more bytes is left out
	isReserved bool // bytesMax has been reserved for this very body
	isShort    bool // memory for responses is short
}

// needsInflating reports whether a record's body is compressed, and is not gzip. Only records that
// Apache RocketMQ has stored are gzip.
func needsInflating(v *message.View) bool {
	return v.SysFlag&message.SysFlagCompressed != 0 && !message.IsGzip(v.Body)
}

// storedBody returns the body of a record as it is stored.
//
// hot: 0 allocs.
func storedBody(v *message.View) payload {
	if v.SysFlag&message.SysFlagCompressed == 0 {
		return payload{bytes: v.Body, encoding: pb.Encoding_IDENTITY}
	}
	return payload{bytes: v.Body, encoding: pb.Encoding_GZIP}
}

// bodyOf returns the body to deliver. For the SDKs that take any size, compressing a body again is
// worth its time only if memory is short.
func (s encoder) bodyOf(v *message.View, r room) payload {
	body := storedBody(v)
	if !needsInflating(v) {
		return body
	}
	readsStored := s.bodies == readsZlib && message.IsZlib(v.Body, v.SysFlag)
	converts := s.bodies == readsGzip || (s.bodies == readsZlib && !readsStored && r.isShort)
	if !readsStored && !converts {
		r.plainBytes = r.bytesMax
	}
	var buffer []byte
	if r.isReserved {
		// A buffer that grows step by step would take three times the memory that is reserved.
		buffer = make([]byte, 0, r.plainBytes)
	}
	content, size, err := message.DecompressIfFits(buffer, v.Body, v.SysFlag, r.plainBytes, inflatedBytesMax)
	switch {
	case err != nil:
	case size <= r.plainBytes:
		return payload{bytes: content, encoding: pb.Encoding_IDENTITY, inflated: size}
	case readsStored:
		body.inflated = size
		return body
	case !converts:
		return payload{needsRoom: size}
	default:
		convert := message.ToGzip
		if s.bodies == readsZlib {
			convert = message.RecompressAsZlib
		}
		content, _, err = convert(v.Body, v.SysFlag, inflatedBytesMax)
		// The pop has been admitted with the stored size, so only the growth needs room.
		if len(content)-len(v.Body) > r.bytesMax {
			return payload{needsRoom: len(content)}
		}
		if err == nil {
			return payload{bytes: content, encoding: pb.Encoding_GZIP, inflated: size}
		}
	}
	// Send what Apache RocketMQ sends. With IDENTITY, the application would take the compressed
	// bytes for the content and acknowledge them.
	s.Logger.Warn("cannot decompress a message; delivering it as stored", "topic", string(v.Topic), "position", v.PhyOffset, "err", err)
	body.err = err
	return body
}

// whyUndeliverable returns a clause that says why the client may be unable to take a message. It
// returns "" for an ordinary message.
func (s encoder) whyUndeliverable(headBytes int, body payload) string {
	switch size := headBytes + len(body.bytes); {
	case body.err != nil:
		return fmt.Sprintf("its body of %d bytes is sent as it is stored, since the broker cannot decompress it (%v); "+
			"correct the producer, or consume the message over Remoting", len(body.bytes), body.err)
	case size > clientMessageBytesMax && s.bodies != readsZlib:
		return fmt.Sprintf("it is sent with %d bytes, and that member's SDK takes at most %d by default; "+
			"send smaller messages, or use the SDK for Java, for Python, or for Go from 5.1.4 on", size, clientMessageBytesMax)
	}
	return ""
}

// reportUndeliverable names the first message of the result in the log, and keeps it for the
// diagnosis of its group. reason is a result of whyUndeliverable.
func (r *receiver) reportUndeliverable(reason string) {
	s, m := r.call.conn.server, &r.pop.Result.Messages[0]
	v, attempt := &m.View, m.ReconsumeTimes+1
	offsetID := string(v.StoreHost.AppendMsgID(nil, v.PhyOffset))
	key, _ := message.GetProperty(v.Properties, message.PropertyUniqKey)
	id := cmp.Or(validText(string(key[:min(len(key), messageIDBytesMax)])), offsetID)
	s.Logger.Warn("a gRPC consumer may be unable to take a message", "group", r.pop.Group, "topic", r.pop.Topic, "id", id,
		"client", r.call.clientID, "attempt", attempt, "hint", reason)

	if g := s.Groups.Find(r.pop.Group); g != nil {
		// A push consumer that keeps the order makes its dead letters itself, at any attempt.
		mayBeLast := attempt >= r.pop.AttemptsMax || (r.autoRenew && (r.pop.Ordered || r.isLite))
		named := diagnosis.Message{Topic: string(v.Topic), Queue: int32(v.QueueID), Offset: int64(v.QueueOffset),
			ID: id, OffsetID: offsetID}
		g.Undeliverable.Store(&groups.Undeliverable{Message: named, Member: r.call.session.client.ID, Reason: reason,
			SentAt: message.SteadyNow(), HasFailed: attempt > 1, MayBeLast: mayBeLast, AttemptID: r.pop.AttemptID})
	}
}

// wasUndeliverable reports whether the latest undeliverable message of a group was the response to
// a receive with this attempt id. The Node SDK repeats the id after any error. Such a repetition is
// normally no attempt, so the message would block its FIFO queue for ever.
//
// hot: 0 allocs.
func (s *Server) wasUndeliverable(group, attemptID string) bool {
	var u *groups.Undeliverable
	if g := s.Groups.Find(group); g != nil {
		u = g.Undeliverable.Load()
	}
	return u != nil && u.AttemptID == attemptID
}
