// Package timer delivers messages at any time that their producer chooses, and recalls them. Such a
// message is stored in queue 0 of rmq_sys_wheel_timer, as TimerMessageStore of Apache RocketMQ
// 5.5.0 expects it, and is copied to its real topic when it is due.
//
// # Storage
//
// The pending timers form a priority queue on disk. The copier copies each record of the timer
// queue into the memtable, a heap. A checkpoint writes that to an immutable sorted file, a run, and
// runs of similar size are merged. Delivery takes the smallest entry of the memtable and the runs.
// So memory and the number of files depend neither on the number of timers nor on their times, and
// a timer outlives the log file that it came from.
//
// A checkpoint is written every 10 s, or sooner after up to 4 MiB of new timers. Eight runs of
// similar size are merged into one. A merge waits until the free space is twice its size. A run is
// deleted or rewritten once it is mostly delivered. If the record in an entry is corrupt, it is
// delivered from the log, provided that the log still has it. Any other corrupt entry is logged and
// skipped.
//
// # Why a timer is never early
//
// At 12:00:00.250 a producer asks for a delay of 5 s. Three steps lead to the delivery:
//
//  1. The send turns the delay into a time on the wall clock, 12:00:05.250 (Requested), and stores
//     that in the record as TIMER_OUT_MS (Divert). Nothing counts the delay again later, so a
//     restart, a merge or the promotion of a slave cannot shorten it.
//  2. The copier reads the due time back from TIMER_OUT_MS (dueOf), and starts the entry's key
//     with it. That rounds up, never down; see below.
//  3. deliverDue, the only function that delivers, reads the wall clock and stops at the first
//     entry that is due later. The end of a sleep only makes it look again. If the clock is set
//     back by an hour during the sleep, the timer waits for that hour too.
//
// Step 2 needs care because TIMER_OUT_MS is not the due time. Apache RocketMQ rounds that down to
// the start of a slot of up to a second, and records that it has written may be in the queue:
//
//	written by  requested     TIMER_OUT_MS  due
//	peregrine   12:00:05.250  12:00:05.249  12:00:05.250  a slot of 1 ms
//	Apache      12:00:05.250  12:00:05.000  12:00:06.000  a multiple of 100 ms: the longest slot
//	peregrine   12:00:05.301  12:00:05.301  12:00:05.302  05.300 would look like Apache's
//
// Everything else can only make a timer later: a backlog, a failed append, or the wait for a recall
// that may not be copied yet (copier.horizon). The replay relies on this guarantee.
//
// # Durability
//
// The log is the source of truth. A checkpoint names the runs, the position in each, and how far
// the queue is copied. A statelog.Follower has it written after the log is synced, and retention
// keeps the records that it does not cover. A delivered copy names its timer in the field for the
// prepared transaction offset, which no client can set.
//
// # How a timer survives a crash or a failover
//
//  1. The timer's record is replicated like any message. Each replica copies it to its own runs.
//  2. The master appends the delivery. A slave's follower finds that in the log, and cancels the
//     timer. After a crash, the master's own follower does so for all since the checkpoint.
//  3. Start waits until the follower has read the whole log. So a timer is pending exactly if this
//     log has no delivery of it: none is lost, and none is delivered twice.
//
// # Files
//
//	record.go                       what a send and a recall store
//	timer.go, loop.go               Service, and the delivery goroutine
//	copy.go, deliver.go             from the timer queue to the entries, and from those to the topics
//	entry.go, pending.go            the entries, their order, and how one cancels another
//	second.go                       recalls that have only the second of their timer
//	list.go, saved.go               the pending timers, for administrators and from a backup
//	run.go, merge.go                their files
//	state.go, replay.go             checkpoints, and the deliveries since
//	apache.go, stats.go             following, replacing and going back to Apache RocketMQ; statistics
//
// # Concurrency
//
// One goroutine, the delivery goroutine, copies the queue and delivers. Between its batches the
// follower can take Service.mu. Checkpoints and merges do their I/O without it. Arrived, Stats and
// the admin bodies are safe for concurrent use.
package timer
