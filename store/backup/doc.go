// Package backup copies a running broker into a directory, and restores a store from there.
//
//	format.go   the files of a backup, and how they are checked
//	manifest.go the generations, and when they expire
//	scan.go     the records of a piece
//	save.go     one run of a backup
//	transfer.go the part of a run that reads the log from one replica
//	state.go    the snapshot of a generation, and its shared parts
//	base.go     the generation from before the first run
//	verify.go   finding damage, and listing the generations
//	settings.go the settings that a restore must not weaken
//	restore.go  a store from a backup
//
// A generation is what a new replica gets: a snapshot of the state files, and the log up to the end
// of that snapshot; see package snapshot. The queues and the key index are left out, because the
// first start of the restored broker builds them from the log. That start also replays the log
// after the snapshot. So a restore reaches any later moment by ending the log there.
//
// # Files
//
// The directory has one subdirectory for each broker name, with these files:
//
//	backup.json           the manifest, which lists the other files of the backup
//	backup-copy.json      the same, since the loss of the manifest would take all generations
//	snapshot-TIME         the stream of a snapshot, without its large files
//	state-SHA256          a part: one large file of any number of snapshots
//	log-START-END-CRC     a piece: the log from START to END, within one log file
//
// No file is ever changed. A run adds files, replaces the manifest with one rename, and only then
// deletes the files that the new manifest does not list. So the previous backup stays whole until
// the new backup is, and the next run finds the pieces of a run that was interrupted.
//
// # A run
//
//  1. It asks the master for the end of its log, and chooses a replica that has the same bytes
//     there. That replica has every message that was acknowledged before the run.
//  2. It copies the log, from the newest file to the oldest. Retention is not held up, and so may
//     delete old files meanwhile. In this order, that only ends the step early.
//  3. It copies a snapshot. The snapshot comes after the long step, because its pending messages
//     and consumer offsets need the log as it is at that time.
//  4. It copies what the log has gained, up to the end of the snapshot.
//  5. Unless it continues an earlier generation, it copies the broker's oldest base snapshot. That
//     becomes a generation too, so a first backup after a mistake can undo the mistake.
//
// A piece that the directory already has is kept if the replica has the same last record and
// end-of-file mark. A failover or a power cut can give the offsets of that piece to other records,
// and then it is copied again. Usually that test of the last piece answers for all earlier pieces.
package backup
