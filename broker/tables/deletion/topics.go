package deletion

import (
	"slices"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/topics"
	"peregrine/wire"
)

// BeginTopic appends the first record of a topic's deletion, with a further entry. It reports
// whether the broker had the topic, and does not wait. Call Complete later.
func (s *Service) BeginTopic(name string, with statelog.Entry) (existed bool, _ *wire.Error) {
	retryTopics := s.PopRetryTopics(name)
	rejection := s.o.Log.Append(func() (entries []statelog.Entry, _ *wire.Error) {
		topic := s.o.Topics.Find(name)
		existed = topic != nil && !topic.IsLight() && !topic.IsSystem()
		if existed {
			for _, deleted := range append(retryTopics, name) {
				entries = append(entries, topics.Removal(deleted))
			}
		}
		return append(entries, with), nil
	})
	return existed && rejection == nil, rejection
}

// FinishTopic is Finish after the deletion of the named topic has begun.
func (s *Service) FinishTopic(name string) error {
	if err := s.Finish(); err != nil {
		return err
	}
	return s.deleteLateRetryTopics(name)
}

// deleteLateRetryTopics follows the deletion of a topic. POP may have created a retry topic after
// the list of those was made, and its retries would reach the consumers of a successor.
func (s *Service) deleteLateRetryTopics(topic string) error {
	late := s.popRetryTopicsAmong(s.o.Topics.PopRetryCandidates(topic), topic)
	if len(late) == 0 || s.o.Topics.Find(topic) != nil {
		return nil
	}
	if rejection := s.o.Topics.Delete(late[0], late[1:]...); rejection != nil {
		return rejection
	}
	return s.Finish()
}

// PopRetryTopics returns the retry topics that are deleted with a topic.
func (s *Service) PopRetryTopics(topic string) []string {
	list := s.o.Topics.PopRetryCandidates(topic)

	// Look in the offsets and in the store too, and not only in the table. A crash may have
	// interrupted an earlier deletion, so that a retry topic's entry in the table is gone while the
	// rest remains. Only a group that has consumed the topic can have left such remains.
	for _, group := range s.o.Offsets.GroupsOf(topic) {
		for _, name := range wire.RetryTopics(group, topic) {
			if len(s.o.Offsets.PairsOf(name)) > 0 || len(s.o.Store.QueuesOf(name)) > 0 {
				list = append(list, name)
			}
		}
	}
	return s.popRetryTopicsAmong(list, topic)
}

// popRetryTopicsAmong keeps those retry topics of list that are deleted with topic. Each is the POP
// retry topic of a known group, and belongs to no other group.
func (s *Service) popRetryTopicsAmong(list []string, topic string) []string {
	list = slices.DeleteFunc(list, func(name string) bool {
		rest := name[len(wire.RetryPrefix):]
		group := rest[:max(len(rest)-len("_")-len(topic), 0)]
		if base, retry := wire.PopBaseTopic(group, name); retry == 0 || base != topic || !s.o.ClearsRetryTopics {
			return true
		}
		isKnown := s.o.Groups.Find(group) != nil || s.o.Offsets.Of(group, topic) != nil
		return !isKnown || s.usedByOtherGroup(name, group)
	})
	return slices.Compact(slices.Sorted(slices.Values(list)))
}

// retryTopicsOf returns the retry topics of both kinds that exist for a group and for no other.
func (s *Service) retryTopicsOf(group string) (list []string) {
	names := []string{wire.RetryPrefix + group}
	for _, topic := range s.o.Offsets.TopicsOf(group) {
		topic, _ = wire.PopBaseTopic(group, topic)
		names = append(names, wire.RetryTopics(group, topic)...)
	}
	slices.Sort(names)
	deleting := s.o.Topics.Deleting()
	for _, topic := range slices.Compact(names) {
		// Look for the queue too, and not only in the table. A power cut can lose the record that
		// created the topic, and yet leave the file of its queue.
		hasQueue := s.o.Store.LookupQueue([]byte(topic), 0) != nil && !slices.Contains(deleting, topic)
		exists := hasQueue || s.o.Topics.Find(topic) != nil
		if exists && !s.usedByOtherGroup(topic, group) {
			list = append(list, topic)
		}
	}
	return list
}

// usedByOtherGroup reports whether a retry topic may belong to another group. %RETRY%a_b_c is the
// retry topic of group a_b_c, and the POP retry topic of both a for b_c and a_b for c.
func (s *Service) usedByOtherGroup(retryTopic, group string) bool {
	name := retryTopic[len(wire.RetryPrefix):]
	for i := range len(name) {
		endsOtherName := name[i] == '_' && i != len(group)
		if endsOtherName && s.o.Groups.Find(name[:i]) != nil && s.o.Topics.Find(name[i+1:]) != nil {
			return true
		}
	}
	return name != group && (s.o.Groups.Find(name) != nil || len(s.o.Offsets.TopicsOf(name)) > 0)
}
