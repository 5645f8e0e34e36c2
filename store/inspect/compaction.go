package inspect

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// compactionLogs compares the units of compaction topics with their records. Nothing can rebuild
// those records once the log has expired, but the units can be derived from them.
func (v *verifier) compactionLogs() error {
	d := v.d
	queues, err := d.queueDirs(filepath.Join(d.Root, format.CompactionLogDirName))
	for _, q := range queues {
		logDir := filepath.Join(d.Root, q.Name)
		queueDir := filepath.Join(d.Root, format.CompactionQueueDirName, q.Topic, filepath.Base(q.Name))
		if _, err := d.opts.FS.Stat(filepath.Join(logDir, format.CompactionIntentName)); err == nil || d.Held {
			v.found((&Finding{Level: Note, Kind: KindForeign, File: q.Name, Position: -1}).format(
				"the files of this compaction queue are not checked, because they may still change"))
			continue
		}
		files, _, err := d.listFiles(logDir, queueDir)
		if err != nil {
			return err
		}
		var starts []int64
		for _, f := range files {
			starts = append(starts, f.Start)
		}
		for _, start := range slices.Compact(slices.Clone(starts)) {
			finding := &Finding{Level: Fault, Kind: KindCompaction, File: d.relative(format.DataPath(queueDir, start)), Position: -1,
				Topic: q.Topic, Queue: new(int32(q.ID))}
			if err := v.compactionFile(finding, format.DataPath(logDir, start), start, start == starts[len(starts)-1]); err != nil {
				return err
			}
		}
	}
	return err
}

// compactionFile checks one pair of files and reports its first problem. In the last pair, units
// may lag behind the records, and be torn after a crash.
func (v *verifier) compactionFile(finding *Finding, logPath string, start int64, last bool) error {
	fsys := v.d.opts.FS
	f, err := format.LoadBatchFile(fsys, filepath.Join(v.d.Root, finding.File))
	missing := errors.Is(err, fs.ErrNotExist)
	if err != nil && !missing {
		return err
	}
	derived, err := format.DeriveCopyUnits(fsys, logPath, start)
	if err != nil {
		if f.Units > 0 {
			v.found(finding.format("the compaction log file that these entries point to cannot be read: %v", err))
		}
		return nil
	}
	records := int64(len(derived) / format.BatchUnitBytes)
	if records > 0 && records >= f.Units {
		finding.Kind = KindCompactionUnits
	}
	if missing || (!last && records > f.Units) {
		v.found(finding.format("the file is missing or lacks ConsumeQueue entries; it has %d of %d", f.Units, records))
		return nil
	}
	if err = checkCopyUnits(fsys, finding, f, logPath, start, derived); finding.Count > 0 {
		if last && v.d.Abort {
			finding.Level = Note
		}
		v.found(finding.format("consumers do not get %s; the first: %s",
			plural.Phrase(finding.Count, "a message", "messages"), finding.What))
	}
	return err
}

// checkCopyUnits counts the units of f that lead to no valid record, and describes the first. The
// records of the derived units are known to be valid.
func checkCopyUnits(fsys sysio.FS, finding *Finding, f format.BatchFile, logPath string, start int64, derived []byte) error {
	info, err := fsys.Stat(logPath)
	if err != nil {
		return err
	}
	log, err := fsys.OpenFile(logPath, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer log.Close()
	var record []byte
	next := message.QueueOffset(0)
	return f.Each(fsys, 0, func(i int64, u format.BatchUnit) bool {
		problem, at := "", int64(u.Phy)-start
		isOutOfBounds := at < 0 || at > info.Size-int64(u.Size) || u.Size > message.RecordBytesMax
		if !u.Valid() || u.First < next || isOutOfBounds {
			problem = "the ConsumeQueue entry is invalid or out of order"
		} else if known := derived[min(int(i)*format.BatchUnitBytes, len(derived)):]; len(known) > 0 && format.DecodeBatchUnit(known) == u {
			next = u.End()
		} else {
			record, next = append(record[:0], make([]byte, u.Size)...), u.End()
			if n, err := log.ReadAt(record, at); n < len(record) {
				problem = err.Error()
			} else if err := format.ParseCopy(record, u, new(message.View)); err != nil {
				problem = err.Error()
			}
		}
		if problem != "" {
			finding.Count++
			if finding.Count == 1 {
				finding.At = i * format.BatchUnitBytes
				finding.Offset = new(int64(u.First))
				finding.What = problem
			}
		}
		return true
	})
}
