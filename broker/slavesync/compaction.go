package slavesync

import (
	"cmp"
	"context"
	"errors"
	"time"

	"peregrine/broker/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/compaction"
	"peregrine/wire"
	"peregrine/wire/client"
)

// MayLackMessages reports whether the master at addr may have compacted messages that this slave
// lacks and its log will not bring. Electing the slave would lose them.
func (s *Syncer) MayLackMessages(ctx context.Context, addr string) bool {
	if s.complete.Load() || s.Store.MinPhy() == 0 && s.Compactor.Stats().Incomplete == 0 {
		return false
	}
	r := &session{Syncer: s, master: &Master{Addr: addr, Security: s.Security}}
	defer r.master.Close()
	if r.fetchTopics(ctx) != nil {
		return true // Run reports the error
	}
	for name, config := range r.topics.TopicConfigTable {
		if topics.KindOf(&config) == topics.Compacted {
			s.Logger.Info("checking the compacted messages before joining the SyncStateSet", "topic", name)
			return true
		}
	}
	return false
}

// completeCopies fetches the compacted messages that the log cannot provide, until ctx ends or,
// with once, it has them all. That can take long, so it has a connection of its own.
func (s *Syncer) completeCopies(ctx context.Context, addr string, once bool) {
	m := &Master{Addr: addr, Security: s.Security}
	defer m.Close()
	began, asked, failing := time.Now(), map[*store.Queue]bool{}, false
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(interval):
		}
		if s.Synced().Before(began) {
			continue
		}
		queues := s.compactionQueues()
		for _, q := range queues {
			// An empty queue shows no sign of the messages that have left the log.
			if q.Next() == 0 && s.Store.MinPhy() > 0 && !asked[q] {
				asked[q] = true
				s.Compactor.SetIncomplete(q)
			}
		}
		var failure error
		for _, q := range queues {
			if s.Compactor.Incomplete(q) {
				failure = cmp.Or(s.Compactor.Complete(q, m.source(ctx, q)), failure)
			}
		}
		if failure != nil && !failing && ctx.Err() == nil {
			s.Logger.Warn("fetching compacted messages from the master failed; will retry", "master", addr, "err", failure)
		}
		if failing = failure != nil; !failing {
			if s.complete.Store(true); once {
				return
			}
		}
	}
}

func (s *Syncer) compactionQueues() (queues []*store.Queue) {
	for _, name := range s.Compactor.Topics() {
		if topic := s.Topics.Find(name); topic != nil {
			for id := range max(topic.Config().ReadQueueNums, topic.Config().WriteQueueNums) {
				queues = append(queues, s.Store.Queue(name, message.QueueID(id)))
			}
		}
	}
	return queues
}

// source pulls the master's counterpart of q as the admin tools would.
func (m *Master) source(ctx context.Context, q *store.Queue) compaction.Source {
	return func(from message.QueueOffset) ([]byte, message.QueueOffset, error) {
		response, err := m.Call(ctx, wire.RequestPullMessage, &wire.PullMessageHeader{ConsumerGroup: []byte("TOOLS_CONSUMER"),
			Topic: []byte(q.Topic()), QueueID: int32(q.ID()), QueueOffset: int64(from), MaxMsgNums: pageSize,
			SysFlag: wire.PullSysFlagSubscription, Subscription: []byte("*")})
		if e, ok := errors.AsType[*client.ResponseError](err); ok && (e.Code == wire.ResponsePullNotFound ||
			e.Code == wire.ResponsePullRetryImmediately || e.Code == wire.ResponsePullOffsetMoved) {
			err = nil
		}
		var h wire.PullMessageResponseHeader
		if err == nil {
			err = wire.DecodeHeader(response, &h)
		}
		if err != nil {
			return nil, 0, err
		}
		return response.Body, message.QueueOffset(h.NextBeginOffset), nil
	}
}
