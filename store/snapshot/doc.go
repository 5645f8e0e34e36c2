// Package snapshot handles the state that a store has beside its log: tables, timers, compacted
// and moved messages, tombstones and the next offset of each queue. The log cannot rebuild these
// once retention has deleted its beginning.
//
// Every state file is a checkpoint: it says how much of the log it covers, and recovery replays the
// rest. So a snapshot needs no pause and no common instant. It is valid beside any log that has
// the records from Header.From, which is read before the files, to Manifest.End, which is read
// after them.
//
//	files.go    which files are state, and how they are read and written; the tier uses it too
//	stream.go   the format in which a master sends a snapshot
//	split.go    how backups share the large files of a stream
//	base.go     how an earlier snapshot, which the broker has kept, is sent to a backup
//	stage.go    a snapshot that a replica has received, and its commit
//	install.go  what the next open of the store does with it
//	target.go   the empty directory that a restore fills
//
// # A replica's steps
//
//  1. MarkIncomplete writes peregrine.incomplete. The store no longer opens as a master.
//  2. Stage writes the files to peregrine.snapshot/. A crash or an error discards them.
//  3. Once the log is durable up to End, Commit writes the manifest there, with one rename.
//  4. The next open replaces the state files by links to the staged ones. That can be repeated, so
//     the mark and then the manifest are removed last.
//
// A replica whose log cannot be continued calls RequestDiscard between the first two steps.
package snapshot
