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
	DeletedName   = "peregrine.deleted"
	DeletedCopy   = DeletedName + ".bak"
	deletedCRC    = "crc32c "
	DamagedSuffix = ".damaged"
)

// deletion is the place up to which records of a topic are in no queue, and the newest store time in front of it; 0 if that is not known.
type Deletion struct {
	At   message.PhyOffset
	Time message.Millis
}

// deletedTopics is the content of that file. A line is dropped when the log begins behind its position.
type DeletedTopics struct {
	fsys sysio.FS
	root string

	mu    sync.Mutex // guards marks; leaf
	marks map[string]Deletion
}

// mark returns from where on records of the topic count, 0 if it was never deleted.
func (d *DeletedTopics) Mark(topic string) message.PhyOffset {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.marks[topic].At
}

// inspectDeleted reads the list. Where the file cannot be used its copy is, and the whole log has to tell what is missing there, see
// settleDeleted: a topic that was deleted last may not be in it. A file that may be perfect but cannot be read stops the start.
func (lay *Layout) inspectDeleted(fsys sysio.FS, set base.Settings) error {
	path := filepath.Join(set.Root, DeletedName)
	loaded := sysio.ReadFileWithBackup(fsys, path, func(data []byte) (err error) { lay.Deleted, err = parseDeleted(data); return err })
	if loaded.Source == sysio.SourceNone {
		lay.Deleted = map[string]Deletion{}
	}
	instead := "what the log tells of deleted topics"
	if loaded.Source == sysio.SourceBackup {
		instead = "its copy, " + DeletedCopy + ", and " + instead
	}
	for _, read := range []struct {
		name string
		err  error
	}{{DeletedName, loaded.MainErr}, {DeletedCopy, loaded.BackupErr}} {
		switch {
		case sysio.IsUnreadable(read.err):
			return fmt.Errorf("store: %w", read.err)
		case read.err != nil && !errors.Is(read.err, fs.ErrNotExist):
			lay.DeletedDamaged = append(lay.DeletedDamaged, read.name)
			lay.warn("%s is damaged: %v; used instead: %s. It is kept as %s", filepath.Join(set.Root, read.name), read.err, instead, read.name+DamagedSuffix)
		case read.err != nil && loaded.Source == sysio.SourceBackup:
			lay.warn("%s is missing; used instead: %s", path, instead)
		}
	}
	lay.DeletedLost = loaded.Source == sysio.SourceBackup || len(lay.DeletedDamaged) > 0
	return nil
}

func parseDeleted(data []byte) (map[string]Deletion, error) {
	marks := map[string]Deletion{}
	if sum, rest, summed := bytes.Cut(data, []byte("\n")); bytes.HasPrefix(sum, []byte(deletedCRC)) {
		if !summed || string(sum) != DeletedSum(rest) {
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
		marks[topic] = Deletion{At: message.PhyOffset(n), Time: message.Millis(ms)}
	}
	return marks, nil
}

func DeletedSum(lines []byte) string {
	return fmt.Sprintf(deletedCRC+"%08x", crc32.Checksum(lines, castagnoli))
}

// saveDeleted writes the file with one more topic, durably.
func (d *DeletedTopics) Add(topic string, mark Deletion, minPhy message.PhyOffset) error {
	d.mu.Lock()
	marks := maps.Clone(d.marks)
	d.mu.Unlock()
	maps.DeleteFunc(marks, func(_ string, old Deletion) bool { return old.At <= minPhy })
	marks[topic] = mark
	if len(marks) > DeletedTopicsMax {
		return fmt.Errorf("%w: %d topics were deleted whose messages are in the log still", base.ErrTooManyDeleted, DeletedTopicsMax)
	}
	return d.Replace(marks)
}

// writeDeleted replaces the list and its copy, durably.
func (d *DeletedTopics) Replace(marks map[string]Deletion) error {
	var lines []byte
	for _, name := range slices.Sorted(maps.Keys(marks)) {
		lines = fmt.Appendf(lines, "%d,%d %s\n", marks[name].At, marks[name].Time, name)
	}
	text := append([]byte(DeletedSum(lines)+"\n"), lines...)
	for _, name := range []string{DeletedName, DeletedCopy} {
		if err := sysio.AtomicWriteFile(d.fsys, filepath.Join(d.root, name), text, false); err != nil {
			return fmt.Errorf("store: remember a deleted topic: %w", err)
		}
	}
	d.mu.Lock()
	d.marks = marks
	d.mu.Unlock()
	return nil
}

// keepDamagedList moves what could not be read of the list out of the way of a new one. Should this start not come to its end, the
// next one has to look at the whole log, too.
func (d *DeletedTopics) SetAside(names []string) error {
	for _, name := range names {
		path := filepath.Join(d.root, name)
		if err := d.fsys.Rename(path, path+DamagedSuffix); err != nil {
			return fmt.Errorf("store: keep the damaged %s: %w", name, err)
		}
	}
	return nil
}

// Set changes one tombstone in memory only. Recovery calls Replace later to persist it.
func (d *DeletedTopics) Set(topic string, mark Deletion) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.marks[topic] = mark
}
