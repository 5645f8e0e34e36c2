package light

import (
	"errors"
	"path/filepath"
	"strings"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/kv"
)

// Lite topics are light queues too, but need no setting. Without enableLmq the service is inactive,
// with no database and no goroutine, until the broker has its first parent topic.

// liteName is a file in Dir. It says that the store has had lite topics, so that every start
// activates the service. The topic table cannot tell: a crash may have interrupted the deletion of
// the last parent.
const liteName = "peregrine.lite"

var errClosed = errors.New("the broker is stopping")

// Active reports whether the service follows the log. s may be nil.
//
// hot: 0 allocs.
func (s *Service) Active() bool { return s != nil && s.active.Load() }

func (s *Service) hasFile(name string) bool {
	_, err := s.o.FS.Stat(filepath.Join(Dir(s.o.Config.StorePathRootDir), name))
	return err == nil
}

// HasLiteTopics reports whether a store directory has had a parent of lite topics.
func HasLiteTopics(fsys sysio.FS, root string) bool {
	_, err := fsys.Stat(filepath.Join(Dir(root), liteName))
	return err == nil
}

// Activate makes the service keep lite topics from now on. No record before from belongs to one,
// which spares a new database the rest of the log. It follows Start, blocks, and can be repeated.
func (s *Service) Activate(from message.PhyOffset) error {
	s.lifecycle.Lock()
	defer s.lifecycle.Unlock()
	if s.loops.Stopping() {
		return errClosed
	}
	if !s.Active() {
		s.wasComplete = s.hasFile(completeName)
		s.skipTo = from
		if err := s.switchOn(); err != nil {
			return err
		}
		s.loops.Go(s.run)
	}
	if s.hasFile(liteName) {
		return nil
	}
	return sysio.AtomicWriteFile(s.o.FS, filepath.Join(Dir(s.o.Config.StorePathRootDir), liteName), nil, false)
}

// skip moves a follower that is being loaded to skipTo. The records in between may name other light
// queues, so the database remembers to read them if enableLmq is ever set.
func (s *Service) skip() error {
	if s.skipTo <= s.at {
		return nil
	}
	s.at = s.skipTo
	return s.write(s.position, func(b kv.Batch) error { b.Set([]byte{skippedKey}, []byte{1}); return nil })
}

func hasSkipped(db kv.DB) (skipped bool, err error) {
	err = db.Scan([]byte{skippedKey}, []byte{skippedKey + 1}, func(_, _ []byte) bool { skipped = true; return false })
	return skipped, err
}

// undoSkip makes load apply the whole log again, if it has been skipped and is now needed.
func (s *Service) undoSkip() error {
	if !s.o.Config.EnableLmq {
		return nil
	}
	skipped, err := hasSkipped(s.db)
	if err != nil || !skipped {
		return err
	}
	return s.db.Write(func(b kv.Batch) error {
		position{}.put(b)
		b.DeleteRange(trailKey(0), trailEnd)
		b.Delete([]byte{skippedKey})
		return nil
	})
}

// Range describes a queue, which has the offsets [First, End). End is 0 if it does not exist.
type Range struct {
	Name       string
	First, End message.QueueOffset
	Newest     message.PhyOffset // at or after its last record
	HasMoved   bool              // retention has moved some of its records out of the log

	min message.QueueOffset // the first offset whose record is in the log
}

// RangeOf describes a queue. It does not wait for the disk. s may be nil.
func (s *Service) RangeOf(name string) Range {
	if !s.Active() {
		return Range{Name: name}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	key := idOf(name)
	// Report a queue as missing as soon as its deletion record is appended, even if that is not
	// applied yet. Otherwise a consumer could commit an offset for the deleted queue, and the
	// offset would apply to a new queue of the same name.
	if s.deleted[key] {
		return Range{Name: name}
	}
	return s.rangeOf(name, s.queues.headOf(key))
}

func (s *Service) rangeOf(name string, h head) Range {
	r := Range{Name: name, First: h.min, End: h.max, Newest: h.last, min: h.min}
	if x := s.o.Store.MovedOfLight(name); x.End > 0 {
		r.First = min(r.First, x.First)
		r.HasMoved = true
	}
	return r
}

// Virtual returns a Queue with the messages of r. Unlike the Queue from Store.LookupQueue, it never
// changes.
func (s *Service) Virtual(r Range) *store.Queue {
	return s.o.Store.NewVirtual(r.Name, s.readUnits, r.min, r.End)
}

// List returns up to limit queues whose names have a prefix and follow after, in order. s may be
// nil.
func (s *Service) List(prefix, after string, limit int) (list []Range, _ error) {
	if !s.Active() {
		return nil, nil
	}
	err := eachHead(s.db, max(prefix, after+"\x00"), func(key []byte, h head) bool {
		name := string(key)
		if !strings.HasPrefix(name, prefix) {
			return false
		}
		list = append(list, s.rangeOf(name, h))
		return len(list) < limit
	})
	return list, err
}

// DeleteUnchanged deletes those of up to DeletionsMax queues that have had no message since they
// were described, or all of them, and returns their names. add must append its argument without
// waiting for it. The queues are gone once that record is confirmed and applied.
func (s *Service) DeleteUnchanged(queues []Range, all bool, add func(*store.Message) error) (names [][]byte, _ error) {
	// mu is held during the append. Otherwise a send could come between the check and the record,
	// and be acknowledged and then deleted.
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range queues {
		q := s.queues.find(idOf(r.Name))
		isDeletable := q != nil && (all || (q.isIdle() && q.max == r.End))
		if isDeletable && !s.deleted[idOf(r.Name)] {
			names = append(names, []byte(r.Name))
		}
	}
	if len(names) == 0 {
		return nil, nil
	}
	var pins Pins
	s.pin(&pins, names)
	defer s.unpin(&pins, 0)
	if err := add(pins.deletion(names)); err != nil {
		return nil, err
	}
	if s.deleted == nil {
		s.deleted = map[id]bool{}
	}
	for _, name := range names {
		s.deleted[idOf(name)] = true
	}
	return names, nil
}
