// Package statelog keeps the broker's tables in the CommitLog: topics, groups, request modes,
// users, quotas, offsets and queue locks. A change is a record of the topic rmq_sys_STATE_LOG. It
// is therefore replicated, confirmed and truncated like a message, and has a place among the
// messages. No replica can have a message but lack the topic that it was sent to.
//
// One function, Log.apply, changes the tables: on the master when it has appended a record, on a
// slave when the record is confirmed, and at a start for the records that the files lack.
//
// # The follower
//
// Other state follows from the log too, such as which delayed messages are delivered. All of it
// comes back in one way. A service is a Machine: it loads its checkpoint, and a Follower passes it
// the later records. A slave is a start that does not end, and a promotion reads what is left and
// starts the alarms. The Follower also decides when to save, waits for the log to be durable first,
// and keeps the log that the checkpoint lacks; see follower.go and saver.go.
//
// # A change
//
// An administrator raises a topic from 1 to 4 queues.
//
//  1. Log.Change takes the log's lock, and asks the topic table for the entry that says so.
//  2. It appends the entry, applies it, and releases the lock. A send to queue 3 is accepted from
//     now on. Its record follows the entry, so it cannot be confirmed without it.
//  3. It waits for the gate, as a send does, and for a sync. Only then does the response go out.
//
// If step 3 fails, the client gets an error and the change may or may not last, like a send that
// has timed out. If the master is deposed before any slave has the record, the broker is reopened
// from its files, and those never show a record that is not confirmed. For the same reason, a
// change that destroys something outside the tables has a second record; see topics.Table.Delete.
//
// Some changes are made on event loops, or too often for a record each: commits, groups that a pull
// creates, and locks. Their tables change first, and remember what the log lacks. Log.Flush appends
// the current values of those, every second and whenever a response depends on them.
//
// # Checkpoints
//
// Each table keeps its file, in the format of Apache RocketMQ, and the file says up to which log
// offset it reflects the records; see package statefile. A start replays the later ones. A file may
// already show some of them, so an entry holds a value and never a difference.
//
// A file that lacks anything is written every flushConsumerOffsetInterval, and at a clean stop. It
// is written only when the whole log is synced and its records cannot be truncated. So no saved
// offset has passed a message whose retry could be lost. An idle broker without consumers appends
// no record.
//
// A slave that polls Apache RocketMQ notes as peregrineAsOf at which log offset it copied the
// consumer offsets.
//
// # Histories
//
// Equal logs give equal tables only from an equal start. A history is a random name for that start.
// It is lost when the tables get anything that is not from the log, such as a file that Apache
// RocketMQ has written. A master without a history draws one, and a slave that has another one
// than its master needs a snapshot. The first half of the name stays, so that a replica can
// recognize a master that was started afresh, and never truncates its log for such a master.
//
// # Concurrency
//
// Log.mu orders appends with their application. It is never held while waiting for a sync or for a
// replica. It comes after the lock of a POP subscription and the transaction ledger, and before the
// locks of the tables. Table.Apply must respect that on a master.
//
// Further tests are broker/statelog_test.go and broker/statestart_test.go.
package statelog
