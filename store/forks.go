package store

import (
	"errors"
	"path/filepath"
	"slices"
	"sync"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/datadir"
)

// A master sends records to its slaves before it has synced them. So after a power cut a slave can
// have records at offsets which the master then gives to other records. Such an offset is a fork.
// This file saves the two facts from which package rejoin recognizes a fork. Neither fact can be a
// record in the log, because both describe what one machine has done with its copy of the log.

// forks is the content of datadir.ForksName and datadir.MasterSyncedName.
type forks struct {
	offsets []message.PhyOffset // immutable once Open has returned

	mu           sync.Mutex // guards the fields below; held while their files are written
	hasFile      bool
	masterSynced message.PhyOffset
}

// openForks loads both facts, and adds a fork if a master has crashed. It must precede the first
// append, and the removal of datadir.PowerCutName.
//
// A file that cannot be read or written does not stop the start, which a full disk must allow. A
// slave that misses a fork keeps its log and waits for the operator.
func (s *Store) openForks() (err error) {
	root, f := s.set.Root, &s.forks
	if s.set.StartsAsSlave {
		synced, err := datadir.ReadOffsets(s.fsys, root, datadir.MasterSyncedName)
		f.masterSynced = slices.Max(append(synced, 0))
		if s.dir.Layout.HasForks {
			// If this former master crashes and is then promoted, the end of its log is no fork.
			return errors.Join(s.fsys.Remove(filepath.Join(root, datadir.ForksName)), s.fsys.SyncDir(root))
		}
		return sysio.IgnoreMissing(err)
	}
	f.hasFile = s.dir.Layout.HasForks
	if !f.hasFile {
		return nil
	}
	f.offsets, err = datadir.ReadOffsets(s.fsys, root, datadir.ForksName)

	// A restored store looks as if it had crashed, but lacks more than a crash can take. Its slaves
	// may have the only copy of that.
	_, missing := s.fsys.Stat(filepath.Join(root, datadir.PowerCutName))
	if s.report.Clean || s.restored || missing == nil {
		return err
	}
	earlier := slices.DeleteFunc(f.offsets, func(at message.PhyOffset) bool { return at >= s.report.End })
	f.offsets = append(earlier[max(len(earlier)-datadir.ForksMax+1, 0):], s.report.End)
	return errors.Join(err, datadir.WriteOffsets(s.fsys, root, datadir.ForksName, f.offsets...))
}

// Forks returns the offsets at which this master has continued its log after a crash, in the form
// that ParseForks reads.
func (s *Store) Forks() string { return datadir.FormatOffsets(s.forks.offsets) }

// ParseForks returns the offsets in the result of Store.Forks, in ascending order.
func ParseForks(text string) ([]message.PhyOffset, error) { return datadir.ParseOffsets(text) }

// ExpectForks durably notes that a slave copies this log. The start after a crash then ends the log
// at its first hole, which no slave could copy, and records a fork there.
func (s *Store) ExpectForks() error {
	s.forks.mu.Lock()
	defer s.forks.mu.Unlock()
	if s.forks.hasFile {
		return nil
	}
	err := datadir.WriteOffsets(s.fsys, s.set.Root, datadir.ForksName)
	s.forks.hasFile = err == nil
	return err
}

// MasterSynced returns the highest offset that was passed to NoteMasterSynced, also in earlier
// runs.
func (s *Store) MasterSynced() message.PhyOffset {
	s.forks.mu.Lock()
	defer s.forks.mu.Unlock()
	return s.forks.masterSynced
}

// NoteMasterSynced durably notes that this slave's master has synced the log up to an offset.
func (s *Store) NoteMasterSynced(offset message.PhyOffset) error {
	s.forks.mu.Lock()
	defer s.forks.mu.Unlock()
	if offset <= s.forks.masterSynced {
		return nil
	}
	s.forks.masterSynced = offset
	return datadir.WriteOffsets(s.fsys, s.set.Root, datadir.MasterSyncedName, offset)
}
