// Package sysio wraps the operating system's file and memory calls: open, preallocate, map, sync,
// lock and measure. Other packages take an FS instead of calling package os, so that tests can
// replace OS with package faultfs.
//
// # Durability
//
// Every call below survives kill -9. After a power cut:
//
//	call                       what is durable
//	write to a Mapping         nothing
//	WriteAt                    nothing
//	Mapping.SyncRange          those pages, and the file size
//	File.Datasync              all earlier writes to the file, and its size
//	File.Sync                  the same, plus times and mode
//	Allocate, Truncate         nothing until one of the three syncs above
//	OpenFile(O_CREATE), Rename,
//	Remove, Link, MkdirAll     nothing until SyncDir of the parent directory
//	AtomicWriteFile            the new content
//
// A sync covers the writes that completed before it began. A failed sync must not be retried: the
// kernel may have marked the pages clean, so a later success proves nothing.
//
// # Concurrency
//
// All types are safe for concurrent use. Close and Unmap wait for calls in progress and make later
// calls fail with fs.ErrClosed, so a late sync cannot reach a reused descriptor. The bytes of a
// Mapping are not protected: callers must ensure that it is still mapped.
//
// The locks of this package are leaves in the lock order.
package sysio
