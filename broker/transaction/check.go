package transaction

import (
	"math/rand/v2"
	"slices"

	"peregrine/broker/clients"
	"peregrine/internal/message"
	"peregrine/wire"
)

// sendCheck asks one reachable producer of the group for the outcome of a copied half message
// (AbstractTransactionalMessageCheckListener.sendCheckMessage). If there is none, the next round
// tries again.
func (s *Service) sendCheck(h *half, copied *message.Record) {
	topic, id, ok := h.destination()
	group := h.props.Get(message.PropertyProducerGroup)
	if !ok || len(group) == 0 {
		s.stats.uncheckable.Add(1)
		s.logger.Warn("cannot check a half message without real topic or producer group", "offset", copied.QueueOffset)
		return
	}

	producers, _ := s.producers.Producers(string(group))

	// Any client can join a producer group, but a check contains the message. So it goes only to
	// those that may publish to the topic.
	producers = slices.DeleteFunc(producers, func(p clients.Client) bool { return !p.Access.MayPublish(topic) })
	if len(producers) == 0 {
		s.stats.noProducer.Add(1)
		return
	}

	// Any producer of the group may answer. A random start spreads the checks, and keeps one that
	// never answers from getting all checks of a transaction.
	header, record := s.checkRequest(h, copied, topic, id)
	first := rand.IntN(len(producers))
	for i := range min(len(producers), checkAttemptsMax) {
		if producers[(first+i)%len(producers)].Peer.CheckTransaction(header, record) {
			s.stats.checks.Add(1)
			return
		}
	}
	s.stats.noProducer.Add(1)
}

// checkRequest builds a check. The record has the real topic and queue, and the offsets of the
// copy.
func (s *Service) checkRequest(
	h *half, copied *message.Record, topic []byte, id message.QueueID,
) (*wire.CheckTransactionStateRequestHeader, []byte) {
	record := *copied
	record.Topic = topic
	record.QueueID = id
	record.StoreTimestamp = h.StoreTimestamp
	record.StoreHost = h.StoreHost
	body := make([]byte, record.Size())
	record.EncodeTo(body)

	uniqKey := string(h.props.Get(message.PropertyUniqKey))
	half := string(halfTopic)
	name := s.settings.Load().BrokerName
	offsetID := string(message.AppendOffsetMsgID(nil, copied.StoreHost, copied.PhyOffset))
	return &wire.CheckTransactionStateRequestHeader{
		Topic:                &half,
		TranStateTableOffset: int64(copied.QueueOffset),
		CommitLogOffset:      int64(copied.PhyOffset),
		MsgID:                &uniqKey,
		TransactionID:        &uniqKey,
		OffsetMsgID:          &offsetID,
		BrokerName:           &name,
	}, body
}
