// Package ha copies the CommitLog from a master to its slaves, byte for byte, with the two HA
// protocols of Apache RocketMQ 5.5.0: the classic one (DefaultHAService) and that of controller
// mode (AutoSwitchHAService), which adds epochs and the confirm offset.
//
//	frames.go   the frames of both protocols
//	epochs.go   epochFileCheckpoint, and where two logs part
//	dledger.go  the epochs of a log that a DLedger group has written
//	master.go   accepts slaves and turns their reports into acknowledgements
//	sender.go   one connection of a master
//	syncset.go  the SyncStateSet
//	lease.go    for how long the set vouches for its master
//	slave.go    finds the master, and agrees with it on where to continue
//	stream.go   checks and appends what the master sends
//
// A master has two goroutines per slave and none per send: a report moves the engine's gate, which
// releases every response that it covers. It reads what a slave needs from the log, so a slow slave
// costs one buffer. A slave copies the log on one goroutine.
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
