// Package ha copies the CommitLog from a master to its slaves, byte for byte, with the two HA
// protocols of Apache RocketMQ 5.5.0: the classic one (DefaultHAService) and that of controller
// mode (AutoSwitchHAService), which adds epochs and the confirm offset.
//
//	frames.go   the frames of both protocols
//	epochs.go   epochFileCheckpoint, and where two logs part
//	master.go   accepts slaves and turns their reports into acknowledgements
//	hadslave.go the file by which a SYNC_MASTER remembers that it has had a slave
//	sender.go   one connection of a master
//	syncset.go  the SyncStateSet
//	slow.go     finds a slave that is much slower than the others
//	lease.go    for how long the set vouches for its master
//	slave.go    finds the master, and agrees with it on where to continue
//	stream.go   checks and appends what the master sends
//
// A master has two goroutines per slave and none per send: a report moves the engine's gate, which
// releases every response that it covers. It reads what a slave needs from the log, so a slow slave
// costs one buffer. A slave copies the log on one goroutine.
//
// # Replicating a record
//
// A record reaches a slave in these steps:
//
//  1. An append wakes one sender per slave, in sender.go, which writes the new bytes of the log to
//     its socket.
//  2. The slave's stream.go validates whole records, appends them with CommitLog.AppendRaw and
//     reports its new end. Its own engine syncs and dispatches them.
//  3. The master passes the report to the gate, which releases the send responses that were waiting
//     for the slave, as it does after a sync. With allAckInSyncStateSet the report also raises the
//     confirm limit, the log offset up to which dispatch may make messages visible.
//  4. The tables are in the log too. broker/state/statelog applies their records when they are
//     dispatched, with the function that the master used. Only a master without state records, such
//     as Apache RocketMQ, is polled, by broker/migrate/slavesync.
//
// # Safety with allAckInSyncStateSet
//
// The controller may elect any member of the set that it has on record. So the master waits for
// every broker that may be in that set: for a new member from before it is proposed, and for a
// leaving one until the controller has agreed. The same rule fences a deposed master, whose
// successor no longer reports to it and whose proposals are refused.
//
// Lock order: Master.mu, then the append lock. Epochs.mu is a leaf that is held during a write.
package ha
