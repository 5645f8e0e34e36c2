// Package h2 is the server side of HTTP/2 (RFC 9113) with gRPC's message framing, on the event
// loops of netio. It knows no service and no message format; those are left to the [Handler].
//
//	conn.go      a connection's life: preface, timeouts, GOAWAY, and its memory
//	frames.go    splitting input into frames, and the control frames
//	headers.go   header blocks, and the requests that never reach the handler
//	input.go     DATA frames, messages, and the windows that the client is given
//	output.go    responses, and the windows that the client gives
//	stream.go    a stream's life
//
// # Use
//
// The listener needs [Protocol] in netio.Options.Protocols. Its netio.Handler calls [NewConn] in
// Opened, [Conn.Receive] in Frame, [Conn.Drained] for MailDrained and [Conn.Closed] in Closed. All
// methods must be called within an iteration of the connection's loop, no later than IterationEnd.
//
// # Reentrancy
//
// Callbacks may call any method of any stream. [Stream.Finish] usually calls Handler.Closed before
// it returns. [Stream.Send] and Finish may also write to the socket, and a failed write closes all
// streams of the connection at once.
//
// A closed stream ignores all calls until the iteration ends, and is then reused for another call.
// Work that outlives an iteration must therefore forget the *Stream in Closed, or keep its ID and
// ask [Conn.Stream]. Builds with the tags race or invariants never reuse streams, and panic on late
// use.
//
// # Memory
//
// Streams, their headers, incomplete requests and what the handler charges count toward netio's
// inbound budget. Responses that wait for a window count toward the outbound budget. Both last
// until the memory is freed, whatever the handler does meanwhile.
//
// A client may send 64 KiB on each stream. For a larger message it needs a grant: a window for the
// whole rest. A connection's grants are limited in bytes, but it can always have one, so its large
// requests take turns and cannot block each other. The connection's own window is always refilled.
//
// # Floods
//
// Frames that do no work are paid from an allowance, which responses and each sweep refill. A
// client that exhausts it gets ENHANCE_YOUR_CALM. See allowanceMax.
//
// # Differences from grpc-go
//
// There is no compression. A call that names a grpc-encoding ends with UNIMPLEMENTED, as in a
// grpc-go server without compressors. The transport only parses grpc-timeout; the client cancels a
// call that is late. Responses carry no custom metadata.
package h2
