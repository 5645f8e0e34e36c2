package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"sort"
	"strconv"
	"strings"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/format"
	"peregrine/store/internal/base"
)

// layout is what a look at a directory found. Looking changes nothing.
type Layout struct {
	rootExists   bool
	Crashed      bool   // the abort file is there
	Run          uint64 // in the lock file, see readRunID
	Log          []DataFile
	Queues       []QueueDir
	Ext          []QueueDir // in consumequeue_ext; nil without that folder
	ExtWrongSize bool       // they have another size than the configured one
	Index        []indexInfo
	Checkpoint   format.Checkpoint
	Tombstones   map[string]Tombstone // topics, see deletedTopics
	// deletedLost says that the list of these was damaged or away, so that it may lack some; deletedDamaged are the files that were.
	TombstonesLost        bool
	CorruptTombstoneFiles []string
	Warnings              []string
	repairable            error // the first thing that a start refuses and a repair mends
}

// dataFile is a file of the log or of a queue.
type DataFile struct {
	Start int64
	Size  int64
	Path  string
}

// queueDir is consumequeue/<topic>/<id>.
type QueueDir struct {
	Topic string
	ID    message.QueueID
	Files []DataFile // by start
}

func (lay *Layout) warn(format string, args ...any) {
	lay.Warnings = append(lay.Warnings, fmt.Sprintf(format, args...))
}

// inspect looks at a store directory and refuses, with a RefusedError, what this program cannot take over.
func Inspect(fsys sysio.FS, set base.Settings) (*Layout, error) {
	lay := &Layout{}
	entries, err := base.ReadDirIfExists(fsys, set.Root)
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	lay.rootExists = entries != nil
	for _, e := range entries {
		if e.Name == AbortName && !e.Dir {
			lay.Crashed = true
		}
	}
	lay.Run = readRunID(fsys, set.Root)
	if err := checkFileTypes(fsys, set); err != nil {
		return nil, err
	}
	if err := lay.checkUnsupported(fsys, set, entries); err != nil {
		return nil, err
	}
	if lay.Checkpoint, err = ReadCheckpoint(fsys, filepath.Join(set.Root, format.CheckpointName)); err != nil {
		return nil, fmt.Errorf("store: read the checkpoint: %w", err)
	}
	if err := lay.readTombstones(fsys, set); err != nil {
		return nil, err
	}
	for _, check := range []func(sysio.FS, base.Settings) error{lay.inspectLog, lay.checkFileNames, lay.inspectQueues, lay.inspectExt, lay.inspectIndex, lay.checkLogPresent} {
		if err := lay.deferRepairable(check(fsys, set)); err != nil {
			return nil, err
		}
	}
	lay.warnMissingCheckpoint(fsys, filepath.Join(set.Root, format.CheckpointName))
	return lay, lay.repairable
}

// warnMissingCheckpoint names a checkpoint that a log with files should have, and that says nothing.
func (lay *Layout) warnMissingCheckpoint(fsys sysio.FS, path string) {
	if len(lay.Log) == 0 {
		return
	}
	info, err := fsys.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		lay.warn("%s is missing: a new one is made out of the log", path)
	case err == nil && info.Size < format.CheckpointFieldBytes:
		lay.warn("%s has %d bytes of %d: a new one is made out of the log", path, info.Size, format.CheckpointBytes)
	}
}

// deferRepairable keeps what a repair mends for the end: what it does not mend goes first, so that no repair begins in vain.
func (lay *Layout) deferRepairable(err error) error {
	if !base.Repairable(err) {
		return err
	}
	if lay.repairable == nil {
		lay.repairable = err
	}
	return nil
}

// checkFileTypes refuses files where folders are expected, and the other way round.
func checkFileTypes(fsys sysio.FS, set base.Settings) error {
	for _, dir := range []string{set.LogDir, set.QueueDir, set.ExtDir, set.IndexDir, filepath.Join(set.Root, configDirName)} {
		if info, err := fsys.Stat(dir); err == nil && !info.Dir {
			return base.Refuse(dir, "this is a file, expected is a folder: move it away, or bring the folder back")
		}
	}
	for _, name := range []string{format.CheckpointName, AbortName, LockName, StateName, TombstonesName} {
		path := filepath.Join(set.Root, name)
		if info, err := fsys.Stat(path); err == nil && info.Dir {
			return base.Refuse(path, "this is a folder, expected is a file: move it away; without the file %s", withoutFile[name])
		}
	}
	return nil
}

// withoutFile says what a start does that lacks a file of the root.
var withoutFile = map[string]string{
	format.CheckpointName: "a start makes a new checkpoint out of the log",
	AbortName:             "a start takes the last run for one that stopped cleanly",
	LockName:              "a start makes a new one",
	StateName:             "a start looks at all of the log once",
	TombstonesName:        "its copy is used, and what the log tells of deleted topics",
}

// inspectLog lists the CommitLog's files. They must be contiguous and of the configured size. The last file that holds anything may
// be short (copied half, say) or without a byte (the work of a power cut that kept the name and lost the length), whether files made ahead
// follow or not: it is given its length back. A short one in front of others that hold something is damaged; but of what was never synced a
// power cut may keep the later file and take the length of the one before. Without a power cut nothing does.
func (lay *Layout) inspectLog(fsys sysio.FS, set base.Settings) error {
	files, err := lay.dataFiles(fsys, set.LogDir)
	if err != nil {
		return err
	}
	for i, f := range files {
		if f.Size > set.SegmentBytes {
			return wrongLengthError(set, files, f)
		}
		if f.Size < set.SegmentBytes {
			last, err := allEmpty(fsys, files[i+1:])
			switch {
			case err != nil:
				return fmt.Errorf("store: %w", err)
			case !last && f.Size == 0 && lay.Crashed && f.Start >= int64(lay.Checkpoint.LogicsPhysicalOffset) && !openedThisBoot(fsys, set.Root):
			case !last:
				err = lay.deferRepairable(wrongLengthError(set, files, f))
			case len(files) == 1 && f.Size > 0:
				err = checkShortOnlyFile(fsys, set, f)
			}
			if err != nil {
				return err
			}
			if last && f.Size > 0 {
				lay.warn("%s has %d bytes of %d: taken as a torn end", f.Path, f.Size, set.SegmentBytes)
			}
		}
		if f.Start%set.SegmentBytes != 0 {
			advice := "the file does not belong there: move it away"
			if made := commonSize(files); made > 0 {
				advice = fmt.Sprintf("the directory was made with mappedFileSizeCommitLog=%d: configure that", made)
			}
			return base.Refuse(f.Path, "the file's name is no multiple of mappedFileSizeCommitLog=%d; %s", set.SegmentBytes, advice)
		}
		if i > 0 && f.Start != files[i-1].Start+set.SegmentBytes {
			return base.Refuse(f.Path, "the file before it, %s, is missing: the log has a gap; bring the file back or move all older ones away",
				format.FileName(f.Start-set.SegmentBytes))
		}
	}
	lay.Log = files
	return nil
}

// dataFiles lists the files of a data directory by start. Everything else in it is left alone with a warning.
func (lay *Layout) dataFiles(fsys sysio.FS, dir string) ([]DataFile, error) {
	entries, err := base.ReadDirIfExists(fsys, dir)
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	var files []DataFile
	for _, e := range entries {
		start, ok := format.ParseFileName(e.Name)
		switch {
		case e.Dir && ok:
			return nil, base.Refuse(filepath.Join(dir, e.Name), "this is a folder, expected is a data file: move it away")
		case e.Dir && e.Name == format.CutDirName:
		case e.Dir:
			lay.warn("%s is a folder, which does not belong there, and is ignored", filepath.Join(dir, e.Name))
		case !ok:
			lay.warn("%s is not a data file and is ignored (the original broker refuses to start with it)", filepath.Join(dir, e.Name))
		default:
			files = append(files, DataFile{Start: start, Size: e.Size, Path: filepath.Join(dir, e.Name)})
		}
	}
	sort.Slice(files, func(i, k int) bool { return files[i].Start < files[k].Start })
	return files, nil
}

// inspectQueues lists the ConsumeQueue files. A size that cannot be right is refused, because reading with wrong geometry would mix up
// offsets: see checkQueueSizes.
func (lay *Layout) inspectQueues(fsys sysio.FS, set base.Settings) error {
	topics, err := base.ReadDirIfExists(fsys, set.QueueDir)
	if err != nil {
		return fmt.Errorf("store: %w", err)
	}
	for _, t := range topics {
		path := filepath.Join(set.QueueDir, t.Name)
		if !t.Dir {
			if t.Name == "CURRENT" || strings.HasPrefix(t.Name, "MANIFEST-") {
				return base.Refuse(path, "these are RocksDB consume queues (storeType=defaultRocksDB), which peregrine does not read")
			}
			if isTopicName(t.Name) {
				return base.Refuse(path, "%s", notTopicDir)
			}
			lay.warn("%s is not a topic and is ignored", path)
			continue
		}
		ids, err := fsys.ReadDir(path)
		if err != nil {
			return fmt.Errorf("store: %w", err)
		}
		for _, e := range ids {
			id, err := strconv.ParseInt(e.Name, 10, 32)
			if !e.Dir && err == nil {
				return base.Refuse(filepath.Join(path, e.Name), "%s", notQueueDir)
			}
			if err != nil {
				lay.warn("%s is not a queue and is ignored", filepath.Join(path, e.Name))
				continue
			}
			if err := lay.inspectQueue(fsys, set, t.Name, message.QueueID(id), filepath.Join(path, e.Name)); err != nil {
				return err
			}
		}
	}
	return lay.checkQueueSizes(set)
}

// What a start would make a folder of, and cannot.
const (
	notTopicDir = "this is a file, expected is the folder of a topic: move it away; without the folder its queues are made again from the log"
	notQueueDir = "this is a file, expected is the folder of a queue: move it away; without the folder the queue is made again from the log"
)

// isTopicName tells whether clients can make a topic of that name (TopicValidator, 5.5.0): then its folder has to go there.
func isTopicName(name string) bool {
	for _, c := range []byte(name) {
		switch {
		case c >= 'a' && c <= 'z', c >= 'A' && c <= 'Z', c >= '0' && c <= '9', c == '%', c == '|', c == '_', c == '-':
		default:
			return false
		}
	}
	return true
}

func (lay *Layout) inspectQueue(fsys sysio.FS, set base.Settings, topic string, id message.QueueID, dir string) error {
	files, err := lay.dataFiles(fsys, dir)
	if err != nil {
		return err
	}
	for i, f := range files {
		if i > 0 && f.Start != files[i-1].Start+set.QueueFileBytes {
			lay.warn("%s: the file before it is missing; older entries of the queue cannot be read", f.Path)
		}
	}
	lay.Queues = append(lay.Queues, QueueDir{Topic: topic, ID: id, Files: files})
	return nil
}

// newestRun returns the last files without a gap between them.
func ContiguousSuffix(files []DataFile, size int64) []DataFile {
	for i := len(files) - 1; i > 0; i-- {
		if files[i-1].Start+size != files[i].Start {
			return files[i:]
		}
	}
	return files
}

// Segment describes f as a log file of the configured size, whatever its current length.
func (f DataFile) Segment(size int64) *format.Segment {
	return &format.Segment{Start: message.PhyOffset(f.Start), End: message.PhyOffset(f.Start + size), Path: f.Path}
}
