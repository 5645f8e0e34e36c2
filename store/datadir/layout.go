package datadir

import (
	"cmp"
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
	"peregrine/store/migrate/rocksdb"
)

// Layout describes the contents of a store directory.
type Layout struct {
	Crashed       bool   // the abort file exists
	Restored      bool   // RestoredName exists
	HasForks      bool   // ForksName exists
	Run           uint64 // in the lock file, see readRunID
	ApacheRanLast bool   // the lock file is as Apache RocketMQ writes it
	Log           []DataFile
	CopiedLogFile string // the DLedger file that the last in Log is a copy of, until it is moved away
	Queues        []QueueDir
	Suspended     []string   // paths of queue directories that package batchqueue has renamed
	RocksFiles    []string   // names of RocksDB's files in consumequeue
	Ext           []QueueDir // nil if consumequeue_ext does not exist
	ExtWrongSize  bool       // the ext files do not have the configured size
	Index         []IndexFile
	Damaged       []DataFile // queue and ext files of the wrong length
	DamagedIndex  []DataFile // index files of the wrong length; they are in Index too
	Checkpoint    format.Checkpoint
	Tombstones    map[string]Tombstone // by topic
	// TombstonesLost means that the primary tombstone file was corrupt or missing, so Tombstones
	// may be incomplete.
	TombstonesLost        bool
	CorruptTombstoneFiles []string
	Reset                 *message.PhyOffset // see ResetName; nil without the file
	Warnings              []string
	temporary             []string // paths of files that a crash has left; see format.IsTemporary
	repairable            error    // the first problem found that dump --repair can fix
}

// DataFile is a file of the log or of a queue.
type DataFile struct {
	Start int64
	Size  int64
	Path  string
}

// QueueDir is consumequeue/<topic>/<id>.
type QueueDir struct {
	Topic string
	ID    message.QueueID
	Files []DataFile // sorted by Start
}

// Warn adds to Warnings.
func (lay *Layout) Warn(format string, args ...any) {
	lay.Warnings = append(lay.Warnings, fmt.Sprintf(format, args...))
}

// Inspect lists and validates a store directory without changing it. It returns a
// *base.RefusedError if the contents cannot be served.
func Inspect(fsys sysio.FS, set base.Settings) (*Layout, error) {
	lay := &Layout{}
	entries, err := base.ReadDirIfExists(fsys, set.Root)
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	for _, e := range entries {
		if e.Name == AbortName && !e.Dir {
			lay.Crashed = true
		}
		if e.Name == RestoredName {
			lay.Restored = true
		}
		if e.Name == ForksName {
			lay.HasForks = true
		}
		if e.Name == RestoringName {
			return nil, base.Refuse(set.Root, "a restore into this directory has not finished; run peregrine restore again")
		}
	}
	lay.Run = readRunID(fsys, set.Root)
	lay.ApacheRanLast = hasApacheLock(fsys, set.Root)
	if err := checkFileTypes(fsys, set); err != nil {
		return nil, err
	}
	if err := lay.checkUnsupported(fsys, set, entries); err != nil {
		return nil, err
	}
	lay.Checkpoint, err = ReadCheckpoint(fsys, filepath.Join(set.Root, format.CheckpointName))
	if err != nil {
		return nil, fmt.Errorf("store: read checkpoint: %w", err)
	}
	if err := lay.readTombstones(fsys, set); err != nil {
		return nil, err
	}
	for _, check := range []func(sysio.FS, base.Settings) error{lay.readReset, lay.inspectLog, lay.checkFileNames,
		lay.inspectQueues, lay.inspectExt, lay.inspectIndex, lay.checkLogPresent, lay.checkLogEnds, lay.checkPropertyCRCs} {
		if err := lay.deferRepairable(check(fsys, set)); err != nil {
			return nil, err
		}
	}
	lay.warnMissingCheckpoint(fsys, filepath.Join(set.Root, format.CheckpointName))
	return lay, lay.repairable
}

// warnMissingCheckpoint warns if a log exists but its checkpoint is missing or too short.
func (lay *Layout) warnMissingCheckpoint(fsys sysio.FS, path string) {
	if len(lay.Log) == 0 || lay.Restored {
		return
	}
	info, err := fsys.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		lay.Warn("%s is missing; rebuilding it from the log", path)
	case err == nil && info.Size < format.CheckpointFieldBytes:
		lay.Warn("%s has %d bytes of %d; rebuilding it from the log", path, info.Size, format.CheckpointBytes)
	}
}

// deferRepairable holds back repairable errors so that others are reported first. A repair then
// only starts if it can succeed.
func (lay *Layout) deferRepairable(err error) error {
	if !base.Repairable(err) {
		return err
	}
	lay.repairable = cmp.Or(lay.repairable, err)
	return nil
}

// checkFileTypes rejects a file where a directory belongs, and vice versa.
func checkFileTypes(fsys sysio.FS, set base.Settings) error {
	for _, dir := range append(set.LogDirs(), set.QueueDir, set.ExtDir, set.IndexDir, filepath.Join(set.Root, configDirName)) {
		if info, err := fsys.Stat(dir); err == nil && !info.Dir {
			return base.Refuse(dir, "not a directory; move the file or restore the directory")
		}
	}
	for _, name := range []string{format.CheckpointName, AbortName, LockName, StateName, TombstonesName} {
		path := filepath.Join(set.Root, name)
		if info, err := fsys.Stat(path); err == nil && info.Dir {
			return base.Refuse(path, "is a directory, expected a file; move it away; without the file %s", withoutFile[name])
		}
	}
	return nil
}

// withoutFile describes how start-up handles the absence of each file.
var withoutFile = map[string]string{
	format.CheckpointName: "the checkpoint is rebuilt from the log",
	AbortName:             "the last shutdown counts as clean",
	LockName:              "a new one is created",
	StateName:             "the whole log is scanned once",
	TombstonesName:        "deleted topics are recovered from its backup and from the log",
}

// inspectLog lists the log files, which must be contiguous and of the configured size. Recovery
// extends two kinds of short file:
//
//   - The last file with data, whether or not preallocated files follow. A copy was interrupted, or
//     a power loss kept the directory entry but not the length.
//   - An empty file past the checkpoint after a power loss, which can persist unsynced files in any
//     order.
func (lay *Layout) inspectLog(fsys sysio.FS, set base.Settings) error {
	files, err := lay.logFiles(fsys, set)
	if err != nil {
		return err
	}
	for i, f := range files {
		if f.Size > set.SegmentBytes {
			return wrongLengthError(set, files, f)
		}
		if f.Size < set.SegmentBytes {
			last, err := allEmpty(fsys, files[i+1:])
			mayBeUnsynced := f.Size == 0 && lay.Crashed && f.Start >= int64(lay.Checkpoint.LogicsPhysicalOffset)
			switch {
			case err != nil:
				return fmt.Errorf("store: %w", err)
			case !last && mayBeUnsynced && !openedThisBoot(fsys, set.Root):
			case !last:
				err = lay.deferRepairable(wrongLengthError(set, files, f))
			case len(files) == 1 && f.Size > 0:
				err = checkShortOnlyFile(fsys, set, f)
			}
			if err != nil {
				return err
			}
			if last && f.Size > 0 {
				lay.Warn("%s has %d bytes of %d; treating it as partly written because of a crash; "+
					"the log ends at its last complete record", f.Path, f.Size, set.SegmentBytes)
			}
		}
		if f.Start%set.SegmentBytes != 0 {
			advice := "the file is not part of this log; move it away"
			if made := commonSize(files); made > 0 {
				advice = fmt.Sprintf("the directory was created with mappedFileSizeCommitLog=%d; configure that value", made)
			}
			return base.Refuse(f.Path, "file name is not a multiple of mappedFileSizeCommitLog=%d; %s", set.SegmentBytes, advice)
		}
		if i > 0 && f.Start != files[i-1].Start+set.SegmentBytes {
			return base.Refuse(f.Path, "the log has a gap: the preceding file %s is missing; restore it or move all older files away%s",
				format.FileName(f.Start-set.SegmentBytes), mountAdvice(set))
		}
	}
	lay.Log = files
	return nil
}

// dataFiles lists the data files in dir by start offset and warns about other entries.
func (lay *Layout) dataFiles(fsys sysio.FS, dir string) ([]DataFile, error) {
	entries, err := base.ReadDirIfExists(fsys, dir)
	if err != nil {
		return nil, fmt.Errorf("store: %w", err)
	}
	return lay.dataFilesAmong(entries, dir)
}

func (lay *Layout) dataFilesAmong(entries []sysio.Info, dir string) ([]DataFile, error) {
	var files []DataFile
	for _, e := range entries {
		start, ok := format.ParseFileName(e.Name)
		switch {
		case e.Dir && ok:
			return nil, base.Refuse(filepath.Join(dir, e.Name), "is a directory, expected a data file; move it away")
		case e.Dir && (e.Name == format.CutDirName || e.Name == format.TakenOverDirName):
		case e.Dir:
			lay.Warn("%s is an unexpected directory and is ignored", filepath.Join(dir, e.Name))
		case format.IsTemporary(e.Name):
			lay.temporary = append(lay.temporary, filepath.Join(dir, e.Name))
		case !ok:
			lay.Warn("%s is not a data file and is ignored (Apache RocketMQ refuses to start with it)", filepath.Join(dir, e.Name))
		default:
			files = append(files, DataFile{Start: start, Size: e.Size, Path: filepath.Join(dir, e.Name)})
		}
	}
	sort.Slice(files, func(i, k int) bool { return files[i].Start < files[k].Start })
	return files, nil
}

// inspectQueues lists the consume queue files.
func (lay *Layout) inspectQueues(fsys sysio.FS, set base.Settings) error {
	topics, err := base.ReadDirIfExists(fsys, set.QueueDir)
	if err != nil {
		return fmt.Errorf("store: %w", err)
	}
	queues, err := lay.listQueues(fsys, set.QueueDir, topics)
	if err != nil {
		return err
	}
	if err := base.Parallel(len(queues), sysio.CPUCount(), func(i int) (err error) {
		queues[i].entries, err = base.ReadDirIfExists(fsys, queues[i].dir)
		return err
	}); err != nil {
		return fmt.Errorf("store: %w", err)
	}
	for _, q := range queues {
		if err := lay.inspectQueue(set, q); err != nil {
			return err
		}
	}
	return lay.checkQueueSizes(fsys, set)
}

// listQueues returns the queue directories of topics, which are the entries of dir, without listing
// their files. It notes in lay what is neither a topic nor a queue.
func (lay *Layout) listQueues(fsys sysio.FS, dir string, topics []sysio.Info) ([]queueListing, error) {
	var queues []queueListing
	for _, t := range topics {
		path := filepath.Join(dir, t.Name)
		if !t.Dir {
			if rocksdb.IsFileName(t.Name) {
				lay.RocksFiles = append(lay.RocksFiles, t.Name)
				continue
			}
			if message.IsLegalName(t.Name) {
				return nil, base.Refuse(path, "%s", notTopicDir)
			}
			lay.Warn("%s is not a topic and is ignored", path)
			continue
		}
		ids, err := fsys.ReadDir(path)
		if err != nil {
			return nil, fmt.Errorf("store: %w", err)
		}
		for _, e := range ids {
			id, err := strconv.ParseInt(e.Name, 10, 32)
			if !e.Dir && err == nil {
				return nil, base.Refuse(filepath.Join(path, e.Name), "%s", notQueueDir)
			}
			if suffix := filepath.Ext(e.Name); e.Dir && (suffix == format.SuspendedSuffix || suffix == format.ImportSuffix) {
				lay.Suspended = append(lay.Suspended, filepath.Join(path, e.Name))
				continue
			}
			if err != nil {
				lay.Warn("%s is not a queue and is ignored", filepath.Join(path, e.Name))
				continue
			}
			queues = append(queues, queueListing{topic: t.Name, id: message.QueueID(id), dir: filepath.Join(path, e.Name)})
		}
	}
	return queues, nil
}

// queueListing is the directory of one queue.
type queueListing struct {
	topic, dir string
	id         message.QueueID
	entries    []sysio.Info
}

// Reasons for rejecting a file that occupies the path of a topic or queue directory.
const (
	notTopicDir = "not a directory; move the file away and the topic's queues are rebuilt from the log"
	notQueueDir = "not a directory; move the file away and the queue is rebuilt from the log"
)

func (lay *Layout) inspectQueue(set base.Settings, q queueListing) error {
	files, err := lay.dataFilesAmong(q.entries, q.dir)
	if err != nil {
		return err
	}
	isApacheLightQueue := strings.HasPrefix(q.topic, message.LightPrefix) && len(files) > 0 && lay.Run == 0
	if isApacheLightQueue && !set.LightQueues {
		return base.Refuse(filepath.Dir(q.dir), "this is a light message queue, which recovery would empty; "+
			"set enableLmq=true and enableMultiDispatch=true, or move the %%LMQ%% directories away")
	}
	lay.Queues = append(lay.Queues, QueueDir{Topic: q.topic, ID: q.id, Files: files})
	return nil
}

// AddQueue lists a queue directory that was created after Inspect.
func (lay *Layout) AddQueue(fsys sysio.FS, topic string, id message.QueueID, dir string) error {
	files, err := lay.dataFiles(fsys, dir)
	lay.Queues = append(lay.Queues, QueueDir{Topic: topic, ID: id, Files: files})
	return err
}

// ContiguousSuffix returns the files after the last gap.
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
