// Package kv defines the ordered key-value store in which queues can keep their units. Package
// pebbledb implements it. Commands inject that, so that no other package has to link Pebble.
//
// A database holds only what can be rebuilt from the log, so it has no write-ahead log: a crash
// keeps everything before the last Flush, and some prefix of the later writes.
package kv

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"

	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// DB is an open database. It is safe for concurrent use.
type DB interface {
	// Write applies what fill adds to a batch, atomically. If fill fails, nothing is applied.
	Write(fill func(Batch) error) error
	// Scan calls visit for the keys in [from, to), in order, until it returns false. It sees the
	// database as of its start. visit must not retain its arguments.
	Scan(from, to []byte, visit func(key, value []byte) bool) error
	// Flush makes all earlier writes durable.
	Flush() error
	// Err returns the error with which Write and Flush fail at present, or nil. It wraps ErrStalled
	// if it may pass. It does not block.
	Err() error
	// Stats does not wait for writes.
	Stats() Stats
	// Close discards what is not flushed. Later calls of the other methods fail.
	Close() error
}

// Batch collects writes. It copies its arguments.
type Batch interface {
	Set(key, value []byte)
	Delete(key []byte)
	// DeleteRange deletes [from, to). Many of them slow down reads until the next Flush.
	DeleteRange(from, to []byte)
}

// Stats describes a database for metrics.
type Stats struct {
	DiskBytes int64 `metric:"kv_bytes" help:"size of a key-value store on disk, by store (queues, light); absent if unused"`
	Healthy   bool  // writes succeed, and no corruption has been found
}

// Options are the arguments of an Engine.
type Options struct {
	FS     sysio.FS
	Dir    string
	Logger *slog.Logger
	// ReadOnly opens a snapshot without changing any file. A broker may be using the directory.
	ReadOnly bool
}

// Engine opens the database in an existing directory, or creates it there. Unless o.ReadOnly is
// set, the caller ensures that no other process writes to it.
type Engine func(o Options) (DB, error)

var (
	// ErrCorrupt means that the database must be rebuilt.
	ErrCorrupt = errors.New("the key-value store is corrupt")
	// ErrStalled means that a file cannot be written at present. Nothing is lost, and the database
	// keeps trying.
	ErrStalled = errors.New("the key-value store cannot write")
)

// CorruptName is the file with which an Engine marks a database in which it has found corruption.
const CorruptName = "peregrine.corrupt"

// Exists reports whether dir exists.
func Exists(fsys sysio.FS, dir string) (bool, error) {
	_, err := fsys.Stat(dir)
	return err == nil, sysio.IgnoreMissing(err)
}

// Open opens or creates a database, and calls load with it. If either finds it corrupt, Open
// repeats both with an empty one, unless o.ReadOnly is set.
func Open(engine Engine, o Options, load func(DB) error) (DB, error) {
	if engine == nil {
		return nil, fmt.Errorf("%s: this program was built without the key-value store that this directory needs", o.Dir)
	}
	db, err := open(engine, o, load)
	if errors.Is(err, ErrCorrupt) && !o.ReadOnly {
		o.Logger.Warn("rebuilding a corrupt key-value store from the log", "dir", o.Dir, "err", err)
		if err = Remove(o.FS, o.Dir); err == nil {
			db, err = open(engine, o, load)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", o.Dir, err)
	}
	return db, nil
}

func open(engine Engine, o Options, load func(DB) error) (DB, error) {
	if marked, _ := Exists(o.FS, filepath.Join(o.Dir, CorruptName)); marked {
		return nil, fmt.Errorf("%w: an earlier run has found a damaged file", ErrCorrupt)
	}
	if !o.ReadOnly {
		if err := errors.Join(RemoveLeftovers(o.FS, o.Dir), base.MakeDir(o.FS, o.Dir)); err != nil {
			return nil, err
		}
	}
	db, err := engine(o)
	if err != nil {
		return nil, err
	}
	if err := load(db); err != nil {
		_ = db.Close()
		return nil, err
	}
	return db, nil
}

// removedSuffix is added to the directory of a database while its files are deleted.
const removedSuffix = ".removed"

// Remove deletes a closed database, atomically and durably.
func Remove(fsys sysio.FS, dir string) error {
	if err := RemoveLeftovers(fsys, dir); err != nil {
		return err
	}
	if err := errors.Join(fsys.Rename(dir, dir+removedSuffix), fsys.SyncDir(filepath.Dir(dir))); err != nil {
		return err
	}
	return RemoveLeftovers(fsys, dir)
}

// RemoveLeftovers finishes an interrupted Remove.
func RemoveLeftovers(fsys sysio.FS, dir string) error { return base.RemoveAll(fsys, dir+removedSuffix) }
