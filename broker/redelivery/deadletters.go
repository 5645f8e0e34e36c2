package redelivery

import (
	"cmp"
	"errors"
	"slices"
	"strconv"
	"strings"

	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Nearly every broker has dead letters that wait for an operator, so they must not keep log
// files. Before retention deletes a file, the master appends such letters to their queues again,
// and moves the offset of wire.RedriveGroup past the old places. A crash between those steps can
// repeat a letter, but cannot lose it.

var errAwaitsCopies = errors.New("the master has yet to copy the dead letters of this log file")

// letters are the unhandled dead letters at the offsets [from, to) of a queue.
type letters struct {
	queue    *store.Queue
	from, to message.QueueOffset
}

// KeepDeadLetters copies the unhandled dead letters out of the log range [start, end). It is for
// store.Store.BeforeDeletion. Letters end instead if they are older than deadLetterLife, or if the
// copies would take more than a deadLetterShare of the range.
func (s *Service) KeepDeadLetters(start, end message.PhyOffset, mayWait bool) error {
	if s.o.Config.Get().CleanFileForciblyEnable == "true" {
		return nil // the operator wants messages to be deleted on time
	}
	list, err := s.unhandledBefore(end)
	if err != nil || len(list) == 0 {
		return err
	}
	if s.o.Store.CommitLog().IsReplica() {
		return errAwaitsCopies
	}

	// Take the small queues first, so that one group's flood does not use up the share of all.
	slices.SortFunc(list, func(a, b letters) int {
		return cmp.Or(cmp.Compare(a.to-a.from, b.to-b.from), cmp.Compare(a.queue.Topic(), b.queue.Topic()))
	})
	room := int(end-start) / deadLetterShare
	for _, l := range list {
		if err := s.keep(l, &room, mayWait); err != nil {
			return err
		}
	}
	return nil
}

// unhandledBefore returns the dead letters before a log offset that are neither redriven nor
// skipped, and that no group has consumed from the dead letter topic.
func (s *Service) unhandledBefore(end message.PhyOffset) (list []letters, _ error) {
	handled := s.o.Offsets.Furthest(wire.DLQPrefix)
	for q := range s.o.Store.Queues {
		// A copy would get a new store time, and so outlive the topic's own reserve.time.
		if !strings.HasPrefix(q.Topic(), wire.DLQPrefix) || s.o.Store.ReserveTime(q.Topic(), 0) > 0 {
			continue
		}
		last := q.Max()
		from := min(max(handled[q.Topic()][q.ID()], q.Min()), last)
		to, err := q.Search(from, last, end)
		if err != nil && !q.Gone() {
			return nil, err
		}
		if from < to {
			list = append(list, letters{q, from, to})
		}
	}
	return list, nil
}

// keep copies the letters that fit into room, subtracts their size from room, and reports the
// others. If a copy fails and mayWait is set, the remaining letters stay for the next attempt.
func (s *Service) keep(l letters, room *int, mayWait bool) (err error) {
	topic := s.o.Topics.Find(l.queue.Topic())
	if topic == nil {
		return nil // it is being deleted
	}
	var ended uint64
	at := l.from
	for ; at < l.to; at++ {
		var isKept bool
		if *room > 0 {
			isKept, err = s.copyLetter(l.queue, at, topic.Lifetime(), room)
		}
		if err != nil && mayWait {
			break
		}
		if !isKept {
			ended++
		}
	}
	s.o.Offsets.SetUnlessDeleted(wire.RedriveGroup, topic.Name(), l.queue.ID(), at, topic)
	if ended > 0 {
		s.lettersEnded.Add(ended)
		s.o.Logger.Warn("retention has deleted unhandled dead letters", "topic", topic.Name(), "letters", ended, "err", err,
			"hint", "letters are kept for 30 days, within an eighth of the log; handle them earlier with peregrine dlq")
	}
	if at < l.to {
		return err
	}
	return nil
}

func (s *Service) copyLetter(q *store.Queue, offset message.QueueOffset, life *store.Lifetime, room *int) (isKept bool, _ error) {
	var v message.View
	if err := readAt(q, offset, &v); errors.Is(err, store.ErrOutOfRange) || errors.Is(err, store.ErrNoRecord) {
		return false, nil
	} else if err != nil {
		return false, err
	}
	since := v.DeadSince()
	if s.o.Store.Now()-since > message.Millis(deadLetterLife.Milliseconds()) || int(v.Size) > *room {
		return false, nil
	}
	m := store.Message{Record: v.Record(), Lifetime: life, Settles: true}
	m.Properties = message.AppendPropertiesWithout(nil, v.Properties, message.PropertyDeadSince, message.PropertyCRC32)
	m.Properties = message.AppendProperty(m.Properties, message.PropertyDeadSince, strconv.FormatInt(int64(since), 10))
	if len(m.Properties) > message.PropertiesBytesMax {
		return false, nil
	}
	*room -= int(v.Size)
	err := s.o.Produce.Send(&m, false)
	return err == nil, err
}
