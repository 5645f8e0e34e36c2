// Package rocksdb reads the RocksDB databases that Apache RocketMQ 5.x writes. It never writes.
//
// A database is a directory. CURRENT names the manifest, which lists the column families and the
// tables (*.sst) of each; the write-ahead logs (*.log) hold the changes that are in no table yet.
// Of the entries for one key, that with the highest sequence number counts.
//
// Every checksum of what is read is verified, and a feature that RocketMQ does not use is an error.
// Files are read a block at a time, and the tables of other column families are not opened, so
// memory grows only with the result.
package rocksdb

import (
	"cmp"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"peregrine/internal/sysio"
)

// DefaultFamily is the column family that every database has.
const DefaultFamily = "default"

const currentName = "CURRENT"

// DB is a database as of Open. No other process may write to it. It holds no descriptors.
type DB struct {
	fsys     sysio.FS
	dir      string
	families map[uint64]*family // by id
	logs     []uint64           // numbers of the write-ahead logs, ascending
}

type family struct {
	name     string
	firstLog uint64           // the tables have everything in earlier logs
	tables   map[uint64]table // by number
}

type table struct{ level, bytes uint64 }

// Entry is a key and its value.
type Entry struct {
	Key   string
	Value []byte
}

// IsFileName reports whether RocksDB gives a file this name.
func IsFileName(name string) bool {
	kind, _, _ := strings.Cut(name, "-")
	hasFixedName := slices.Contains([]string{currentName, "IDENTITY", "LOCK", "LOG"}, name)
	isMetadata := kind != name && (kind == "MANIFEST" || kind == "OPTIONS")
	return hasFixedName || strings.HasPrefix(name, "LOG.old.") || isMetadata || HoldsData(name) || strings.HasSuffix(name, ".dbtmp")
}

// HoldsData reports whether name is that of a table or a write-ahead log.
func HoldsData(name string) bool {
	return strings.HasSuffix(name, ".sst") || strings.HasSuffix(name, ".log")
}

// Open reads the manifest of the database in dir. It returns nil if dir has neither data nor a
// valid manifest.
func Open(fsys sysio.FS, dir string) (*DB, error) {
	entries, err := fsys.ReadDir(dir)
	if err != nil {
		return nil, sysio.IgnoreMissing(err)
	}
	db, hasData := &DB{fsys: fsys, dir: dir}, false
	for _, e := range entries {
		if e.Dir {
			continue
		}
		hasData = hasData || (HoldsData(e.Name) && e.Size > 0)
		if text, ok := strings.CutSuffix(e.Name, ".log"); ok {
			if number, err := strconv.ParseUint(text, 10, 64); err == nil {
				db.logs = append(db.logs, number)
			}
		}
	}
	slices.Sort(db.logs)
	if err := db.readCurrent(); err == nil {
		return db, nil
	} else if hasData || sysio.IsUnreadable(err) {
		return nil, err
	}
	return nil, nil
}

func (db *DB) readCurrent() error {
	current, err := sysio.ReadFile(db.fsys, filepath.Join(db.dir, currentName))
	if err != nil {
		return err
	}
	name, complete := strings.CutSuffix(string(current), "\n")
	if !complete || !strings.HasPrefix(name, "MANIFEST-") || strings.Contains(name, "/") {
		return fmt.Errorf("the RocksDB file %s does not name a MANIFEST file", currentName)
	}
	if err := db.readManifest(filepath.Join(db.dir, name)); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

// Levels returns the number of a column family's tables on each level that has any.
func (db *DB) Levels(name string) map[uint64]int {
	levels := map[uint64]int{}
	if _, f := db.find(name); f != nil {
		for _, t := range f.tables {
			levels[t.level]++
		}
	}
	return levels
}

func (db *DB) find(name string) (uint64, *family) {
	for id, f := range db.families {
		if f.name == name {
			return id, f
		}
	}
	return 0, nil
}

// Read returns the entries of a column family whose keys begin with prefix, sorted by key. A family
// that does not exist is empty.
func (db *DB) Read(name, prefix string) ([]Entry, error) {
	id, f := db.find(name)
	if f == nil {
		return nil, nil
	}
	m := &merger{prefix: prefix, newest: map[string]change{}}
	for _, number := range slices.Sorted(maps.Keys(f.tables)) {
		file := fmt.Sprintf("%06d.sst", number)
		if err := readTable(db.fsys, filepath.Join(db.dir, file), f.tables[number].bytes, m.add); err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
	}
	for _, number := range db.logs {
		if number < f.firstLog {
			continue
		}
		file := fmt.Sprintf("%06d.log", number)
		if err := readLog(db.fsys, filepath.Join(db.dir, file), true, func(batch []byte) error {
			return readBatch(batch, id, m.add)
		}); err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
	}
	return m.entries(), nil
}

// The types of change, in tables and write-ahead logs.
const (
	typeDelete       = 0
	typePut          = 1
	typeSingleDelete = 7
	typeDeleteRange  = 15 // the value is the key after the range
)

type change struct {
	sequence uint64
	kind     byte
	value    []byte
}

// visitor receives a change. It must not retain the slices.
type visitor func(key []byte, c change) error

// merger keeps the newest change of each key.
type merger struct {
	prefix string
	newest map[string]change
	ranges []deletedRange
	bytes  int
}

type deletedRange struct {
	from, to string
	sequence uint64
}

func (m *merger) add(key []byte, c change) error {
	switch c.kind {
	case typeDeleteRange:
		m.ranges = append(m.ranges, deletedRange{string(key), string(c.value), c.sequence})
	case typePut, typeDelete, typeSingleDelete:
		old, known := m.newest[string(key)]
		lacksPrefix := len(key) < len(m.prefix) || string(key[:len(m.prefix)]) != m.prefix
		isSuperseded := known && old.sequence > c.sequence
		if lacksPrefix || isSuperseded {
			return nil
		}
		if known {
			m.bytes -= entryBytes + len(key) + len(old.value)
		}
		c.value = slices.Clone(c.value)
		m.newest[string(key)] = c
	default:
		return fmt.Errorf("RocksDB entry type %d is not supported", c.kind)
	}
	m.bytes += entryBytes + len(key) + len(c.value)
	if m.bytes > resultBytesMax {
		return fmt.Errorf("the RocksDB entries take more than the %d bytes of memory allowed for reading them", resultBytesMax)
	}
	return nil
}

func (m *merger) entries() []Entry {
	keys := slices.Sorted(maps.Keys(m.newest))
	// For each key, only the newest deleted range that covers it matters, so the ranges are applied
	// newest first. skip[i] is the distance past keys that an earlier range has already covered.
	// Without it, overlapping ranges would make the work quadratic.
	skip := make([]int, len(keys)+1)
	unvisited := func(i int) int {
		for ; skip[i] > 0; i += skip[i] {
			skip[i] += skip[i+skip[i]]
		}
		return i
	}
	slices.SortFunc(m.ranges, func(a, b deletedRange) int { return cmp.Compare(b.sequence, a.sequence) })
	for _, r := range m.ranges {
		i, _ := slices.BinarySearch(keys, r.from)
		for i = unvisited(i); i < len(keys) && keys[i] < r.to; i = unvisited(i) {
			skip[i] = 1
			if m.newest[keys[i]].sequence < r.sequence {
				delete(m.newest, keys[i])
			}
		}
	}
	var list []Entry
	for _, key := range keys {
		if c := m.newest[key]; c.kind == typePut {
			list = append(list, Entry{key, c.value})
		}
	}
	return list
}
