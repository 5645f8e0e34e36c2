// Package generator has the clients of `peregrine bench`, and drives a broker with them. [Run] runs
// one stream, and [RunStreams] runs the streams of a workload together.
//
// # Method
//
// In an open loop (--rate), each message has a scheduled send time and its response time counts
// from then. A one-second stall therefore yields a second's worth of slow samples, which avoids
// coordinated omission. A closed loop measures only service time and under-represents stalls; the
// report says so.
//
// Rates count acknowledged messages only. Errors and skipped arrivals are reported separately. With
// --check-dispatch, a rate is valid only if all messages become visible within DispatchLagMax.
//
// Messages carry the same properties as the Java client's. Each body starts with a stamp that
// consumers use to detect loss, duplicates, reordering and corruption. A backlog may come from an
// earlier run, so its messages are counted by their offsets instead; see group.go. The generator
// evaluates a filter itself, to know which messages must arrive and which must not (filter.go).
//
// # Clients
//
// Each protocol has one client, which keeps the batch sizes and windows of the official client for
// Java. All clients run on the same workers, so every kind of run has every protocol:
//
//	        producer              consumer (consumer.go)
//	pull    package requests      pull.go
//	pop     package requests      pop.go
//	grpc    grpc.go, http2.go     grpc.go, http2.go
//
// relay.go has the other end: the least that a server could do for these clients.
//
// # Workers
//
// A worker is a goroutine locked to a thread, with its own epoll set, sockets and histograms. It
// avoids the runtime's timers, which round short waits up to a millisecond in an idle process.
// Remoting's frames are prebuilt, patched in place and written in batches, so a message costs no
// allocation. Once a second each worker passes an interval of statistics to the caller of Run,
// which merges and recycles it. Workers otherwise share only the atomics in run, and the groups.
package generator
