// Package store keeps messages on disk, in the file formats of Apache RocketMQ 5.5.0
// (DefaultMessageStore). It assembles the sub-packages and adds what spans them: opening and
// closing, disk monitoring, retention and topic deletion. Package flush decides when to sync, and
// package dispatch fills the queues and the index. docs/internals/storage-formats.md describes
// formats, durability and recovery.
//
// # Packages
//
// This package is built from the following. Each imports only those listed before it.
//
//	format            encodings, file names and the record scanner
//	migrate/rocksdb   reads the databases of Apache RocketMQ
//	internal/base     settings, errors, the descriptor cache and file helpers
//	datadir           locks, layout validation, checkpoint, state file and tombstones
//	kv, kvqueue       a key-value store, and the queue files in it
//	migrate/takeover  converts directories that Apache RocketMQ wrote with other settings
//	snapshot          the state beside the log, for replicas and the tier
//	moved             the owed records that retention has moved out of the log
//	commitlog         append, sync and read
//	consumequeue      the queues and their table
//	index             lookup by key
//	batchqueue        the files of topics with queue.type=BatchCQ
//	recovery          start-up after a shutdown or crash
//
// Packages compaction, light, tiered and migrate/apachetier build on this one. Packages inspect and
// repair implement peregrine dump, and share no rules with recovery.
//
// # Goroutines
//
// A ticker checks disk space, moves the hot window, frees idle rings and writes the checkpoint once
// a second. A cleaner runs retention. Packages commitlog, consumequeue (for prefetching) and
// batchqueue have goroutines of their own.
//
// # Lock order
//
//	cleaner.passMu
//	cleaner.deleteMu
//	Store.deleteMu
//	batchqueue.Exporter.filesMu
//	consumequeue.Table.syncMu
//	Store.stateMu
//	consumequeue.Queue.writeMu
//	commitlog.CommitLog.syncMu
//	commitlog.CommitLog.mu (the append lock)
//	consumequeue.Table.mu
//
// All other locks are leaves. Offsets, the file table and the queue table are read through atomics.
package store
