// Package consumequeue maps queue offsets to log records (ConsumeQueue in Apache RocketMQ 5.5.0).
// Each queue is an array of fixed-size units in a series of files, and a Table holds all queues.
//
// Dispatch writes with Queue.AppendUnits and readers use a Cursor. The newest units are also kept
// in a ring in memory. Files are accessed with pread and pwrite through a shared descriptor cache,
// so a queue needs no mapping. Units are derived from the log and can be rebuilt.
//
// With enableConsumeQueueExt the files hold addresses into consumequeue_ext in place of tags codes.
// Reads resolve them, so callers do not see the difference.
package consumequeue
