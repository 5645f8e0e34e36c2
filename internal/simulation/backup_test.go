package simulation

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"peregrine/broker/tables/topics"
	"peregrine/store/backup"
	"peregrine/wire"
)

const backupDir = "/backup"

// saveBackup adds a generation to the backup of a lone broker, and reports whether it could.
func (s *simulation) saveBackup() bool {
	if s.cluster != nil || s.tierUsed { // a restored broker needs a copy of its tier
		return false
	}
	s.node.countdown.Store(0)
	s.up()
	if s.backupDisk == nil {
		s.backupDisk = s.node.newDisk()
		s.backupDisk.SetCapacity(diskBytes, 0) // while it holds the backup too
	}
	_, err := backup.Save(context.Background(), backup.Options{FS: s.backupDisk, Dir: backupDir, Broker: brokerName, Keep: time.Hour,
		Master: backupSource{s}, Progress: func(int64, int64) {}, Warn: s.traceError})
	if err != nil {
		s.fail("failed backup", "%v", err)
	}
	return true
}

func (s *simulation) traceError(err error) { s.trace.printf("  %v", err) }

// restoreBackup takes a backup of a lone broker, loses its disk, and restores the backup to a new
// disk of the same size. For the model that is a kill, since no client works in between.
//
// After the step save, the restore must use the earlier snapshot and replay the log since then, as
// it does for a moment between two runs.
func (s *simulation) restoreBackup(step) {
	if !s.saveBackup() {
		return
	}
	disk, dir := s.backupDisk, backupDir
	s.backupDisk = nil
	s.down(killed)
	generations, _ := backup.List(disk, filepath.Join(dir, brokerName))
	for i := len(generations) - 1; i > 0 && generations[i].Since.Equal(generations[i-1].Moment()); i-- {
		_ = disk.Remove(filepath.Join(dir, brokerName, generations[i].Snapshot))
	}
	o := backup.RestoreOptions{FS: disk, Config: s.node.cfg, From: dir, DeletionsIn: topics.DeletionsIn, Progress: func(int64, int64) {},
		Warn: s.traceError}
	if _, err := backup.Restore(context.Background(), o); err != nil {
		s.fail("failed restore", "%v", err)
	}
	s.node.disk = disk
	removeAll(disk, dir)
	s.node.fillDisk(s.diskUsed)
	s.mayRestartLights()
	s.outcome.Counts[restoredBackups]++
}

// backupSource implements backup.Replica. Its reads may be concurrent, so each has a connection of
// its own, except for the parts of a snapshot, which belong to one connection.
type backupSource struct{ s *simulation }

func (b backupSource) String() string { return b.s.node.name }

func (b backupSource) ReadLog(_ context.Context, offset int64, n int) (backup.Extent, []byte, error) {
	var h wire.ReadLogResponseHeader
	r := b.s.ask(b.s.node.addr(), wire.RequestReadLog, &wire.ReadLogRequestHeader{Offset: offset, MaxBytes: int32(n)}, nil)
	data, err := bodyOf(r, &h)
	return backup.Extent(h), data, err
}

func (b backupSource) ReadSnapshot(_ context.Context, baseTime, sequence int64) (data []byte, isLast bool, err error) {
	var h wire.GetSnapshotResponseHeader
	request := &wire.GetSnapshotRequestHeader{Sequence: sequence, BaseTime: baseTime}
	data, err = bodyOf(b.s.call(wire.RequestGetBackupSnapshot, request, nil), &h)
	return data, h.Last, err
}

// bodyOf decodes the header of a successful response, and returns a copy of its body.
func bodyOf(r response, header any) ([]byte, error) {
	if r.code == noResponse {
		return nil, errors.New("the broker does not respond")
	}
	if !r.ok() {
		return nil, fmt.Errorf("code %d, %s", r.code, r.Remark)
	}
	return append([]byte(nil), r.Body...), wire.DecodeHeader(r.Command, header)
}
