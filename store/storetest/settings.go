package storetest

import (
	"log/slog"
	"net/netip"
	"path/filepath"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// File sizes small enough that a few messages span many files.
const (
	SegmentBytes   = 64 << 10
	QueueFileBytes = 200 * format.UnitBytes
	ExtFileBytes   = 50*format.ExtUnitBytes + 10
)

// Settings returns the settings of a store with small files and no timers, after applying change.
func Settings(root string, change ...func(*base.Settings)) base.Settings {
	set := base.Settings{
		Root: root, LogDir: filepath.Join(root, "commitlog"), QueueDir: filepath.Join(root, format.QueueDirName),
		SegmentBytes: SegmentBytes, QueueFileBytes: QueueFileBytes, ExtDir: filepath.Join(root, format.ExtDirName),
		ExtFileBytes: ExtFileBytes, ShortLogBytes: 64 << 20,
		CheckCRC: true, ReadAhead: true, WarmStepBytes: 4096 * sysio.PageSize,
		Adjustable: base.Adjustable{RecordBytesMax: 4<<20 + 64<<10, Reject: base.DiskLimit{Percent: 90},
			Force: base.DiskLimit{Percent: 85}},
	}
	for _, c := range change {
		c(&set)
	}
	return set
}

var Host = message.HostOf(netip.MustParseAddrPort("127.0.0.1:10911"))

// QuietEnv returns an environment that discards log output.
func QuietEnv(fsys sysio.FS, set base.Settings) base.Env {
	return base.NewEnv(fsys, set, slog.New(slog.DiscardHandler), 512)
}

// WallClock returns the current time.
func WallClock() message.Millis { return message.Millis(time.Now().UnixMilli()) }

// NewRecord returns a record with the tag TagA.
func NewRecord(topic string, id message.QueueID, body string) message.Record {
	return message.Record{
		Topic: []byte(topic), QueueID: id, Body: []byte(body), BodyCRC: message.BodyCRC([]byte(body)),
		Properties: []byte("TAGS\x01TagA\x02"), BornHost: Host, StoreHost: Host, BornTimestamp: 1,
	}
}
