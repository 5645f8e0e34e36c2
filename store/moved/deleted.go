package moved

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// The records of a deleted queue stay in their files until those are rewritten, and a new queue of
// the same name must not get them. A topic's tombstone says where its new queues begin, but light
// queues and single queues are deleted without a tombstone. So the file of this name has those log
// offsets.
const deletedName = "deleted.json"

type deletedQueue struct {
	Name
	Before message.PhyOffset
}

// isDeleted requires mu. All entries of a run are from the same life of their queue.
func (s *Store) isDeleted(r Run) bool {
	return r.LastPhy < max(s.deleted[r.Name], s.o.TopicStart(r.Topic))
}

// Forget durably stops serving the records that some queues have before a log offset each.
func (s *Store) Forget(queues map[Name]message.PhyOffset) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, before := range queues {
		// A move that is running may have read the first records of the queue just now.
		mayHaveRecords := s.isMoving || s.HasTopic(name.Topic)
		if mayHaveRecords && before > max(s.deleted[name], s.o.TopicStart(name.Topic)) {
			s.deleted[name] = before
			s.isDeletedUnsaved = true
		}
	}
	s.hideDeleted(queues)
	return s.saveDeleted()
}

func (s *Store) hideDeleted(queues map[Name]message.PhyOffset) {
	var rest map[Name]Extent
	for name := range queues {
		if x := s.ExtentOf(name); x.End > 0 && s.isDeleted(Run{Name: name, LastPhy: x.LastPhy}) {
			if rest == nil {
				rest = maps.Clone(s.Extents())
			}
			delete(rest, name)
		}
	}
	if rest != nil {
		s.queues.Store(&rest)
	}
}

// pruneDeleted forgets the deleted queues that no file has records of. It requires mu.
func (s *Store) pruneDeleted(isNeeded func(Name) bool) error {
	if s.isMoving {
		return nil
	}
	before := len(s.deleted)
	maps.DeleteFunc(s.deleted, func(name Name, _ message.PhyOffset) bool { return !isNeeded(name) })
	if len(s.deleted) == 0 && before > 0 {
		s.isDeletedUnsaved = false
		return sysio.IgnoreMissing(s.o.FS.Remove(filepath.Join(s.dir, deletedName)))
	}
	return nil // the next deletion writes the shorter list
}

func (s *Store) saveDeleted() error {
	if !s.isDeletedUnsaved {
		return nil
	}
	var list []deletedQueue
	for name, before := range s.deleted {
		list = append(list, deletedQueue{name, before})
	}
	text, err := json.Marshal(list)
	if err == nil {
		err = base.MakeDir(s.o.FS, s.dir)
	}
	if err == nil {
		err = sysio.ReplaceWith(s.o.FS, filepath.Join(s.dir, deletedName), sysio.FileMode, text)
	}
	s.isDeletedUnsaved = err != nil
	return err
}

func (s *Store) loadDeleted() error {
	s.deleted = map[Name]message.PhyOffset{}
	path := filepath.Join(s.dir, deletedName)
	text, err := sysio.ReadFile(s.o.FS, path)
	if err != nil {
		return sysio.IgnoreMissing(err)
	}
	var list []deletedQueue
	if err := json.Unmarshal(text, &list); err != nil {
		return fmt.Errorf("%s is corrupt: %w; if you delete it, messages of deleted light queues can be delivered again", path, err)
	}
	for _, q := range list {
		s.deleted[q.Name] = q.Before
	}
	return nil
}
