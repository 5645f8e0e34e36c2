// Package flush implements group commit: it decides when to sync the log, syncs it and notifies
// waiters.
//
// It depends on neither the store nor connections. Event loops queue their own pending responses
// and learn the flushed offset through [Committer.Subscribe]. Goroutines that may block use
// [Committer.Wait].
//
// # Guarantees
//
// A sync acknowledges only data appended before it began, even if the [Log] reports more.
//
// There is no fixed batching window. In SYNC_FLUSH, syncs run back to back under load and a group
// consists of the appends made during the previous sync. Only for blocking senders that are about
// to send again does a sync wait a little; see gather.go. A single client waits for exactly one
// sync, because records that no client waits for begin none; see [Committer.RequestLater]. For
// ASYNC_FLUSH, see [Pace]. Between its syncs the log is written back in small steps, so that no
// sync sends a burst to the device; see internal/sysio/writeback.go.
//
// A failed sync is final. The kernel may mark pages clean that never reached the disk, so a
// successful retry would prove nothing. The error is sticky and no further sync is attempted.
//
// # Concurrency
//
// One flusher goroutine runs from Start until Stop or a failed sync. It alone calls Log.Sync. An
// event loop can also start and end a sync, without waiting for it; see [Committer.SyncOnLoop].
// Whichever of them has Committer.turn advances the flushed offset and calls the subscribers.
// Committer.mu guards only the waiter list and is never held during those calls.
//
// Before sleeping, the flusher publishes wakeAt and then rechecks the requested offset. A requester
// publishes its offset and then reads wakeAt. Atomics are sequentially consistent, so at least one
// sees the other. Only the goroutine that swaps wakeAt back to awake sends a token, so the send
// never blocks.
//
// The settings mean the same as for CommitLog.GroupCommitService and CommitLog.FlushRealTimeService
// in Apache RocketMQ 5.5.0. The mechanism differs: there, a request may wait up to 10 ms.
package flush
