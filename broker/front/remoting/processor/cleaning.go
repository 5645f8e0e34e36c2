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
	"peregrine/internal/catalog"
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
	// The name of a light queue needs a check for protection. Deleting an ordinary topic writes a
	// tombstone, which tells even a feature that is switched off. But only the service of the light
	// queues can delete a light queue, and a tombstone would have no effect on it.
	if message.IsLightName(h.Topic) {
		if err := s.Store.CheckUnprotected(h.Topic); err != nil {
			return cleaned(err)
		}
	}
	retryTopics := s.Deletions.PopRetryTopics(h.Topic)
	if !message.IsLightName(h.Topic) || !s.Config.Get().EnableLmq {
		expiry := s.Store.Now() + message.Millis(s.Config.Get().FileReservedTime)*3600_000
		if err := s.Usage.Take(owners.Tombstones, r.adminAccount(), int64(1+len(retryTopics)), expiry, 0, store.TombstonesMax); err != nil {
			return err.Reply()
		}
	}
	if rejection := s.Topics.CheckDeletable(h.Topic); rejection != nil {
		return rejection.Reply()
	}
	local := func() *wire.Error { return s.deleteTopicHere(r, h.Topic, retryTopics) }
	switch {
	case r.Cmd.IsForCluster() && !message.IsLightName(h.Topic):
		return replyOf(s.Catalog.DeleteTopic(r.adminAccount(), catalog.Delete, h.Topic, local))
	case s.Topics.IsShared(h.Topic):
		return replyOf(s.Catalog.DeleteTopic(r.adminAccount(), catalog.Release, h.Topic, local))
	}
	return replyOf(local())
}

func (s *service) deleteTopicHere(r *Request, topic string, retryTopics []string) *wire.Error {
	if rejection := s.Topics.Delete(topic, retryTopics...); rejection != nil {
		return rejection
	}
	failed := s.Deletions.FinishTopic(topic)
	if t := s.Topics.Find(topic); t != nil && t.IsLight() {
		failed = errors.Join(failed, s.deleteLightQueue(topic))
	}
	if failed != nil {
		s.Logger.Error("deleting the queues of a topic failed", "topic", names.Quote(topic), "err", failed)
		return wire.NewError(wire.ResponseSystemError,
			"the topic was deleted, but not its queues or offsets: "+failed.Error()+"; delete it again")
	}
	s.Logger.Info("topic deleted by an administrator", "topic", names.Quote(topic), "remote", r.Remote)
	return nil
}

func (s *service) deleteLightQueue(name string) error {
	if err := s.Produce.DeleteLightQueue(name); err != nil {
		return err
	}
	return s.Deletions.RemoveOffsets(slices.Values([]string{name}))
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
		return wire.NewError(wire.ResponseSystemError, "nothing was deleted: each replica's messages expire at their own time, so only "+
			"this broker's queues would restart at offset 0, and the replicas would disagree; "+
			"delete the topics or light queues that are no longer needed").Reply()
	}
	queues, err := s.Store.CleanExpiredQueues(s.Topics.IsSystem)
	if errors.Is(err, store.ErrProtected) {
		return cleaned(err)
	}
	light, lightErr := s.Light.DeleteExpired()
	deleted, err := len(queues)+len(light), errors.Join(err, lightErr, s.Lite.DeleteEmpty())
	// A deleted queue starts again at offset 0. Its groups' old offsets would skip the next
	// messages, so remove or rewind them.
	if deleted > 0 {
		// Remove the offsets of the deleted light queues entirely, since nothing else would free
		// them.
		err = errors.Join(err, s.Deletions.RemoveOffsets(maps.Keys(light)))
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
		if deleted[offsets.Key{Topic: key.Topic, QueueID: offsets.QueueOf(key.Group, key.QueueID)}] {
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
