// Package transaction holds half messages until their producer commits or rolls back, and
// periodically checks back with producers that have done neither. It uses the topics and formats of
// Apache RocketMQ 5.5.0 (TransactionalMessageServiceImpl, TransactionalMessageBridge,
// EndTransactionProcessor), so a directory can move between the two with open transactions.
//
//	record.go   half, committed, copied and discarded records
//	op.go       the body of op messages: half offsets, each followed by a comma
//	ledger.go   which transactions are open, and the newest copy of each
//	accounts.go the users' shares of the open and of the discarded transactions
//	recover.go  rebuilding the ledger at startup
//	end.go      END_TRANSACTION and RESUME_CHECK_HALF_MESSAGE
//	round.go    one round of checks
//	wait.go     transactions that cannot be checked yet
//	late.go     checks of discarded transactions
//	retain.go   what retention must keep, and reading from the tier
//	check.go    CHECK_TRANSACTION_STATE
//	list.go     the open transactions, for administrators
//	service.go  the two goroutines, start and stop
//
// # Checks
//
// Half messages are stored in queue 0 of RMQ_SYS_TRANS_HALF_TOPIC. A commit or rollback is recorded
// by an op message that holds the half message's queue offset. A round scans both queues from its
// progress, the consumer offsets of CID_RMQ_SYS_TRANS. For the first check it copies a half message
// to the end of the queue and asks the producer about the copy.
//
// For example, half messages 7 and 8 are old enough to be checked, and an op message says that 8
// has ended. The round appends a copy of 7, at offset 9, sends a check that names 9, and saves 9 as
// its progress. The producer can now end the transaction through 7, as its own commit would, or
// through 9, as its response does. Both have the same identity, so only the first has an effect.
//
// A transaction that is immune, has no producer to ask or has been checked before is not copied.
// The progress stays at its half message, and the round goes on behind it. Later half messages that
// are copied or discarded meanwhile get an op message, so that neither a restart nor Apache checks
// them again. A start reads all half messages from the progress on. To bound that work, a waiting
// half message is copied forward once the log has grown by 256 MiB or an eighth of a small disk,
// and by 16 times the size of all waiting half messages.
//
// After its last usual check, a transaction is discarded: it is copied to
// TRANS_CHECK_MAX_TIME_TOPIC, and holds neither the progress nor the log any more. Unless
// transactionCheckMax is set, the checks then go on at growing intervals.
//
// # Decisions
//
// Unlike in Apache, the first decision is final. A transaction is open only while its newest copy
// is at or after the progress and has not ended, so ended ones need no memory. A rollback writes
// its op message at once. Those of commits are batched and follow a sync, and after a crash the
// committed messages stand in for them. A discard is not a decision: the producer may still end the
// transaction, once.
//
// A batch is written within transactionOpBatchInterval. It follows a sync because a power cut could
// otherwise keep an op message and lose its committed message. The search for committed messages
// reads the log itself, so it also finds a message that compaction or reserve.time hides from
// consumers. retain.go keeps that evidence until its op message is written.
//
// # Concurrency
//
// End and Resume may block and are safe for concurrent use. The checker goroutine runs the rounds,
// and the op writer appends op messages in batches. Lock order: Store.HoldDeletions, ledger.mu,
// opWrite, the append lock. Accounts.mu also comes after ledger.mu.
package transaction
