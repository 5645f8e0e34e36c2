package processor

import (
	"errors"
	"maps"
	"slices"
	"strings"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/owners"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// deleteTopic serves DELETE_TOPIC_IN_BROKER (215). It deletes the topic, its queues, its consumer
// offsets and its POP retry topics (clearRetryTopicWhenDeleteTopic). An unknown topic is not an
// error.
func (s *service) deleteTopic(r *Request) wire.Reply {
	var h wire.TopicRequestHeader
	if err := wire.DecodeHeader(r.Cmd, &h); err != nil {
		if _, absent := missing(err); !absent {
			return wire.ReplyOf(err)
		}
	}
	return s.deleteNamedTopic(r, h)
}

func (s *service) deleteNamedTopic(r *Request, h wire.TopicRequestHeader) wire.Reply {
	// Only the service of the light queues can delete one; a tombstone would have no effect.
	if message.IsLightName(h.Topic) {
		if err := s.Store.CheckUnprotected(h.Topic); err != nil {
			return cleaned(err)
		}
	}
	retryTopics := s.popRetryTopics(h.Topic)
	if !message.IsLightName(h.Topic) || !s.Config.Get().EnableLmq {
		expiry := s.Store.Now() + message.Millis(s.Config.Get().FileReservedTime)*3600_000
		if err := s.Usage.Take(owners.Tombstones, r.adminAccount(), int64(1+len(retryTopics)), expiry, 0, store.TombstonesMax); err != nil {
			return err.Reply()
		}
	}
	if rejection := s.Topics.Delete(h.Topic, retryTopics...); rejection != nil {
		return rejection.Reply()
	}
	failed := s.Deletions.Finish()
	if failed == nil {
		failed = s.deleteLateRetryTopics(h.Topic)
	}
	if t := s.Topics.Find(h.Topic); t != nil && t.IsLight() {
		failed = errors.Join(failed, s.deleteLightQueue(h.Topic))
	}
	if failed != nil {
		s.Logger.Error("deleting the queues of a topic failed", "topic", names.Quote(h.Topic), "err", failed)
		return failure(wire.ResponseSystemError,
			"the topic was deleted, but not its queues or offsets: "+failed.Error()+"; delete it again")
	}
	s.Logger.Info("topic deleted by an administrator", "topic", names.Quote(h.Topic), "remote", r.Remote)
	return success(nil, nil)
}

// deleteLateRetryTopics follows the deletion of a topic. POP may have created a retry topic after
// the list of those was made, and its retries would reach the consumers of a successor.
func (s *service) deleteLateRetryTopics(topic string) error {
	late := s.popRetryTopics(topic)
	late = slices.DeleteFunc(late, func(name string) bool { return s.Topics.Find(name) == nil })
	if len(late) == 0 || s.Topics.Find(topic) != nil {
		return nil
	}
	if rejection := s.Topics.Delete(late[0], late[1:]...); rejection != nil {
		return rejection
	}
	return s.Deletions.Finish()
}

func (s *service) deleteLightQueue(name string) error {
	if err := s.Produce.DeleteLightQueue(name); err != nil {
		return err
	}
	return s.Deletions.RemoveOffsets(slices.Values([]string{name}))
}

// popRetryTopics returns the retry topics that are deleted with a topic.
func (s *service) popRetryTopics(topic string) (list []string) {
	// The length is checked first, because the name is copied for each group.
	if !s.Config.Get().ClearRetryTopicWhenDeleteTopic || len(topic) > topics.RetryNameBytesMax {
		return nil
	}

	// A crash may have interrupted an earlier deletion. The topic's offsets, or a retry topic's
	// entry in the table, are then gone while the rest is not.
	candidates := s.Offsets.GroupsOf(topic)
	known, _, _ := s.Groups.Snapshot()
	for _, g := range known {
		candidates = append(candidates, g.Config().GroupName)
	}
	slices.Sort(candidates)
	for _, group := range slices.Compact(candidates) {
		for _, separator := range []string{"_", "+"} { // retry topic names V1 and V2 (KeyBuilder)
			name := group + separator + topic
			if s.hasRemains(group, wire.RetryPrefix+name) && !s.usedByOtherGroup(name, group) {
				list = append(list, wire.RetryPrefix+name)
			}
		}
	}
	return list
}

// hasRemains reports whether anything exists of a POP retry topic, which always has a queue 0.
func (s *service) hasRemains(group, topic string) bool {
	_, hasOffset := s.Offsets.Query([]byte(group), []byte(topic), 0)
	return hasOffset || s.Topics.Find(topic) != nil || s.Store.LookupQueue([]byte(topic), 0) != nil
}

// usedByOtherGroup reports whether %RETRY%name may belong to another group. %RETRY%a_b_c is the
// retry topic of group a_b_c, and the POP retry topic of both a for b_c and a_b for c.
func (s *service) usedByOtherGroup(name, group string) bool {
	for i := range len(name) {
		endsOtherName := name[i] == '_' && i != len(group)
		if endsOtherName && s.Groups.Find(name[:i]) != nil && s.Topics.Find(name[i+1:]) != nil {
			return true
		}
	}
	return s.Groups.Find(name) != nil || len(s.Offsets.TopicsOf(name)) > 0
}

// cleanUnusedTopics serves CLEAN_UNUSED_TOPIC (316). It deletes the queues of topics that are not
// configured.
func (s *service) cleanUnusedTopics(r *Request) wire.Reply {
	used := func(name string) bool {
		return s.Topics.Find(name) != nil || s.Topics.IsSystem(name) || strings.HasPrefix(name, topics.LightQueuePrefix)
	}
	unused := slices.DeleteFunc(s.Store.Topics(), used)
	if err := s.Store.CheckUnprotected(unused...); err != nil {
		return cleaned(err)
	}

	if rejection := s.Topics.DeleteUnused(unused); rejection != nil {
		return rejection.Reply()
	}
	s.Logger.Info("queues of unknown topics deleted by an administrator", "topics", len(unused), "remote", r.Remote)
	return cleaned(s.Deletions.Finish())
}

// cleanExpiredQueues serves CLEAN_EXPIRED_CONSUMEQUEUE (306). It deletes queues whose messages have
// all expired; they restart at offset 0.
func (s *service) cleanExpiredQueues(r *Request) wire.Reply {
	if s.hasReplicas() {
		return wire.NewError(wire.ResponseSystemError, "nothing was deleted: each replica's messages expire at their own time, so "+
			"only this broker's queues would restart at 0; delete the topics or light queues that are no longer needed").Reply()
	}
	queues, err := s.Store.CleanExpiredQueues(s.Topics.IsSystem)
	if errors.Is(err, store.ErrProtected) {
		return cleaned(err)
	}
	light, lightErr := s.Light.DeleteExpired()
	deleted, err := len(queues)+len(light), errors.Join(err, lightErr, s.Lite.DeleteEmpty())
	if deleted > 0 { // their offsets would skip the next messages
		err = errors.Join(err, s.Deletions.RemoveOffsets(maps.Keys(light))) // nothing else frees them
		s.rewind(queues)
	}
	if rejection := s.State.FlushSynced(statelog.Offsets); rejection != nil {
		err = errors.Join(err, rejection)
	}
	s.Logger.Info("expired queues deleted by an administrator", "queues", deleted, "remote", r.Remote)
	return cleaned(err)
}

func (s *service) hasReplicas() bool {
	status := s.Replication.Status()
	hasSlaves := status.Master != nil && len(status.Master.Slaves) > 0
	return s.Config.Get().EnableControllerMode || status.Expected > 1 || hasSlaves
}

// rewind moves the groups of deleted queues to offset 0.
func (s *service) rewind(queues []*store.Queue) {
	deleted := map[offsets.Key]bool{}
	for _, q := range queues {
		deleted[offsets.Key{Topic: q.Topic(), QueueID: q.ID()}] = true
	}
	for key := range s.Offsets.Snapshot() {
		if deleted[offsets.Key{Topic: key.Topic, QueueID: key.QueueID}] {
			s.Offsets.Rewind(key.Group, key.Topic, key.QueueID, 0)
		}
	}
}

// deleteExpiredLog serves DELETE_EXPIRED_COMMITLOG (329). It responds at once, and the cleaner
// deletes the files later.
func (s *service) deleteExpiredLog(r *Request) wire.Reply {
	s.Store.DeleteExpiredLog()
	s.Logger.Info("deletion of expired files requested by an administrator", "remote", r.Remote)
	return success(nil, nil)
}

func cleaned(err error) wire.Reply {
	if err != nil {
		return failure(wire.ResponseSystemError, err.Error())
	}
	return success(nil, nil)
}
