// Package transaction holds half messages until their producer commits or rolls back, and
// periodically checks back with producers that have done neither. It uses the topics and formats of
// Apache RocketMQ 5.5.0 (TransactionalMessageServiceImpl, TransactionalMessageBridge,
// EndTransactionProcessor), so a directory can move between the two with open transactions.
//
//	record.go   half, committed, copied and discarded records
//	op.go       the body of op messages: half offsets, each followed by a comma
//	ledger.go   recent outcomes, unwritten op messages and the newest copy of each half message
//	end.go      END_TRANSACTION and RESUME_CHECK_HALF_MESSAGE
//	round.go    one round of checks
//	check.go    CHECK_TRANSACTION_STATE
//	service.go  the two goroutines, start and stop
//
// # Checks
//
// Half messages are stored in queue 0 of RMQ_SYS_TRANS_HALF_TOPIC. A commit or rollback is recorded
// by an op message that holds the half message's queue offset. A round scans both queues from its
// progress, the consumer offsets of CID_RMQ_SYS_TRANS. It copies each undecided half message to the
// end of the queue and asks the producer about the copy, so an open transaction never blocks
// progress.
//
// Three rules avoid duplicates that Apache delivers: a round knows the outcomes that are not yet in
// the op queue; ending an older copy also ends the newest; and a half message that was copied just
// before a crash is not copied again.
//
// # Concurrency
//
// End and Resume may block and are safe for concurrent use. The checker goroutine runs the rounds,
// and the op writer appends op messages in batches. ledger.mu is a leaf lock.
package transaction
