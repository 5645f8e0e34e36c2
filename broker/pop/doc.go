// Package pop serves POP consumption: the broker hands out messages, hides them for a time, and
// delivers them again unless they are acknowledged. It knows nothing about connections. Clients see
// the behaviour of PopMessageProcessor, AckMessageProcessor and PopReviveService in Apache RocketMQ
// 5.5.0, but the state is kept differently.
//
// # State
//
// A subscription is the state of one group for one topic. It is in memory. For each queue it has
// the next offset to pop, and a delivery for each message that is popped and not yet acknowledged.
// A change is a list of entries. subscription.commit first appends them to the POP log, a topic in
// the CommitLog, and then applies them. A periodic snapshot bounds what a restart must read.
//
// A group's committed offset is that of its first unacknowledged message, and is saved only after
// the log is synced. It is therefore always a safe place to resume: for pull consumers, for Apache
// RocketMQ, and for this package if snapshot or entries are lost.
//
// # How a pop is retried
//
// At 12:00:00, group G pops offsets 5 and 6 of topic T with an invisible time of 30 s. It
// acknowledges only 6.
//
//	step  function        appended to the CommitLog        deliveries  committed offset
//	1     search.run      deliver 5 and 6, due 12:00:30    5, 6        5
//	2     Service.Ack     ack 6                            5           5
//	3     retryDue        a copy of 5, in %RETRY%G_T       5           5
//	4     retryDue        ack 5                            none        7
//
// Steps 3 and 4 run at 12:00:30, when the subscription's alarm calls expire. A pop of T also reads
// the group's retry topic, so a later one delivers the copy, and the steps begin again for that.
//
// An ordered pop is the exception, since a copy would lose its place. Its deliveries, the queue's
// batch, block the queue until they are due, and search.repeat then delivers them again in place.
// It still reads the retry topic, in the same way, for what others have put there.
//
// # How a pop is retried after a crash
//
// Open loads the snapshot, and a statelog.Follower passes on the entries that were logged after it,
// to the function that applied them the first time. A slave does the same as its log grows. That
// brings back each delivery with its handle and its due time. Recover then sets the alarms, which
// ring at once for what expired while the broker was down. There is no other retry path for a
// restart.
//
// A start also logs the whole state. If that takes several records, a replay applies all of them or
// none.
//
// No step waits for a sync, so a power cut can end the log after any of them:
//
//	last step in the log  after the restart
//	none                  5 and 6 are popped from T again
//	1                     5 and 6 are both retried at 12:00:30, although 6 was acknowledged
//	2                     5 is retried at 12:00:30, unless G acknowledges it with its old handle
//	3                     5 is copied again, and so is retried twice
//	4                     the copy waits in the retry topic
//
// A message may thus be repeated, but it is never lost. That rests on three rules:
//
//   - The copy (step 3) precedes the ack (step 4) in the same log.
//   - The replay stops at the first gap in the log, because corruption or a power cut could take
//     the copy and keep the ack. The replay of the committed offsets raises none after it,
//     which also protects send-backs and the dead letters of lite topics.
//   - The snapshot and the committed offsets are written only after the log is synced, so neither
//     can show step 4 while step 3 is not durable.
//
// # Files
//
//	poll.go, check.go, wait.go           a pop, its checks, and holding it until there is a message
//	search.go, take.go, peek.go          choosing queues and reading messages
//	start.go, members.go                 where a group begins; members with different filters
//	ack.go, retry.go                     how a delivery ends
//	receipts.go                          renewal, and deliveries that a client may lack
//	subscription.go, queue.go            the state; registry.go finds it, budget.go bounds it
//	entry.go, commit.go, apply.go        logging and applying a change
//	snapshot.go, replay.go, recover.go   restarts and slaves
//	follow.go, admin.go                  offsets that others commit, resets and deletions
//	unread.go                            retries of a group that no longer pops
//	retain.go, copies.go                 what retention must keep, and moving that out of its way
//	kinds.go                             light queues, batch records, compaction and the tier
//	saved.go                             reading a store from a backup
//	lite.go                              the seam for lite topics
//	takeover.go, modes.go                Apache RocketMQ's state; the choice between pull and POP
//
// # Concurrency
//
// Lock order: snapshotFile.mu; replay.mu; a subscription's mu, which is held during reads of the
// store; the broker's tables and the append lock; registry.mu; waitList.mu; leaves.
//
// An event loop runs the same code in store.NonBlocking mode. It only tries a subscription's lock,
// and gives up with ErrWouldBlock, before it has changed anything, at whatever needs the disk.
//
// A Blocking search does not wait for old records either. It reads as a store.Consumer, leaves a
// queue whose next record is being fetched, and is parked if it has found nothing else. A retry
// releases the lock while store.Store.Prefetch reads its messages.
package pop
