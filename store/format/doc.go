// Package format defines the files of an Apache RocketMQ store directory: names, queue units, ext
// units, index files and the checkpoint. Its Scanner reads and validates log records, whose
// encoding is in package message. All numbers are big-endian.
//
// The package writes no files and makes no recovery decisions, so the store and the offline tools
// can share it while checking each other's rules.
package format
