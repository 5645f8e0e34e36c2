package takeover

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"strings"

	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
	"peregrine/store/migrate/rocksdb"
)

const (
	configDir = "config"

	topicsFile       = "config/topics.json"
	groupsFile       = "config/subscriptionGroup.json"
	offsetsFile      = "config/consumerOffset.json"
	lightOffsetsFile = "config/lmqConsumerOffset.json"

	separateTopics  = "config/topics" // storeType=defaultRocksDB
	separateGroups  = "config/subscriptionGroups"
	separateOffsets = "config/consumerOffsets"
	singleTables    = "config/metadata" // with useSingleRocksDBForAllConfigs
	v2Tables        = "config/rdb"      // configManagerVersion=v2
)

var errEntry = errors.New("an entry in Apache RocketMQ's RocksDB database has an unknown format")

// version is Apache's DataVersion. Its Timestamp, in ms, is that of the table's last change.
type version struct {
	Counter      int64 `json:"counter"`
	StateVersion int64 `json:"stateVersion"`
	Timestamp    int64 `json:"timestamp"`
}

// tables is one of the places where Apache RocketMQ can keep topics, groups and offsets.
type tables struct {
	where      string
	configured bool

	topics, groups, forbidden                   map[string]json.RawMessage
	offsets                                     map[string]map[int32]int64 // by topic@group
	topicsVersion, groupsVersion, offsetVersion *version                   // nil if unknown
}

func newTables(where string, configured bool) *tables {
	return &tables{where: where, configured: configured, topics: map[string]json.RawMessage{}, groups: map[string]json.RawMessage{},
		forbidden: map[string]json.RawMessage{}, offsets: map[string]map[int32]int64{}}
}

// supersedes reports whether t was in use after other. A directory keeps the tables of every
// configuration that it has had, and the keys may have been changed since Apache last ran. Only the
// version of the topics is evidence: Apache does not always store the others, and an export to JSON
// then invents them.
func (t *tables) supersedes(other *tables) bool {
	if a, b := t.topicsVersion, other.topicsVersion; a != nil && b != nil && a.Timestamp != b.Timestamp {
		return a.Timestamp > b.Timestamp
	}
	return t.configured && !other.configured
}

// planTables converts the current tables, unless those are the JSON files.
func (p *plan) planTables() error {
	dbs := map[string]*database{}
	for _, name := range []string{singleTables, separateTopics, separateGroups, separateOffsets, v2Tables} {
		db, err := p.open(name)
		if err != nil {
			return err
		} else if db != nil {
			dbs[name] = db
			p.away = append(p.away, name)
		}
	}
	if len(dbs) == 0 {
		return nil
	}
	v2 := p.Settings.RocksTablesV2
	v1 := p.Settings.RocksQueues && !v2
	single := newTables(singleTables, v1)
	separate := newTables("config/{topics,subscriptionGroups,consumerOffsets}", v1)
	second := newTables(v2Tables, v2)
	const data, versions = rocksdb.DefaultFamily, "kvDataVersion"
	if err := p.readV1(single, v1Table{dbs[singleTables], "topic", "topicVersion"},
		v1Table{dbs[singleTables], "subscriptionGroup", "subscriptionGroupVersion"},
		v1Table{dbs[singleTables], "consumerOffset", "consumerOffsetVersion"}); err != nil {
		return err
	}
	if err := p.readV1(separate, v1Table{dbs[separateTopics], data, versions}, v1Table{dbs[separateGroups], data, versions},
		v1Table{dbs[separateOffsets], data, versions}); err != nil {
		return err
	}
	if err := p.readV2(second, dbs[v2Tables]); err != nil {
		return err
	}
	files, err := p.readFileVersion(!v1 && !v2)
	if err != nil {
		return err
	}
	current := files
	for _, t := range []*tables{single, separate, second} {
		if len(t.topics)+len(t.groups)+len(t.offsets) > 0 && (current == nil || t.supersedes(current)) {
			current = t
		}
	}
	if current == files {
		p.what = append(p.what, "stale tables in RocksDB, which are only moved away")
		return nil
	}
	p.what = append(p.what, fmt.Sprintf("%d topics, %d groups and their offsets in %s", len(current.topics), len(current.groups),
		current.where))
	return p.encodeTables(current)
}

// readFileVersion returns tables that hold only the version of topics.json, or nil without one.
func (p *plan) readFileVersion(configured bool) (*tables, error) {
	var content struct{ DataVersion *version }
	loaded := sysio.ReadFileWithBackup(p.FS, p.path(topicsFile), func(text []byte) error {
		content.DataVersion = nil
		return json.Unmarshal(quoteNumberKeys(text), &content)
	})
	switch {
	case sysio.IsUnreadable(loaded.MainErr), sysio.IsUnreadable(loaded.BackupErr):
		return nil, fmt.Errorf("store: %w", errors.Join(loaded.MainErr, loaded.BackupErr))
	case loaded.Source != sysio.SourceNone:
		return &tables{configured: configured, topicsVersion: content.DataVersion}, nil
	case configured && !errors.Is(loaded.MainErr, fs.ErrNotExist):
		return &tables{configured: true}, nil
	}
	return nil, nil
}

// stringOrNumberKey matches strings too, so that no text within a string is taken for a key.
var stringOrNumberKey = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|-?\d+:`)

// quoteNumberKeys turns the {0:6} of Apache RocketMQ's fastjson into standard JSON.
func quoteNumberKeys(text []byte) []byte {
	return stringOrNumberKey.ReplaceAllFunc(text, func(match []byte) []byte {
		if match[0] == '"' {
			return match
		}
		return fmt.Appendf(nil, `"%s":`, match[:len(match)-1])
	})
}

// putObject returns a visitor that adds JSON objects to a table.
func putObject(table map[string]json.RawMessage) func(string, []byte) error {
	return func(name string, value []byte) error {
		var members map[string]json.RawMessage
		err := json.Unmarshal(value, &members)
		if err == nil && members != nil {
			table[name] = value
		}
		return err
	}
}

// v1Table names the column families of one table. db may be nil.
type v1Table struct {
	db             *database
	data, versions string
}

// readV1 follows RocksDBTopicConfigManager and its siblings (5.5.0): keys are names, values JSON.
func (p *plan) readV1(t *tables, topics, groups, offsets v1Table) error {
	putOffsets := func(key string, value []byte) error {
		var entry struct{ OffsetTable map[int32]int64 }
		err := json.Unmarshal(quoteNumberKeys(value), &entry)
		if entry.OffsetTable != nil {
			t.offsets[key] = entry.OffsetTable
		}
		return err
	}
	for _, table := range []struct {
		v1Table
		put     func(string, []byte) error
		version **version
	}{{topics, putObject(t.topics), &t.topicsVersion}, {groups, putObject(t.groups), &t.groupsVersion},
		{offsets, putOffsets, &t.offsetVersion}} {
		if err := p.each(table.db, table.data, "", table.put); err != nil {
			return err
		}
		if err := p.each(table.db, table.versions, "kvDataVersionKey", func(_ string, value []byte) error {
			return json.Unmarshal(value, table.version)
		}); err != nil {
			return err
		}
	}
	return p.each(groups.db, "forbidden", "", putObject(t.forbidden))
}

// readV2 follows ConfigHelper and ConsumerOffsetManagerV2 (5.5.0). A key is 1, the i16 id of the
// table, and 1 for its version or 2 for an entry. Names have an i16 length.
func (p *plan) readV2(t *tables, db *database) error {
	named := func(table map[string]json.RawMessage) func(string, []byte) error {
		return func(key string, value []byte) error {
			name, rest, ok := cutName(key)
			isJSON := len(value) > 0 && value[0] == 1
			if !ok || rest != "" || !isJSON {
				return errEntry
			}
			return putObject(table)(name, value[1:])
		}
	}
	putOffset := func(key string, value []byte) error { // group, 1, topic, 1, i32 queue
		group, rest, _ := cutName(key)
		topic, rest, ok := cutName(rest[min(1, len(rest)):])
		if !ok || len(rest) != 5 || len(value) != 8 {
			return errEntry
		}
		if key = topic + "@" + group; t.offsets[key] == nil {
			t.offsets[key] = map[int32]int64{}
		}
		t.offsets[key][int32(binary.BigEndian.Uint32([]byte(rest[1:])))] = number(value, 0)
		return nil
	}
	for _, table := range []struct {
		prefix  string
		put     func(string, []byte) error
		version **version
	}{{"\x01\x00\x01", putOffset, &t.offsetVersion}, {"\x01\x00\x03", named(t.topics), &t.topicsVersion},
		{"\x01\x00\x04", named(t.groups), &t.groupsVersion}} {
		if err := p.each(db, rocksdb.DefaultFamily, table.prefix, func(key string, value []byte) error {
			switch {
			case strings.HasPrefix(key, "\x02"):
				return table.put(key[1:], value)
			case key != "\x01data_version" || len(value) != 24:
				return errEntry
			}
			*table.version = &version{StateVersion: number(value, 0), Timestamp: number(value, 1), Counter: number(value, 2)}
			return nil
		}); err != nil {
			return err
		}
	}
	return nil
}

// number returns the i-th i64 in b.
func number(b []byte, i int) int64 { return int64(binary.BigEndian.Uint64(b[8*i:])) }

func cutName(key string) (name, rest string, ok bool) {
	if len(key) < 2 || len(key)-2 < int(key[0])<<8|int(key[1]) {
		return "", "", false
	}
	end := 2 + (int(key[0])<<8 | int(key[1]))
	return key[2:end], key[end:], true
}

// encodeTables plans the JSON files, and the removal of older ones.
func (p *plan) encodeTables(t *tables) error {
	// Move the file of light queue offsets away too. With enableLmq, the broker would prefer that
	// old file to the converted offsets in offsetsFile.
	p.away = append(p.away, lightOffsetsFile, lightOffsetsFile+".bak")
	type object = map[string]any
	for name, content := range map[string]object{
		topicsFile:  {"dataVersion": t.topicsVersion, "topicConfigTable": t.topics},
		groupsFile:  {"dataVersion": t.groupsVersion, "subscriptionGroupTable": t.groups, "forbiddenTable": t.forbidden},
		offsetsFile: {"dataVersion": t.offsetVersion, "offsetTable": t.offsets},
	} {
		p.away = append(p.away, name, name+".bak")
		if v, _ := content["dataVersion"].(*version); v == nil {
			delete(content, "dataVersion")
		}
		if err := p.encode(name, content); err != nil {
			return err
		}
	}
	return nil
}

func (p *plan) encode(name string, content any) (err error) {
	p.files[name], err = json.MarshalIndent(content, "", "\t")
	if err == nil && len(p.files[name]) > sysio.WholeFileMax {
		return base.Refuse(p.path(name), "would have more than %d bytes; delete unused entries with Apache RocketMQ", sysio.WholeFileMax)
	}
	return err
}
