// Package bench implements `peregrine bench`, a load generator. It uses only RocketMQ's
// protocols, so it measures any compatible broker in the same way.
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
// that consumers use to detect loss, duplicates, reordering and corruption. A backlog may come from
// an earlier run, so its messages are counted by their offsets instead; see group.go. The generator
// evaluates a filter itself, to know which messages must arrive and which must not (filter.go).
//
// # Clients
//
// Each protocol has one client, which keeps the batch sizes and windows of the official client for
// Java. All of them run on the same workers, so every mode has every protocol:
//
//	        producer              consumer (consumer.go)
//	pull    frames.go             pull.go
//	pop     frames.go             pop.go
//	grpc    grpc.go, http2.go     grpc.go, http2.go
//
// # Structure
//
// A mode (modes.go) provides the [Options] for a workload. [Run] prepares the topic and backlog,
// drives the workers (worker.go) and returns a [Report], which table.go and
// html.go render. sweep.go, compare.go and plan.go combine several runs. cpu.go, stages.go and
// profile.go measure the broker's CPU time and where it goes, and spikes.go explains the worst
// latencies. [Run] leaves its topics and groups behind; a command deletes them, in cleanup.go.
//
// streams.go runs the streams of a file from package workload, each as a run of its own. kinds.go,
// listener.go and phases.go have what only those streams use. Package cpuprofile reads profiles.
//
// neighbours.go runs a small application (application.go) against a broker and a control
// (relay.go) at once, while other threads put a load on the broker (neighbour.go).
//
// A worker is a goroutine locked to a thread, with its own epoll set, sockets and histograms. It
// avoids the runtime's timers, which round short waits up to a millisecond in an idle process.
// Remoting's frames are prebuilt, patched in place and written in batches, so a message costs no
// allocation. Once a second each worker passes an interval of statistics to the caller of Run,
// which merges and recycles it. Workers otherwise share only the atomics in run, and the groups.
package bench
