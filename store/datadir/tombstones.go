package datadir

import (
	"bytes"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// The tombstone file lists deleted topics whose records are still in the log; without it recovery
// would dispatch them again. The first line is the CRC of the rest. Each
// further line is "offset,storeTime topic". The backup has the same content.
const (
	TombstonesName       = "peregrine.deleted"
	TombstonesBackupName = TombstonesName + ".bak"
	checksumPrefix       = "crc32c "
	CorruptSuffix        = ".damaged"
)

// Tombstone marks a topic's records before log offset At as deleted. Time is the highest store time
// before At, or 0 if unknown.
type Tombstone struct {
	At   message.PhyOffset
	Time message.Millis
}

// Tombstones is the persistent list of deleted topics. StartOffset may be called concurrently; the
// caller must serialize changes.
type Tombstones struct {
	fsys sysio.FS
	root string

	mu      sync.Mutex // guards byTopic; leaf lock
	byTopic map[string]Tombstone
}

// StartOffset returns the log offset from which the topic's records are live, or 0 if it has no
// tombstone.
func (d *Tombstones) StartOffset(topic string) message.PhyOffset {
	d.mu.Lock()
	defer d.mu.Unlock()
	return tombstoneOf(d.byTopic, topic).At
}

// Time returns the time of the topic's own tombstone, or 0.
func (d *Tombstones) Time(topic string) message.Millis {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.byTopic[topic].Time
}

// Offsets returns the offset of each tombstone, and of each entry of a takeover.
func (d *Tombstones) Offsets() map[string]message.PhyOffset {
	d.mu.Lock()
	defer d.mu.Unlock()
	offsets := make(map[string]message.PhyOffset, len(d.byTopic))
	for topic, tombstone := range d.byTopic {
		offsets[topic] = tombstone.At
	}
	return offsets
}

// readTombstones loads the list, falling back to the backup. The backup may lack the latest
// deletion, so that forces a full scan. An I/O error is fatal because the file may be intact.
func (lay *Layout) readTombstones(fsys sysio.FS, set base.Settings) error {
	path := filepath.Join(set.Root, TombstonesName)
	loaded := sysio.ReadFileWithBackup(fsys, path, func(data []byte) (err error) {
		lay.Tombstones, err = parseTombstones(data)
		return err
	})
	if loaded.Source == sysio.SourceNone {
		lay.Tombstones = map[string]Tombstone{}
	}
	instead := "deletions inferred from the log"
	if loaded.Source == sysio.SourceBackup {
		instead = "its backup, " + TombstonesBackupName + ", and " + instead
	}
	for _, read := range []struct {
		name string
		err  error
	}{{TombstonesName, loaded.MainErr}, {TombstonesBackupName, loaded.BackupErr}} {
		switch {
		case sysio.IsUnreadable(read.err):
			return fmt.Errorf("store: %w", read.err)
		case read.err != nil && !errors.Is(read.err, fs.ErrNotExist):
			lay.CorruptTombstoneFiles = append(lay.CorruptTombstoneFiles, read.name)
			lay.Warn("%s is corrupt: %v; using %s. It is kept as %s",
				filepath.Join(set.Root, read.name), read.err, instead, read.name+CorruptSuffix)
		case read.err != nil && loaded.Source == sysio.SourceBackup:
			lay.Warn("%s is missing; using %s", path, instead)
		}
	}
	lay.TombstonesLost = loaded.Source == sysio.SourceBackup || len(lay.CorruptTombstoneFiles) > 0
	return nil
}

func parseTombstones(data []byte) (map[string]Tombstone, error) {
	byTopic := map[string]Tombstone{}
	sum, data, hasLine := bytes.Cut(data, []byte("\n"))
	if !hasLine || string(sum) != TombstonesChecksum(data) {
		return nil, fmt.Errorf("the list of deleted topics does not match its checksum %.40q", sum)
	}
	for line := range strings.Lines(string(data)) {
		place, topic, found := strings.Cut(strings.TrimSuffix(line, "\n"), " ")
		position, stored, timed := strings.Cut(place, ",")
		n, err := strconv.ParseInt(position, 10, 64)
		var ms int64
		if err == nil && timed {
			ms, err = strconv.ParseInt(stored, 10, 64)
		}
		if !found || err != nil || n < 0 || ms < 0 {
			return nil, fmt.Errorf("malformed line %q", line)
		}
		byTopic[topic] = Tombstone{At: message.PhyOffset(n), Time: message.Millis(ms)}
	}
	return byTopic, nil
}

// TombstonesChecksum returns the first line of a tombstone file with the given entries.
func TombstonesChecksum(lines []byte) string {
	return fmt.Sprintf(checksumPrefix+"%08x", crc32.Checksum(lines, castagnoli))
}

// Add durably adds a tombstone and drops those that are obsolete.
func (d *Tombstones) Add(topic string, tombstone Tombstone, obsolete func(topic string, t Tombstone) bool) error {
	byTopic := d.snapshot()
	maps.DeleteFunc(byTopic, obsolete)
	byTopic[topic] = tombstone
	return d.replaceWithinLimit(byTopic)
}

func (d *Tombstones) replaceWithinLimit(byTopic map[string]Tombstone) error {
	if len(byTopic) > TombstonesMax {
		return fmt.Errorf("%w: %d deleted topics may still have pending messages, or messages in the log or in a tier that is off or "+
			"failing; try again when those are gone", base.ErrTooManyDeleted, TombstonesMax)
	}
	return d.Replace(byTopic)
}

// Has reports whether a tombstone matches.
func (d *Tombstones) Has(matches func(topic string, t Tombstone) bool) bool {
	for topic, tombstone := range d.snapshot() {
		if matches(topic, tombstone) {
			return true
		}
	}
	return false
}

// Drop durably removes the tombstones that are obsolete.
func (d *Tombstones) Drop(obsolete func(topic string, t Tombstone) bool) error {
	byTopic := d.snapshot()
	maps.DeleteFunc(byTopic, obsolete)
	return d.Replace(byTopic)
}

// snapshot returns a copy, so that callers' functions run without the lock.
func (d *Tombstones) snapshot() map[string]Tombstone {
	d.mu.Lock()
	defer d.mu.Unlock()
	return maps.Clone(d.byTopic)
}

// Replace durably replaces the list and its backup. It takes ownership of byTopic.
func (d *Tombstones) Replace(byTopic map[string]Tombstone) error {
	if err := WriteTombstones(d.fsys, d.root, byTopic); err != nil {
		return err
	}
	d.mu.Lock()
	d.byTopic = byTopic
	d.mu.Unlock()
	return nil
}

// WriteTombstones durably writes the list and its backup into dir.
func WriteTombstones(fsys sysio.FS, dir string, byTopic map[string]Tombstone) error {
	var lines []byte
	for _, name := range slices.Sorted(maps.Keys(byTopic)) {
		lines = fmt.Appendf(lines, "%d,%d %s\n", byTopic[name].At, byTopic[name].Time, name)
	}
	text := append([]byte(TombstonesChecksum(lines)+"\n"), lines...)
	for _, name := range []string{TombstonesName, TombstonesBackupName} {
		if err := sysio.AtomicWriteFile(fsys, filepath.Join(dir, name), text, false); err != nil {
			return fmt.Errorf("store: save deleted topics: %w", err)
		}
	}
	return nil
}

// RaiseTombstones durably moves the tombstones in dir up to the given offsets, and adds those that
// are missing. No store may have dir open.
func RaiseTombstones(fsys sysio.FS, dir string, offsets map[string]message.PhyOffset) error {
	var lay Layout
	if err := lay.readTombstones(fsys, base.Settings{Root: dir}); err != nil {
		return err
	}
	for topic, at := range offsets {
		if at > lay.Tombstones[topic].At {
			lay.Tombstones[topic] = Tombstone{At: at}
		}
	}
	return WriteTombstones(fsys, dir, lay.Tombstones)
}

// Quarantine renames corrupt tombstone files so that Replace does not overwrite them.
func (d *Tombstones) Quarantine(names []string) error {
	for _, name := range names {
		path := filepath.Join(d.root, name)
		if err := d.fsys.Rename(path, path+CorruptSuffix); err != nil {
			return fmt.Errorf("store: rename corrupt %s: %w", name, err)
		}
	}
	return nil
}

// Set changes one tombstone in memory only. Recovery calls Replace later to persist it.
func (d *Tombstones) Set(topic string, tombstone Tombstone) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.byTopic[topic] = tombstone
}
