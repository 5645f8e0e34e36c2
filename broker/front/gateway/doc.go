// Package gateway owns the ports and the client connections, and decides where each request is
// served: by the broker of this process, or by a master on another node. It outlives that broker,
// which is replaced when it stops being the master, and in a proxy it runs without one.
//
//	gateway.go    opening and closing the ports; state.go has attaching a broker and handing over
//	loop.go       the netio.Handler; conn.go is a client's connection
//	remoting.go   where a Remoting request goes; proxy.go does the same for the proxy's port
//	grpc.go       where a gRPC call goes; call.go has those that are not simply served here
//	upstream.go   the way from one client to one broker name: hold, forward or serve here
//	link.go       a connection to a master; inbound.go is its other end, frames.go its format
//	stream.go     a forwarded or held gRPC call, as the broker sees it
//	queue.go      the requests that are held
//	late.go       the requests whose sender may have given up
//	lite.go       where the calls for lite topics go
//	nodes.go      the requests that only a member of the cluster may make
//	public.go     what a client with a public address may do without access control
//	revoked.go    closing the connections of a user that is gone
//	console.go    connections on behalf of a user of the web console
//	masters.go    where each master is, and whether it serves; topology.go has brokers and routes
//
// # Forwarding
//
// The gateway outlives a Broker, so a change of role closes no client's connection.
//
//  1. remoting.go or grpc.go finds the broker name that a request is for. If this process is not
//     its master, the request goes to the client's upstream for that broker name.
//  2. upstream.go writes it to a link: a connection to the master for this one client, on the same
//     loop. Without a link it holds the request, while masters.go looks for the master.
//  3. On the master, inbound.go passes it to the same front end as any other request, with the
//     client's address.
//
// wire/deadline.go and late.go keep a change from taking effect after its sender has given up, if
// its row has the trait AdminChange.
//
// # Links
//
// A link is a connection to a master's Remoting port that carries the requests of one client, of
// either protocol. It begins with FORWARD_CONNECTION, which names the client's address. The
// requests follow unchanged, with their signatures, so the master treats the link like that
// client's own connection. What arrives on a link is always served or rejected there, and so cannot
// loop.
//
// A client registers once per connection, by a heartbeat or by its Telemetry settings. The gateway
// keeps that registration, and repeats it on each new link and for each new broker of this process.
//
// At most openingMax links to one master are opening at a time. If thousands of clients arrive
// together, their heartbeats wait for as long as the master goes on accepting links.
//
// # Slow clients
//
// A node cannot know how large a response will be, or when a long poll will end. So it decides when
// the first bytes of a response have arrived on the link. If the budget for unsent responses has no
// room, by the same rules as for the clients of a master, the node leaves the rest in the socket.
// It also sends frameThrottle, so that the master holds back the client's other pulls and pops.
//
// # A planned handover
//
// Suppose that a client of slave B sends 1, 2 and 3 without waiting, while master A makes way for
// C.
//
//  1. B forwards 1. A begins to hold the requests of its own clients, and sends frameDismiss.
//  2. B has forwarded 2 before that arrives. It responds with frameEnd, and holds 3.
//  3. A serves everything before frameEnd, and answers the long polls as if their time were up.
//     When all links have ended and no request is in flight, Yield returns and A stops being the
//     master.
//  4. B learns of C, opens a link, repeats the registration and forwards 3. A does the same for its
//     own clients, while its broker is replaced.
//
// So no request is rejected, repeated or overtaken. If a link breaks instead, its requests fail
// with a code that makes the client retry. The gateway itself never repeats a request, since the
// request may have taken effect.
//
// # Reviews
//
// A write can close a connection in the middle of any function. So events mostly just record what
// has happened and ask for a review of the connection, which runs at the end of the iteration and
// acts on the present state. A connection that waits for something is reviewed every
// reviewInterval.
//
// Most of its tests are broker/tests/protocols/gateway_*_test.go and broker/forward_test.go.
package gateway
