package inspect

import (
	"fmt"

	"peregrine/internal/message"
	"peregrine/internal/terminal"
)

// Level is the severity of a Finding.
type Level string

const (
	// Fault makes verification fail.
	Fault Level = "finding"
	// Note is informational, or something that the next start resolves.
	Note Level = "note"
)

// Kinds of findings. The values are part of the JSON output and must not change.
const (
	KindRefused         = "refused"             // peregrine would not start
	KindLogFile         = "log-file"            // name or length of a CommitLog file, a gap between files
	KindRecord          = "record-damaged"      // a record with valid lengths but corrupt content
	KindLogCorrupt      = "log-damaged"         // an unparsable range followed by valid records
	KindLogTail         = "log-tail"            // data after the last valid record
	KindOffset          = "queue-offset"        // duplicate or implausible queue offsets
	KindQueueFile       = "queue-file"          // name or length of a ConsumeQueue file, a gap between files
	KindExtFile         = "ext-file"            // name or length of a file in consumequeue_ext, a gap between files
	KindNoUnit          = "record-without-unit" // consumers do not get these records
	KindUnit            = "unit-wrong"          // wrong log offset, size or tags code in a unit or ext unit
	KindStrayUnit       = "unit-without-record"
	KindQueueAhead      = "queue-ahead" // units that point past the end of the log
	KindHole            = "queue-hole"  // empty units before written ones
	KindUnitOrder       = "unit-order"
	KindIndexFile       = "index-file" // name, length or header
	KindIndexItem       = "index-item" // an item that matches no key of its record
	KindIndexTwice      = "index-twice"
	KindNoIndex         = "record-without-index"
	KindIndexChain      = "index-chain"
	KindCompaction      = "compaction-log"   // a record in compaction/
	KindCompactionUnits = "compaction-units" // a file of compactionCq/ that can be derived from its records
	KindKV              = "key-value-store"  // a database in consumequeue_kv/
	KindMoved           = "moved"            // a file in peregrine.moved/
	KindCheckpoint      = "checkpoint"
	KindForeign         = "not-read" // parts of the directory that this program does not read
	KindApache          = "original" // records that Apache RocketMQ would lose
	KindRetention       = "deleted"  // a file was deleted during verification
)

// StartRefuses introduces the reason why the broker would not start.
const StartRefuses = "the broker will not start"

// Finding is one result of listing or verifying a directory.
type Finding struct {
	Level Level  `json:"level"`
	Kind  string `json:"kind"`
	// File is relative to the store directory, At a byte in it.
	File string `json:"file,omitempty"`
	At   int64  `json:"at"`
	// Position is the log offset, or -1.
	Position int64  `json:"position"`
	Topic    string `json:"topic,omitempty"`
	Queue    *int32 `json:"queue,omitempty"`
	// Offset is the first queue offset or index item affected, and Count their number.
	Offset *int64 `json:"offset,omitempty"`
	Count  int64  `json:"count,omitempty"`
	What   string `json:"what"`
	// Apache describes undesirable behaviour of Apache RocketMQ 5.5.0 in this situation.
	Apache string `json:"original,omitempty"`

	incomplete bool // something is short or missing, rather than wrong
}

func (f *Finding) format(format string, args ...any) *Finding {
	f.What = fmt.Sprintf(format, args...)
	return f
}

// String is the finding in one line.
func (f *Finding) String() string {
	text := string(f.Level) + " " + f.Kind + ": "
	if f.File != "" {
		text += terminal.Printable(f.File) + fmt.Sprintf(" at %d: ", f.At)
	}
	if f.Queue != nil {
		text += fmt.Sprintf("%s queue %d", terminal.Printable(f.Topic), *f.Queue)
		if f.Offset != nil {
			text += fmt.Sprintf(" offset %d", *f.Offset)
		}
		text += ": "
	}
	text += f.What
	if f.Apache != "" {
		text += "; " + f.Apache
	}
	return text
}

// setMessage records which message of which queue the finding is about.
func (f *Finding) setMessage(topic string, id message.QueueID, off message.QueueOffset) {
	f.Topic = topic
	f.Queue = new(int32(id))
	f.Offset = new(int64(off))
}
