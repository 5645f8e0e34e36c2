// Package moved keeps the records that retention has moved out of the log.
//
// All topics share the log, and retention can delete only whole files. If one unread message kept
// its file, it would keep all later files too, and a few bytes could fill the disk. So retention
// copies the records that are still owed into a file of this package, and then deletes the log
// file. A moved record keeps its bytes, its log offset and its queue offset, so no service and no
// client has to be told of the move.
//
//	format.go   the layout of a file
//	write.go    writing a file, from the log or from older files
//	read.go     finding a record by its queue offset or its log offset
//	store.go    the list of files, and the offsets that each queue has in them
//	deleted.go  the records of deleted queues
//	scan.go     reading the files of a store that is not open
//
// # Files
//
// The directory is peregrine.moved. A file is named after a log offset, and serves the records from
// that offset up to the name of the next file. A file is never changed, only replaced or deleted.
// It has its own index, so memory is needed for each queue and each file, but not for a message.
//
// # Crashes
//
// Each step is the rename or the removal of one file, and the rule about names makes the state
// after each step valid:
//
//   - A move writes its files before retention deletes the log file. After a crash in between, the
//     log still has the records. The next attempt begins with DropFrom.
//   - Rewrite joins files into the first of them, and then deletes the others. After a crash in
//     between, the others still serve their own records.
//
// The same rule lets a new replica take its master's files, although its log may begin earlier.
package moved
