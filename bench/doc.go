// Package bench implements `peregrine bench`, a load generator. It uses only RocketMQ's
// protocols, so it measures any compatible broker in the same way. grpc.go has the gRPC
// client; the rest of this comment is about Remoting.
//
// # Method
//
// In an open loop (--rate), each message has a scheduled send time and its response time counts
// from then. A one-second stall therefore yields a second's worth of slow samples, which avoids
// coordinated omission. A closed loop measures only service time and under-represents stalls; the
// report says so.
//
// Rates count acknowledged messages only. Errors and skipped arrivals are reported separately. With
// --check-dispatch, a rate is valid only if all messages become visible within dispatchLagMax.
//
// Messages carry the same properties as the Java client's. Each body starts with a stamp (stamp.go)
// that consumers use to detect loss, duplicates, reordering and corruption.
//
// # Structure
//
// A mode (modes.go) provides the [Options] for a workload. [Run] prepares the topic and backlog,
// drives the workers (worker.go, pull.go) and returns a [Report], which table.go and
// html.go render. sweep.go, compare.go and plan.go combine several runs. cpu.go and profile.go
// measure the broker's CPU time and where it goes. [Run] leaves its topic and groups for the next
// run; a command deletes them at its end, in cleanup.go.
//
// neighbours.go runs a small application (application.go) against a broker and a control
// (relay.go) at once, while other threads put a load on the broker (neighbour.go).
//
// A worker is a goroutine locked to a thread, with its own epoll set, sockets and histograms. It
// avoids the runtime's timers, which round short waits up to a millisecond in an idle process.
// Frames are prebuilt, patched in place and written in batches, so a message costs no allocation,
// lock or channel operation. Once a second each worker passes an interval of statistics to the
// caller of Run, which merges and recycles it. Workers otherwise share only the atomics in run.
package bench
