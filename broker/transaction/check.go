package transaction

import (
	"slices"

	"peregrine/broker/tables/clients"
	"peregrine/internal/message"
	"peregrine/wire"
)

type producerKey struct{ group, topic string }

// producersOf returns the producers that may be asked about a half message. ok is false if the
// message is malformed, so that there will never be one.
func (r *round) producersOf(h *half) (producers []clients.Client, ok bool) {
	topic, _, ok := h.destination()
	group := h.props.Get(message.PropertyProducerGroup)
	if !ok || len(group) == 0 {
		return nil, false
	}

	// Cache the producers for the rest of the round. Listing them for every half message would take
	// time in proportion to a tenant's transactions multiplied by its connections.
	key := producerKey{string(group), string(topic)}
	if producers, known := r.asked[key]; known {
		return producers, true
	}
	producers, _ = r.o.Producers.Producers(string(group))

	// Any client can join a producer group, but a check contains the message. So it goes only to
	// those that may publish to the topic.
	producers = slices.DeleteFunc(producers, func(p clients.Client) bool { return !p.Access.MayPublish(topic) })
	if cap(producers) > checkAttemptsMax {
		if r.asked == nil || r.askedSize > askedMax {
			r.asked = map[producerKey][]clients.Client{}
			r.askedSize = 0
		}
		r.asked[key] = producers
		r.askedSize += cap(producers)
	}
	return producers, true
}

// lacksProducer reports whether a check has to wait until a producer connects.
func (r *round) lacksProducer(h *half) bool {
	producers, ok := r.producersOf(h)
	return ok && len(producers) == 0
}

// noteUnasked counts a check that was due and has reached no producer.
func (s *Service) noteUnasked(h *half) {
	s.stats.noProducer.Add(1)
	if s.cycle.unasked == 0 {
		s.cycle.unaskedAttrs = h.logAttrs()
	}
	s.cycle.unasked++
}

// checkInPlace sends a check that names m itself, and counts it in memory. After a restart, the
// producer thus gets more checks than transactionCheckMax, and never fewer.
func (r *round) checkInPlace(m *move) (counts bool) {
	times, _ := m.checkTimes()
	m.countCheck()
	record := m.renewed()
	if len(record.Properties) > message.PropertiesBytesMax {
		record.Properties = m.Properties
	}
	record.QueueOffset = m.QueueOffset
	record.PhyOffset = m.PhyOffset
	record.StoreHost = m.StoreHost
	counts = r.sendCheck(&m.half, &record)
	if counts {
		r.noteChecks(m.offset, times+1)
	} else {
		m.setCheckTimes(times)
	}
	return counts
}

// noteChecks remembers how many checks a half message has had. Without room for that, it is checked
// until it ends or is too old.
func (s *Service) noteChecks(offset message.QueueOffset, times int64) {
	if _, known := s.checksSent[offset]; known || len(s.checksSent) < copiesMax {
		s.checksSent[offset] = times
	}
}

// sendCheck asks one reachable producer of the group for the outcome of a copied half message
// (AbstractTransactionalMessageCheckListener.sendCheckMessage). It reports whether the check counts
// towards transactionCheckMax.
func (r *round) sendCheck(h *half, copied *message.Record) (counts bool) {
	producers, ok := r.producersOf(h)
	if !ok {
		r.stats.uncheckable.Add(1)
		r.o.Logger.Warn("cannot check a half message without real topic or producer group", "offset", copied.QueueOffset)
		// Count the check although none was sent. This message can never be checked, so it should
		// reach transactionCheckMax and be discarded.
		return true
	}
	if len(producers) == 0 {
		r.noteUnasked(h)
		return false
	}

	// Any producer of the group may answer. A random start spreads the checks, and keeps one that
	// never answers from getting all checks of a transaction.
	topic, id, _ := h.destination()
	header, record := r.checkRequest(h, copied, topic, id)
	first := r.o.Store.IntN(len(producers))
	for i := range min(len(producers), checkAttemptsMax) {
		// A right may have been revoked since the round listed the producers.
		p := &producers[(first+i)%len(producers)]
		if p.Access.MayPublish(topic) && p.Peer.CheckTransaction(header, record) {
			r.stats.checks.Add(1)
			return true
		}
	}
	r.noteUnasked(h)
	return false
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
	body := record.Encode()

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
