// Package node assembles and runs one server: a broker, a name server, a controller or a proxy.
//
// The commands and the simulation call [New] and [Node.Run]. A program that embeds a broker calls
// [Start] and [Node.Stop]. The package parses no flags and knows no exit codes.
//
// # Start
//
// A broker starts in this order:
//
//  1. It resolves its address, loads its certificates and checks the path of its store.
//  2. It opens the HTTP ports, so that probes can follow the recovery.
//  3. It checks the other ports, the directories and the tier, to fail before a long recovery.
//  4. It starts its controller, if it has one.
//  5. It opens the store, the name server and the broker, and recovers.
//  6. It begins to handle signals, opens its ports and registers with the name servers.
//  7. In controller mode it asks for a role, and is ready once it has joined its cluster.
//
// A change of role that needs a new broker closes broker and store, and repeats steps 5 and 6. The
// ports for clients, the name server, the controller and the registration outlive that.
//
// # Stop
//
//  1. In controller mode, the node hands over its role and waits for its clients to move.
//  2. It unregisters, so that producers turn to other brokers.
//  3. It drains the broker and closes the store, within a time limit.
//  4. It stops its heartbeats, its controller, the HTTP ports and the log.
//
// After a fatal error it leaves broker and store to the end of the process, or to [Node.Release].
//
// The other kinds start access control, the controller, their own ports and the HTTP port, and stop
// them in reverse order.
//
// # Files
//
//   - node.go: Node, its options, and what all kinds share
//   - inprocess.go, machine.go: a broker within another program, and within a simulation
//   - broker.go, shutdown.go: the start, the replacement and the stop of a broker
//   - storepath.go, dev.go: whether the store directory is the right one
//   - tls.go, grpc.go: certificates and the gRPC port
//   - networks.go: the peers that are served without access control
//   - registration.go, replication.go: the links to name servers, replicas and controllers
//   - warmup.go, leave.go: joining and leaving a cluster
//   - standalone.go: what the kinds without a broker share
//   - namesrv.go, controller.go, proxy.go: those kinds, and their parts within a broker
//   - http.go, access.go, console.go, health.go: the HTTP routes, their guards and the probes
//   - metrics.go and the files named after it: metrics that are computed or have labels
//   - announce.go: the lines that report a successful start
package node
