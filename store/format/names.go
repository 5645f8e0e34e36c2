package format

import (
	"fmt"
	"path/filepath"
	"strconv"
	"strings"

	"peregrine/internal/sysio"
)

const (
	// nameDigits is the least number of digits in a data file's name.
	nameDigits = 20
	// topicNameBytesMax is the longest name of a directory entry.
	topicNameBytesMax = 255
)

// Names in the store directory.
const (
	QueueDirName             = "consumequeue"
	ExtDirName               = "consumequeue_ext"
	KVDirName                = "consumequeue_kv"
	ApacheLightDirName       = "taken-over/lmq" // the light queues of Apache RocketMQ, by name
	IndexDirName             = "index"
	MovedDirName             = "peregrine.moved"
	CheckpointName           = "checkpoint"
	CompactionLogDirName     = "compaction/compactionLog"
	CompactionQueueDirName   = "compaction/compactionCq"
	CompactionIncompleteName = "peregrine.incomplete" // in a queue's log directory until a slave has fetched what it lacks
	CompactionIntentName     = "peregrine.intent"     // in a queue's log directory while its files are being replaced
	TierDirName              = "peregrine.tier"       // what a store knows of its tier
	ProbeName                = "peregrine.probe"
	CutDirName               = "cut" // non-empty files found after the end of the log; never read
)

// ConvertingSuffix marks a queue file that is being copied out of the key-value store.
const ConvertingSuffix = ".converting"

// IsTemporary reports whether name, in a directory of the log or of a queue, is that of a file that
// peregrine was writing when it crashed: the probe, or a data file before its rename.
func IsTemporary(name string) bool {
	suffix := filepath.Ext(name)
	_, isData := ParseFileName(strings.TrimSuffix(name, suffix))
	hasTemporarySuffix := suffix == ConvertingSuffix || suffix == sysio.TempSuffix
	return name == ProbeName || (isData && hasTemporarySuffix)
}

// FileName is the name of a data file that begins at off: decimal, padded to 20 digits
// (UtilAll.offset2FileName, 5.5.0).
func FileName(off int64) string { return fmt.Sprintf("%0*d", nameDigits, off) }

// ParseFileName is the inverse of FileName.
func ParseFileName(name string) (int64, bool) {
	n, err := strconv.ParseInt(name, 10, 64)
	if err != nil || n < 0 || FileName(n) != name {
		return 0, false
	}
	return n, true
}

// DataPath returns the path of the data file in dir that starts at off.
func DataPath(dir string, off int64) string { return filepath.Join(dir, FileName(off)) }

// TopicCanBeStored reports whether topic is usable as a directory name. The broker applies stricter
// rules to clients.
func TopicCanBeStored(topic string) bool {
	return topic != "" && len(topic) <= topicNameBytesMax && topic != "." && topic != ".." && !strings.ContainsAny(topic, "/\x00")
}

// Names that only a takeover from Apache RocketMQ meets.
const (
	RocksQueueDirName = "consumequeue_rocksdb" // useSeparateStorePathForRocksdbCQ
	TakenOverDirName  = "taken-over"           // what a takeover has replaced; never read
)

// RepairDirName holds the backups of dump --repair, in one numbered subdirectory per run.
const RepairDirName = "peregrine.repair"
