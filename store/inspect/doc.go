// Package inspect lists and verifies a store directory for peregrine dump. It reads the files of
// Apache RocketMQ 4.9.4 and 5.5.0. It shares decoders with the store (package format) but none of
// recovery's rules, so each checks the other.
//
// It is read-only and takes no lock. On a running broker it stops at the newest unit that existed
// when it started, rechecks records that have no unit yet, and skips files that retention deletes
// meanwhile.
//
// # Checks
//
//	commit log      file names and sizes; record lengths, magic, offsets and CRCs;
//	                end-of-file marks; data after the end; queue offset sequences
//	consume queues  a matching unit for each record; stray units; holes
//	index           headers; an item for each key; hashes, chains and slots
//	checkpoint      present, of full length and not past the log
//
// Log, queues and index are read together in one pass, since all are in log order. After unparsable
// data the pass resumes only where a unit, an index item, a file start or the state file points.
// It never searches for a magic number, because bodies can contain records.
//
// Memory use is bounded: read buffers (limits.go), 4 bytes per index slot (20 MB by default) and
// about 200 bytes per queue. A Directory is not safe for concurrent use.
package inspect
