// Package netio is the network layer: it listens on several addresses, splits input into frames,
// buffers output and gives each event loop a mailbox. Interpreting frames is left to the [Handler].
//
// # Ownership
//
// One goroutine per listener accepts connections and passes them to N gnet event loops in turn. A
// connection stays on one loop, and only callbacks on that loop may use its *Conn and *Loop. Other
// goroutines hold a [ConnRef] and reach the loop through [Server.Post]. The lock order is claimMu,
// then mailbox.mu. No callback runs under either.
//
// # Iterations
//
// An iteration is a read from one connection, its deferred work, a mailbox drain, an open or a
// close. The first two wait for the connection's turn (scheduler.go), so that a busy connection
// cannot delay the others. Each iteration ends with these steps:
//
//  1. Handler.IterationEnd runs. Frame slices are invalid after it returns.
//  2. Each connection with output is written once.
//  3. Handler.IterationWritten runs.
//  4. Connections marked by CloseAfterIteration are closed.
//
// # Waking a loop
//
// A loop drains its mailbox after each read and each drain, so a post during those costs no system
// call. Otherwise the first post wakes the loop by writing to an eventfd (waker.go), which does
// not allocate. gnet exposes a loop only through its connections, so the eventfd is enrolled when
// the first one opens. Until then, or if enrolling fails, EventLoop.Execute is used. A waker costs
// two descriptors and, for about ten seconds, a goroutine of gnet's pool.
//
// # Framing
//
//	offset 0: length L, 4 bytes, big endian, 4 <= L <= 16,777,212 (NettyDecoder)
//	offset 4: L bytes, passed to Handler.Frame
//
// Complete frames alias the loop's read buffer. A trailing partial frame is copied to a gather
// buffer, so gnet's inbound ring stays empty and Peek never allocates. The gather buffer is sized
// by the bytes received, not by the declared length.
//
// A listener with an entry in Options.Protocols is not framed. Its handler parses the input and
// reports the memory that it holds (unframed.go); package h2 does so for HTTP/2.
//
// # TLS
//
// The first byte after an optional PROXY header tells TLS from plaintext (tls.go). The socket stays
// with its loop, and crypto/tls runs on a net.Conn in memory. The handshake runs on a goroutine,
// which the loop feeds with copies and which answers through the mailbox. Afterwards the loop
// itself decrypts each read, before framing, and encrypts each write, so all limits apply alike.
// Requests are dropped if their connection closes before our side of the handshake has ended.
//
// # Simulation
//
// gnet needs descriptors and epoll, which a testing/synctest bubble cannot wait for. With
// Options.Network, the same loops therefore run on plain goroutines and net.Conns (stream.go).
//
// # Pitfalls of gnet v2.10.2
//
// Recheck these workarounds when upgrading gnet.
//
//	Listening and shutdown
//	- gnet's acceptor ends the engine on EMFILE and cannot serve both IP families on one
//	  socket. We accept ourselves and enroll connections with one gnet.Client per loop.
//	- A Client reports a failed loop only in its log. See gnetLogger.Errorf.
//	- During shutdown, Execute can write to a closed and reused descriptor. Server.stop
//	  closes the mailboxes first.
//
//	Reading
//	- Unread input grows without limit, the ring copies split frames twice, and OnTraffic
//	  runs once per read. Each iteration therefore consumes all input.
//	- Peek aliases the read buffer. Race and invariants builds poison it afterwards.
//	- A length of 0 means "everything". We only use Peek(-1) and Discard(-1).
//	- A connection cannot be left unread. pause.go changes its events in the epoll descriptor.
//	- A half-close ends the connection, as it does in Apache RocketMQ.
//
//	Writing
//	- Write on a closed connection reaches the descriptor's next owner. See phaseClosed.
//	- Outbound buffers are unbounded. outbound.go limits them per connection and in total.
//	- Callbacks of asynchronous writes fire before the data is sent, lack a context and are
//	  lost at shutdown. ReadFrom and Flush can hang. We use none of them.
//	- Writev fails above 1,024 slices and modifies its argument. We pass our own array.
//	- Close drops pending output. CloseAfterIteration waits up to Limits.CloseLinger.
//	- There is no sendfile. We use Writev on the mapping.
//
//	Other
//	- There are no deadlines. Server.tick signals the loops to sweep.
//	- A panic ends the process. Every Handler call is wrapped in a recover.
//	- Addresses and setters are invalid after close. Server.admit copies the addresses.
//	- The logger is process-wide (logging.go). We do not use the poll_opt or gc_opt tags.
//	- A loop reads all that is ready, and yields its thread before it blocks. See poll.go,
//	  which reads two unexported fields.
//	- Execute, Wake and AsyncWrite allocate on every call. See waker.go.
//	- Enroll accepts only TCP, UDP and Unix connections, hides epoll errors and never
//	  responds if the loop exits first. We rely on OnOpen and bound the wait.
package netio
