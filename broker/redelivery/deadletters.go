package redelivery

import (
	"strings"

	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// StoreBlocker stores v, which blocks an ordered queue of a group, as a dead letter of that group.
// It returns when a send would be acknowledged. by pays for it.
func (s *Service) StoreBlocker(by account.ID, group *groups.Group, v *message.View) error {
	c := &copying{by: by, group: group, source: string(topics.SourceOf(v)), route: asDeadLetter, v: v,
		cause: "an operator has moved it, because it blocked an ordered queue"}
	if rejection := s.checkOrigin(c); rejection != nil {
		return rejection
	}
	properties := c.properties()
	if properties == nil {
		return invalid("the properties of the message leave no room for the properties of a dead letter; " +
			`export it, and skip it with "peregrine group seek"`)
	}
	return s.store(c, properties, true)
}

// DeadLetters lists for retention the dead letters that are younger than deadLetterLife and that
// have not been handled: no operator has redriven or skipped them, and no group has consumed them
// from their topic. It is for store.Store.RetainUnread.
func (s *Service) DeadLetters(yield func(store.Backlog) bool) {
	handled := s.o.Offsets.Furthest(wire.DLQPrefix)
	oldest := s.o.Store.Now() - message.Millis(deadLetterLife.Milliseconds())
	for q := range s.o.Store.Queues {
		if !strings.HasPrefix(q.Topic(), wire.DLQPrefix) {
			continue
		}
		from := max(handled[q.Topic()][q.ID()], q.First())
		if from >= q.Max() {
			continue
		}
		if stored, _ := q.StoreTimeAt(from); stored >= 0 && stored < oldest {
			from = max(from, q.OffsetAtTime(oldest, false))
		}
		if !yield(store.Backlog{Kind: store.BacklogDeadLetters, Queue: q, From: from}) {
			return
		}
	}
}

// CountEndedLetters counts and logs the unhandled dead letters among deleted messages.
func (s *Service) CountEndedLetters(trims []store.Trim) {
	var handled map[string]map[message.QueueID]message.QueueOffset // read on first use
	for _, t := range trims {
		topic := t.Queue.Topic()
		if !strings.HasPrefix(topic, wire.DLQPrefix) {
			continue
		}
		if handled == nil {
			handled = s.o.Offsets.Furthest(wire.DLQPrefix)
		}
		from := max(t.From, handled[topic][t.Queue.ID()])
		ended := t.To - from
		for _, marked := range s.o.Offsets.Marked(topic, from) {
			if marked < t.To && t.Queue.ID() == 0 {
				ended--
			}
		}
		if ended > 0 {
			s.lettersEnded.Add(uint64(ended))
			s.o.Logger.Warn("retention has deleted unhandled dead letters", "topic", topic, "letters", int64(ended),
				"hint", "letters are kept for 30 days; handle them earlier with peregrine dlq")
		}
	}
}
