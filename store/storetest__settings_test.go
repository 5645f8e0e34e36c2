package store

import (
	"log/slog"
	"net/netip"
	"path/filepath"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

// Sizes of the test stores: many files out of few messages.
const (
	testSegment   = 64 << 10
	testQueueFile = 200 * unitBytes
	testExtFile   = 50*extUnitBytes + 10
)

// testSettings returns the settings of a store with small files and no timers, after applying change.
func testSettings(root string, change ...func(*settings)) settings {
	set := settings{
		root: root, logDir: filepath.Join(root, "commitlog"), queueDir: filepath.Join(root, queueDirName),
		segmentBytes: testSegment, queueFileBytes: testQueueFile, extDir: filepath.Join(root, extDirName), extFileBytes: testExtFile,
		checkCRC: true, readAhead: true, warmStepBytes: 4096 * sysio.PageSize,
		adjustable: adjustable{recordBytesMax: 4<<20 + 64<<10, warnPct: 90, forcePct: 85},
	}
	for _, c := range change {
		c(&set)
	}
	return set
}

var testHost = message.HostOf(netip.MustParseAddrPort("127.0.0.1:10911"))

// QuietEnv returns an environment that discards log output.
func QuietEnv(fsys sysio.FS, set settings) Env {
	return NewEnv(fsys, set, slog.New(slog.DiscardHandler), 512)
}

// WallClock returns the current time.
func WallClock() message.Millis { return message.Millis(time.Now().UnixMilli()) }

// NewRecord returns a record with the tag TagA.
func NewRecord(topic string, id message.QueueID, body string) message.Record {
	return message.Record{
		Topic: []byte(topic), QueueID: id, Body: []byte(body), BodyCRC: message.BodyCRC([]byte(body)),
		Properties: []byte("TAGS\x01TagA\x02"), BornHost: testHost, StoreHost: testHost, BornTimestamp: 1,
	}
}
