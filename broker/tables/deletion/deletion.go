// Package deletion finishes the deletions of topics and groups on a master: it removes what the
// store, POP and the offsets have of them. topics.Table.Delete explains why a deletion has two
// steps.
//
// A failover can undo a state record, but not the removal of files. So a topic is deleted in this
// order:
//
//   - A first state record takes the topic out of the table. The other steps begin when that record
//     is confirmed, and whichever broker is the master then completes them.
//   - The store closes the topic's queues, syncs the log, saves the log's end as the tombstone, and
//     removes the queue files.
//   - POP saves its snapshot. A second state record removes the consumer offsets, and gives the
//     slaves the tombstone.
//
// Retention drops the tombstones that the log has passed, with three exceptions:
//
//   - With a tier, even a tier that is switched off or failing, a tombstone stays until a snapshot
//     in the tier has it. The tier would otherwise serve the old messages to a new topic of that
//     name.
//   - A tombstone stays while a timer names its topic, also a timer that a crash would bring back.
//   - While a tier has delayed or half messages that have left the log, tombstones stay until there
//     are store.TombstonesMax. Even then all stay while such a message is pending only in the tier.
package deletion

import (
	"errors"
	"iter"

	"peregrine/broker/lite"
	"peregrine/broker/pop"
	"peregrine/broker/state/statelog"
	"peregrine/broker/stats"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/topics"
	"peregrine/internal/loop"
	"peregrine/store"
	"peregrine/wire"
)

// Options are the dependencies of a Service. All are required.
type Options struct {
	Log     *statelog.Log
	Store   *store.Store
	Topics  *topics.Table
	Groups  *groups.Table
	Clients *clients.Registry
	Offsets *offsets.Table
	Pulled  *offsets.Positions
	Pops    *pop.Service
	Lite    *lite.Service
	Stats   *stats.Table

	ClearsRetryTopics bool // clearRetryTopicWhenDeleteTopic
}

// Service is safe for concurrent use. Its methods block.
type Service struct {
	o Options
	// finishing admits one call of Finish. A second one could otherwise delete the queues of a
	// topic that was created again after the first.
	finishing loop.Mutex
}

// New returns a Service.
func New(o Options) *Service { return &Service{o: o} }

// Finish completes the deletions of topics that have begun, here or on an earlier master. After an
// error, call it again later.
func (s *Service) Finish() error {
	s.finishing.Lock()
	defer s.finishing.Unlock()
	begun := s.o.Topics.Deleting()
	if len(begun) == 0 {
		return nil
	}
	if err := s.o.Log.Durable(); err != nil {
		return err
	}

	var deleted []string
	var failed error
	for _, name := range begun {
		err := s.o.Store.DeleteTopic(name)
		if err == nil {
			err = s.o.Lite.DeleteParent(name)
		}
		if err == nil {
			deleted = append(deleted, name)
		}
		failed = errors.Join(failed, err)
	}
	if err := s.prunePops(); err != nil {
		return errors.Join(failed, err)
	}
	if rejection := s.o.Log.Change(func() ([]statelog.Entry, *wire.Error) { return s.entriesOf(deleted), nil }); rejection != nil {
		return errors.Join(failed, rejection)
	}
	for _, name := range deleted {
		s.o.Pulled.RemoveTopic(name)
		s.o.Stats.RemoveTopic(name)
	}
	return failed
}

// entriesOf returns the entries that finish deletions. The offsets go first: if a crash cuts the
// change short, no topic can be created again while groups still have offsets in it.
func (s *Service) entriesOf(deleted []string) (entries []statelog.Entry) {
	for _, name := range deleted {
		entries = append(entries, offsets.TopicRemoval(name))
	}
	tombstones := s.o.Store.DeletedTopics()
	for _, name := range deleted {
		entries = append(entries, topics.Deleted(name, tombstones[name]))
	}
	return entries
}

// prunePops precedes the removal of offsets, which POP would commit again. Its old state would make
// groups skip the messages of a new queue of the same name, and a full disk keeps some of the
// changes out of the POP log, so the snapshot is saved too.
func (s *Service) prunePops() error {
	s.o.Lite.Prune()
	s.o.Pops.Prune()
	return s.o.Pops.Persist()
}

// RemoveOffsets follows the deletion of queues that leaves the topic table as it is, such as that
// of light queues. It removes the offsets of some topics, which may be none.
func (s *Service) RemoveOffsets(names iter.Seq[string]) error {
	if err := s.prunePops(); err != nil {
		return err
	}
	rejection := s.o.Log.Change(func() (entries []statelog.Entry, _ *wire.Error) {
		for name := range names {
			entries = append(entries, offsets.TopicRemoval(name))
		}
		return entries, nil
	})
	return rejection.OrNil()
}

// DeleteGroup deletes a group and, with cleanOffset, its offsets and its retries. The group need
// not exist.
func (s *Service) DeleteGroup(name string, cleanOffset bool) *wire.Error {
	cleanOffset = s.cleansOffsets(name, cleanOffset)
	if rejection := s.o.Groups.Delete(name, s.progressRemoval(name, cleanOffset)...); rejection != nil {
		return rejection
	}
	if rejection := s.forgetGroup(name, cleanOffset); rejection != nil {
		return rejection
	}
	if err := s.Complete(nil); err != nil {
		return wire.NewError(wire.ResponseSystemError, "the group was deleted, but not all of its state: "+err.Error()+"; delete it again")
	}
	return nil
}

// BeginGroup is DeleteGroup without the waits, and with a further entry. Call Complete later.
func (s *Service) BeginGroup(name string, cleanOffset bool, with statelog.Entry) *wire.Error {
	cleanOffset = s.cleansOffsets(name, cleanOffset) && name != offsets.TransactionGroup
	rejection := s.o.Log.Append(func() ([]statelog.Entry, *wire.Error) {
		entries := append(s.o.Groups.Removal(name), s.progressRemoval(name, cleanOffset)...)
		return append(entries, with), nil
	})
	if rejection != nil {
		return rejection
	}
	return s.forgetGroup(name, cleanOffset)
}

// Complete returns when what BeginTopic and BeginGroup have done is finished and durable.
func (s *Service) Complete(topics []string) error {
	// This call finishes the deletions of the retry topics that went with deleted groups.
	if err := s.Finish(); err != nil {
		return err
	}
	for _, name := range topics {
		if err := s.FinishTopic(name); err != nil {
			return err
		}
	}
	if rejection := s.o.Log.Change(func() ([]statelog.Entry, *wire.Error) { return nil, nil }); rejection != nil {
		return rejection
	}
	return s.o.Pops.Persist()
}

func (s *Service) cleansOffsets(group string, isAsked bool) bool {
	// A lite group always loses its offsets, as in Apache RocketMQ.
	return isAsked || s.o.Groups.Find(group).LiteParent() != ""
}

// progressRemoval returns the entries that remove a group's offsets and its retry topics. A new
// group of that name would read those from their start, and get what the old one has long consumed.
func (s *Service) progressRemoval(group string, cleanOffset bool) (entries []statelog.Entry) {
	if !cleanOffset {
		return nil
	}
	for _, name := range s.retryTopicsOf(group) {
		entries = append(entries, topics.Removal(name))
	}
	return append(entries, s.offsetRemoval(group)...)
}

// lateRemoval is progressRemoval for what POP has added during the deletion. If a consumer has
// created the group again, the retry topics are already its own.
func (s *Service) lateRemoval(group string, cleanOffset bool) []statelog.Entry {
	if cleanOffset && s.o.Groups.Find(group) != nil {
		return s.offsetRemoval(group)
	}
	return s.progressRemoval(group, cleanOffset)
}

func (s *Service) offsetRemoval(group string) (entries []statelog.Entry) {
	// %RETRY%group is also used as a group name for offsets; see redelivery.Service.SkipScheduled.
	for _, name := range []string{group, wire.RetryPrefix + group} {
		if len(s.o.Offsets.TopicsOf(name)) > 0 {
			entries = append(entries, offsets.GroupRemoval(name))
		}
	}
	return entries
}

// forgetGroup removes what the memory has of a deleted group, and then what POP has committed
// between the deletion and Prune.
func (s *Service) forgetGroup(name string, cleanOffset bool) *wire.Error {
	s.o.Stats.RemoveGroup(name)
	// Members that keep pulling would look stale without their positions, and be sent far back.
	if cleanOffset && s.o.Clients.LookupGroup([]byte(name)) == nil {
		s.o.Pulled.RemoveGroup(name)
	}
	s.o.Lite.Prune()
	s.o.Pops.Prune()
	return s.o.Log.Append(func() ([]statelog.Entry, *wire.Error) { return s.lateRemoval(name, cleanOffset), nil })
}
