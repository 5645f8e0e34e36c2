// Package dispatch implements reput: it follows the CommitLog, appends a unit for each record to
// its ConsumeQueue and announces the new messages. It also maintains the checkpoint and the key
// index. Package broker/engine assembles these parts.
//
// It corresponds to DefaultMessageStore.ReputMessageService, CommitLogDispatcherBuildConsumeQueue
// and FlushConsumeQueueService in Apache RocketMQ 5.5.0, but shards the queues across goroutines.
//
// # Goroutines
//
//	reader        1  parses confirmed records in order into one batch per shard
//	shard         n  appends and announces units; a queue always uses the same shard
//	Checkpointer  1  writes and syncs queue files and advances the checkpoint
//	Indexer       1  follows LowWater and indexes keys; nothing waits for it
//
// The reader and the shards share a fixed set of batches and the progress table. There is no
// allocation, lock or clock read per record.
//
// # Inline runs
//
// Waking the reader, a shard and then the consumer's event loop costs a hundred times more than
// dispatching one record. So an event loop calls [Dispatcher.RunInline] after a small append. If
// the reader is parked, the loop runs the reader's code and then the shards' on its own goroutine.
// It leaves the rest to them at the first step that could block: a cold page, a queue without a
// file, a full ring, or a queue that the checkpointer is writing.
//
// # Order and visibility
//
//   - A record is dispatched only if it ends at or before Store.Confirmed, which is the flushed
//     offset in SYNC_FLUSH.
//   - The units of a queue are appended in log order. AppendUnits skips existing units, so
//     dispatching a range again after a crash is harmless.
//   - Announcer.Arrived is called after the units are readable, in offset order for each queue.
//   - LowWater is the offset before which all shards are done. The checkpoint, the lag and clean
//     shutdown depend on it, never on the reader's position.
//
// # Wakeups
//
// The reader sets parked and then rechecks Confirmed. A writer advances Confirmed and then checks
// parked in Wake. At least one of them sees the other, so no wakeup is lost and nothing polls.
// An inline run ends with the same two steps as the reader.
//
// # Locks
//
// progress.mu is a leaf. alarm.mu is held during Options.OnError. No lock is held while appending
// or announcing.
//
// # Corruption
//
// The corrupt ranges in the recovery report are skipped. That list is bounded, so any other invalid
// record before the recovered end skips the rest of its file. This process wrote everything after
// that end, so an invalid record there stops dispatch, where Apache would skip it.
package dispatch
