package simulation

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"peregrine/broker/tables/topics"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store/backup"
	"peregrine/store/datadir"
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
	if err := s.save(s.node, func(*node) {}); err != nil {
		s.fail("failed backup", "%v", err)
	}
	return true
}

func (s *simulation) openBackupDisk() *faultfs.FS {
	if s.backupDisk == nil {
		s.backupDisk = s.node.newDisk()
		s.backupDisk.SetCapacity(diskBytes, 0) // while it holds the backup too
	}
	return s.backupDisk
}

// save runs a backup of all nodes. It calls before ahead of each request.
func (s *simulation) save(master *node, before func(source *node)) error {
	o := backup.Options{FS: s.openBackupDisk(), Dir: backupDir, Broker: brokerName, Keep: time.Hour, Wait: 5 * time.Second,
		Progress: func(int64, int64) {}, Warn: s.traceError}
	for _, n := range s.nodes() {
		conn, err := s.dial(n.addr())
		if err != nil {
			return err
		}
		defer conn.Close()
		source := backupSource{s, n, callOn(conn, responseTime), before}
		if n == master {
			o.Master = source
		} else {
			o.Slaves = append(o.Slaves, source)
		}
	}
	_, err := backup.Save(context.Background(), o)
	return err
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
	disk, dir := s.backupDisk, filepath.Join(backupDir, brokerName)
	s.backupDisk = nil
	s.down(killed)
	generations, _ := backup.List(disk, dir)
	for i := len(generations) - 1; i > 0 && generations[i].Since.Equal(generations[i-1].Moment()); i-- {
		_ = disk.Remove(filepath.Join(dir, generations[i].Snapshot))
	}
	s.restoreOn(s.node, disk, time.Time{})
	s.mayRestartLights()
	s.outcome.Counts[restoredBackups]++
}

// restoreOn gives a node the disk that has the backup, with a restored store in place of the
// backup.
func (s *simulation) restoreOn(n *node, disk *faultfs.FS, until time.Time) {
	disk.SetClock(n.now)
	o := backup.RestoreOptions{FS: disk, Config: n.cfg, From: backupDir, Until: until, DeletionsIn: topics.DeletionsIn,
		Progress: func(int64, int64) {}, Warn: s.traceError}
	if _, err := backup.Restore(context.Background(), o); err != nil {
		s.fail("failed restore", "%v", err)
	}
	losses, _ := sysio.ReadFile(n.disk, filepath.Join(root, datadir.LossesName)) // the file is usually missing
	n.earlierLosses += string(losses)
	n.replaceDisk() // with the controller's files
	n.disk = disk
	removeAll(disk, backupDir)
	n.fillDisk(s.diskUsed)
}

// backupSource implements backup.Replica. Its reads may be concurrent, so each has a connection of
// its own, except for the parts of a snapshot, which belong to one connection.
type backupSource struct {
	s      *simulation
	node   *node
	call   caller
	before func(source *node)
}

func (b backupSource) String() string { return b.node.name }

func (b backupSource) ReadLog(_ context.Context, offset int64, n int) (backup.Extent, []byte, error) {
	var h wire.ReadLogResponseHeader
	b.before(b.node)
	r := b.s.ask(b.node.addr(), wire.RequestReadLog, &wire.ReadLogRequestHeader{Offset: offset, MaxBytes: int32(n)}, nil)
	data, err := bodyOf(r, &h)
	return backup.Extent(h), data, err
}

func (b backupSource) ReadSnapshot(_ context.Context, baseTime, sequence int64) (data []byte, isLast bool, err error) {
	var h wire.GetSnapshotResponseHeader
	b.before(b.node)
	request := &wire.GetSnapshotRequestHeader{Sequence: sequence, BaseTime: baseTime}
	data, err = bodyOf(b.call(wire.RequestGetBackupSnapshot, request, nil), &h)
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
