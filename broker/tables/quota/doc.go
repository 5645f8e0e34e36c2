// Package quota limits what users and topics may produce and consume per second, and how much of
// the last part of the disk a user may take. Apache RocketMQ has neither.
//
//	table.go  the quotas that administrators set, as a table of the state log
//	meter.go  what a user or a topic has used, and how long its next request must wait
//	disk.go   the users' shares of the disk
//	writes.go what each record of the log costs, and which rate and which share pay for it
//
// # A producer over its quota
//
// A user may send 100 messages per second, so each costs 10 ms. Its meter holds the time up to
// which its messages have used the quota. That time never lies more than a second back, so after a
// pause the first 100 messages pass at once.
//
//  1. Message 150 moves the time to 500 ms from now. It is stored at once, but its response waits
//     that long. A producer that waits for its responses therefore slows to the quota.
//  2. One that does not wait reaches a second from now with message 200. Further ones are rejected,
//     and its connection is not read for a moment, so that the rejections cost little.
//
// A read is charged when its size is known, and the next one waits until that time has come.
// A send-back is charged as produced, and it too makes the next read wait.
package quota
