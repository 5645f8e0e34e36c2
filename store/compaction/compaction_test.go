package compaction

import (
	"errors"
	"fmt"
	"testing"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

func TestFileSizesAreWholeUnitsAndWholeQueueFiles(t *testing.T) {
	const queue = 10 * format.BatchUnitBytes
	for _, c := range []struct {
		name             string
		configured, want int64
	}{
		{"at least five queue files", queue, 5 * queue},
		{"a small rest is dropped", 7*queue + 1, 7 * queue},
		{"a large rest is rounded up", 7*queue + queue/2, 8 * queue},
		{"an exact multiple grows", 7 * queue, 8 * queue},
	} {
		logBytes, queueBytes := fileBytes(&config.Config{CompactionMappedFileSize: c.configured, CompactionCqMappedFileSize: queue + 1})
		testutil.Equal(t, c.name+": log file", logBytes, c.want)
		testutil.Equal(t, c.name+": queue file", queueBytes, queue)
	}
}

func TestWhichRecordsAPassRemoves(t *testing.T) {
	const now, end = 3 * deletionKept, 10
	const expired = now - deletionKept
	for _, c := range []struct {
		name                    string
		offset, lastOfKey, upTo message.QueueOffset
		unkeyed                 bool
		deletedAt               message.Millis // 0 for a message with a body
		removed                 bool
		expiry                  message.Millis
	}{
		{name: "superseded", offset: 2, lastOfKey: 5, upTo: end, removed: true},
		{name: "the newest of its key", offset: 5, lastOfKey: 5, upTo: end},
		{name: "without a key", offset: 2, lastOfKey: 5, upTo: end, unkeyed: true},
		{name: "a young deletion", offset: 5, lastOfKey: 5, upTo: end, deletedAt: expired + 1, expiry: now + 1},
		{name: "an expired deletion", offset: 5, lastOfKey: 5, upTo: end, deletedAt: expired, removed: true},
		{name: "an expired deletion that the pass has not examined", offset: 5, upTo: 5, deletedAt: expired},
		{name: "an expired deletion that ends the copy", offset: end - 1, lastOfKey: end - 1, upTo: end, deletedAt: expired},
	} {
		e := entry{keyed: !c.unkeyed, deletion: c.deletedAt != 0}
		e.First = c.offset
		e.Stored = c.deletedAt
		p := pass{now: now, end: end, last: map[keyHash]message.QueueOffset{e.key: c.lastOfKey}, next: progress{clean: c.upTo}}
		p.count(&e)
		testutil.Equal(t, c.name+": removed", p.removed == 1, c.removed)
		testutil.Equal(t, c.name+": time of the next pass", p.next.expiry, c.expiry)
	}
}

// logOn returns a copy that has not read its files yet. Two records of write fill a segment.
func logOn(disk sysio.FS) *queueLog {
	s := &Service{Options: Options{FS: disk}, logBytes: 1000, queueBytes: 2 * format.BatchUnitBytes}
	return &queueLog{s: s, logDir: "/log", queueDir: "/queue"}
}

// write writes new segments with one record for each offset.
func write(t *testing.T, l *queueLog, suffix string, offsets ...message.QueueOffset) {
	t.Helper()
	w := writer{queueLog: l, suffix: suffix}
	for _, offset := range offsets {
		record := fmt.Appendf(nil, "record %d", offset)
		unit := format.BatchUnit{Unit: format.Unit{Size: int32(len(record))}, Stored: 1, First: offset, Count: 1}
		testutil.Must(t, w.add(unit, record))
	}
	testutil.Must(t, w.flush())
}

// reopen finishes an interrupted pass as a start does, and returns the records of the copy.
func reopen(t *testing.T, disk sysio.FS) (records []string) {
	t.Helper()
	l := logOn(disk)
	testutil.Must(t, l.resumePass())
	segments, _, err := list(disk, l.logDir, l.queueDir)
	testutil.Must(t, err)
	for _, g := range segments {
		content, err := sysio.ReadFile(disk, format.DataPath(l.logDir, g.start))
		testutil.Must(t, err)
		testutil.Must(t, g.Each(disk, 0, func(_ int64, u format.BatchUnit) bool {
			records = append(records, string(content[int64(u.Phy)-g.start:][:u.Size]))
			return true
		}))
	}
	return records
}

// interruptedPass returns a copy of two segments, and beside them the segment that a pass has
// written. The pass has renamed none, one or both of that segment's files.
func interruptedPass(t *testing.T, renamedFiles int) (*faultfs.FS, *queueLog) {
	disk := faultfs.New()
	l := logOn(disk)
	write(t, l, "", 0, 1, 2)
	write(t, l, newSuffix, 2)
	for _, dir := range []string{l.logDir, l.queueDir}[:renamedFiles] {
		file := format.DataPath(dir, 0)
		testutil.Must(t, disk.Rename(file+newSuffix, file))
	}
	return disk, l
}

const intentOfOneSegment = "segments=1\nbytes=1000\n"

func TestStartDiscardsAPassWithoutAnIntent(t *testing.T) {
	disk, l := interruptedPass(t, 0)
	testutil.Equal(t, "records", reopen(t, disk), []string{"record 0", "record 1", "record 2"})
	files, err := disk.ReadDir(l.logDir)
	testutil.Must(t, err)
	testutil.Equal(t, "log files", len(files), 2)
}

func TestStartCompletesAPassWithAnIntent(t *testing.T) {
	for renamed := range 3 {
		disk, l := interruptedPass(t, renamed)
		testutil.Must(t, base.WriteSynced(disk, l.intentPath(), intentOfOneSegment))
		testutil.Equal(t, fmt.Sprintf("records after a crash with %d files renamed", renamed), reopen(t, disk), []string{"record 2"})
	}
}

func TestSegmentThatLacksAFileIsRefused(t *testing.T) {
	for _, dir := range []string{"/log", "/queue"} {
		disk := faultfs.New()
		l := logOn(disk)
		write(t, l, "", 0, 1, 2)
		lost := format.DataPath(dir, 0)
		testutil.Must(t, disk.Remove(lost))
		_, _, err := list(disk, l.logDir, l.queueDir)
		testutil.Contains(t, "the error", fmt.Sprint(err), lost, "missing or empty")
	}
}

// A start either carries an intent file out and keeps the first new segment, or refuses it and
// leaves the files as they are.
func FuzzIntent(f *testing.F) {
	for _, seed := range []string{intentOfOneSegment, "", "segments=1\n", "segments=0\nbytes=1000\n", "segments=1\nbytes=0\n"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		disk, l := interruptedPass(t, 1)
		testutil.Must(t, base.WriteSynced(disk, l.intentPath(), text))
		err := l.resumePass()
		if errors.Is(err, store.ErrRefused) {
			_, err := disk.Stat(format.DataPath(l.queueDir, 0) + newSuffix)
			testutil.Must(t, err)
			return
		}
		testutil.Must(t, err)
		testutil.Contains(t, "the records", fmt.Sprint(reopen(t, disk)), "[record 2")
	})
}
