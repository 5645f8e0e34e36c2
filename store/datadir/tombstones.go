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

// deletedName is the file of deleted topics, peregrine's own: a line with the CRC of the others (files of older versions have none), then
// a line each: the position that the log had at the deletion, a comma, the newest store time in it, a blank, the topic. Records in front of
// that position belong to no queue any more. Without it they would come back: the log keeps them until its files expire, and a start
// dispatches what lies behind the checkpoint, or all of it. A second copy of the same content stands beside it.
const (
	TombstonesName       = "peregrine.deleted"
	TombstonesBackupName = TombstonesName + ".bak"
	checksumPrefix       = "crc32c "
	CorruptSuffix        = ".damaged"
)

// deletion is the place up to which records of a topic are in no queue, and the newest store time in front of it; 0 if that is not known.
type Tombstone struct {
	At   message.PhyOffset
	Time message.Millis
}

// deletedTopics is the content of that file. A line is dropped when the log begins behind its position.
type Tombstones struct {
	fsys sysio.FS
	root string

	mu      sync.Mutex // guards marks; leaf
	byTopic map[string]Tombstone
}

// mark returns from where on records of the topic count, 0 if it was never deleted.
func (d *Tombstones) StartOffset(topic string) message.PhyOffset {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.byTopic[topic].At
}

// readTombstones reads the list. Where the file cannot be used its copy is, and the whole log has to tell what is missing there, see
// settleDeleted: a topic that was deleted last may not be in it. A file that may be perfect but cannot be read stops the start.
func (lay *Layout) readTombstones(fsys sysio.FS, set base.Settings) error {
	path := filepath.Join(set.Root, TombstonesName)
	loaded := sysio.ReadFileWithBackup(fsys, path, func(data []byte) (err error) { lay.Tombstones, err = parseTombstones(data); return err })
	if loaded.Source == sysio.SourceNone {
		lay.Tombstones = map[string]Tombstone{}
	}
	instead := "what the log tells of deleted topics"
	if loaded.Source == sysio.SourceBackup {
		instead = "its copy, " + TombstonesBackupName + ", and " + instead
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
			lay.warn("%s is damaged: %v; used instead: %s. It is kept as %s", filepath.Join(set.Root, read.name), read.err, instead, read.name+CorruptSuffix)
		case read.err != nil && loaded.Source == sysio.SourceBackup:
			lay.warn("%s is missing; used instead: %s", path, instead)
		}
	}
	lay.TombstonesLost = loaded.Source == sysio.SourceBackup || len(lay.CorruptTombstoneFiles) > 0
	return nil
}

func parseTombstones(data []byte) (map[string]Tombstone, error) {
	byTopic := map[string]Tombstone{}
	if sum, rest, summed := bytes.Cut(data, []byte("\n")); bytes.HasPrefix(sum, []byte(checksumPrefix)) {
		if !summed || string(sum) != TombstonesChecksum(rest) {
			return nil, fmt.Errorf("the checksum of its lines is another than %q", sum)
		}
		data = rest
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
			return nil, fmt.Errorf("the line %q is no position and topic", line)
		}
		byTopic[topic] = Tombstone{At: message.PhyOffset(n), Time: message.Millis(ms)}
	}
	return byTopic, nil
}

func TombstonesChecksum(lines []byte) string {
	return fmt.Sprintf(checksumPrefix+"%08x", crc32.Checksum(lines, castagnoli))
}

// saveDeleted writes the file with one more topic, durably.
func (d *Tombstones) Add(topic string, tombstone Tombstone, minPhy message.PhyOffset) error {
	d.mu.Lock()
	byTopic := maps.Clone(d.byTopic)
	d.mu.Unlock()
	maps.DeleteFunc(byTopic, func(_ string, old Tombstone) bool { return old.At <= minPhy })
	byTopic[topic] = tombstone
	if len(byTopic) > TombstonesMax {
		return fmt.Errorf("%w: %d topics were deleted whose messages are in the log still", base.ErrTooManyDeleted, TombstonesMax)
	}
	return d.Replace(byTopic)
}

// writeDeleted replaces the list and its copy, durably.
func (d *Tombstones) Replace(byTopic map[string]Tombstone) error {
	var lines []byte
	for _, name := range slices.Sorted(maps.Keys(byTopic)) {
		lines = fmt.Appendf(lines, "%d,%d %s\n", byTopic[name].At, byTopic[name].Time, name)
	}
	text := append([]byte(TombstonesChecksum(lines)+"\n"), lines...)
	for _, name := range []string{TombstonesName, TombstonesBackupName} {
		if err := sysio.AtomicWriteFile(d.fsys, filepath.Join(d.root, name), text, false); err != nil {
			return fmt.Errorf("store: remember a deleted topic: %w", err)
		}
	}
	d.mu.Lock()
	d.byTopic = byTopic
	d.mu.Unlock()
	return nil
}

// keepDamagedList moves what could not be read of the list out of the way of a new one. Should this start not come to its end, the
// next one has to look at the whole log, too.
func (d *Tombstones) Quarantine(names []string) error {
	for _, name := range names {
		path := filepath.Join(d.root, name)
		if err := d.fsys.Rename(path, path+CorruptSuffix); err != nil {
			return fmt.Errorf("store: keep the damaged %s: %w", name, err)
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
