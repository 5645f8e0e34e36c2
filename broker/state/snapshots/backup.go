package snapshots

import (
	"context"
	"errors"
	"io"

	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

var errIncomplete = errors.New("this replica has yet to get its master's topics, groups and offsets; wait until it is ready")

// CheckBackup returns why the broker cannot be backed up, or nil.
func (s *Server) CheckBackup() error {
	isIncomplete, err := s.storeDir().Incomplete()
	if isIncomplete || s.State.History() == "" {
		return errIncomplete
	}
	return err
}

// NoteBackup records that a backup has succeeded.
func (s *Server) NoteBackup() { s.savedAt.Store(int64(s.Store.Now() / 1000)) }

// BackupTime returns the Unix time of the last NoteBackup, or 0. It is not saved, because the
// monitoring system remembers it.
func (s *Server) BackupTime() int64 { return s.savedAt.Load() }

// ReadLog returns the extent of the log and appends up to n of its bytes to dst. It may wait for
// the disk.
//
// A backup reads the log in this way, and not from the HA port, so that the master never learns of
// it. So a backup cannot count as a replica, and a slow backup holds up neither sends nor
// retention.
func (s *Server) ReadLog(dst []byte, offset message.PhyOffset, n int) (h wire.ReadLogResponseHeader, data []byte, err error) {
	if n > 0 && offset >= 0 {
		data, err = s.Store.CommitLog().ReadAtMost(dst, offset, n)
	}
	if errors.Is(err, io.EOF) || errors.Is(err, store.ErrOutOfRange) {
		err = nil // the header shows why there are no bytes
	}
	return wire.ReadLogResponseHeader{
		Instance: s.instance, History: s.State.History(), First: int64(s.Store.MinPhy()), End: int64(s.Store.Wrote()),
		SegmentBytes: s.Store.SegmentBytes(), IsMaster: !s.Store.CommitLog().IsReplica(), HasTier: s.Store.HasTier(),
		BaseTime: int64(s.oldestBase().time),
	}, data, err
}

// ContinueRestoredQueues does the last step of a restore from a backup, if this start is the first
// after one. The whole log must have been dispatched. Without this step, a queue whose messages had
// all expired would begin at offset 0 again, and its consumers would skip its next messages.
func (s *Server) ContinueRestoredQueues() error {
	if !s.Store.Restored() {
		return nil
	}
	return s.continueQueues(context.Background(), s.storeDir().EachRestoredQueue)
}
