package inspect

import (
	"os"
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// compactionLogs compares the units of compaction topics with their records. Nothing can rebuild
// these files once the log has expired, so a repair leaves them alone.
func (v *verifier) compactionLogs() error {
	d := v.d
	queues, err := d.queueDirs(filepath.Join(d.Root, format.CompactionQueueDirName))
	for _, q := range queues {
		logDir := filepath.Join(d.Root, format.CompactionLogDirName, q.Topic, filepath.Base(q.Name))
		if _, err := d.opts.FS.Stat(logDir); err != nil {
			continue // being deleted
		}
		if _, err := d.opts.FS.Stat(filepath.Join(logDir, format.CompactionIntentName)); err == nil || d.Held {
			v.found((&Finding{Level: Note, Kind: KindForeign, File: q.Name, Position: -1}).format("not checked while it may change"))
			continue
		}
		files, _, err := d.listFiles(filepath.Join(d.Root, q.Name))
		for i := 0; i < len(files) && err == nil; i++ {
			err = v.compactionFile(q, files[i], format.DataPath(logDir, files[i].Start), d.Abort && i == len(files)-1)
		}
		if err != nil {
			return err
		}
	}
	return err
}

// compactionFile checks one pair of files and reports its first problem. If it may be torn, that is
// only a note.
func (v *verifier) compactionFile(q *Queue, units File, logPath string, mayBeTorn bool) error {
	fsys := v.d.opts.FS
	f, err := format.LoadBatchFile(fsys, units.Path)
	if err != nil || f.Units == 0 {
		return err
	}
	finding := &Finding{Level: Fault, Kind: KindCompaction, File: units.Name, Position: -1, Topic: q.Topic, Queue: new(int32(q.ID))}
	info, err := fsys.Stat(logPath)
	if err != nil {
		v.found(finding.format("its log file cannot be read: %v", err))
		return nil
	}
	log, err := fsys.OpenFile(logPath, os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer log.Close()
	var record []byte
	next := message.QueueOffset(0)
	err = f.Each(fsys, 0, func(i int64, u format.BatchUnit) bool {
		problem, at := "", int64(u.Phy)-units.Start
		if !u.Valid() || u.First < next || at < 0 || at > info.Size-int64(u.Size) || u.Size > recordBytesMax {
			problem = "the unit is invalid or out of order"
		} else {
			record, next = append(record[:0], make([]byte, u.Size)...), u.End()
			if n, err := log.ReadAt(record, at); n < len(record) {
				problem = err.Error()
			} else if err := format.ParseCopy(record, u, new(message.View)); err != nil {
				problem = err.Error()
			}
		}
		if problem != "" {
			if finding.Count++; finding.Count == 1 {
				finding.At, finding.Offset, finding.What = i*format.BatchUnitBytes, new(int64(u.First)), problem
			}
		}
		return true
	})
	if mayBeTorn {
		finding.Level = Note
	}
	if finding.Count > 0 {
		v.found(finding.format("consumers do not get %s; the first: %s", plural(finding.Count, "a message", "messages"), finding.What))
	}
	return err
}
