package produce

import (
	"fmt"
	"strconv"

	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/compaction"
	"peregrine/wire"
)

// This file and light.go hold all that the optional store kinds add to a send:
//
//	queue.type=BatchCQ         a batch send becomes one record
//	cleanup.policy=COMPACTION  each message needs a key, and an empty body deletes that key
//	light message queues       a message also enters the queues that it names

// admitKinds applies the rules of the store kinds that need the finished records.
//
// hot: 0 allocs, unless the send names light queues.
func (b *Batch) admitKinds() *wire.Error {
	if b.send.kind == topics.Compacted {
		if err := b.checkCompactable(b.messages[b.send.first:]); err != nil {
			return err
		}
	}
	if b.light.records != nil {
		return b.addressLight(b.messages[b.send.first:])
	}
	return nil
}

// packs reports whether a batch send becomes one batch record. As in Apache RocketMQ, that needs an
// id. The compression flag would apply to the whole body of such a record, and not to its messages.
func (s *sendState) packs(h *wire.SendMessageHeader) bool {
	return s.kind == topics.Batched && s.props.uniqKey != nil && h.SysFlag&message.SysFlagCompressed == 0
}

// mayBeEmpty reports whether a body without bytes has a meaning: it deletes a compacted key.
func (s *sendState) mayBeEmpty(h *wire.SendMessageHeader) bool {
	return s.kind == topics.Compacted && !h.Batch
}

// addBatchRecord completes m as the one record of a batch send.
//
// hot: 0 allocs once the arena has grown.
func (b *Batch) addBatchRecord(m *store.Message, req *Request) *wire.Error {
	// The body is stored as it came, so a malformed element would reach every consumer.
	it := message.Batch(req.Body)
	for e := (message.BatchElement{}); it.Next(&e); m.Count++ {
		if m.Count == message.BatchCountMax {
			return batchTooMany(message.BatchCountMax)
		}
		if err := b.checkElement(req, int(m.Count), &e); err != nil {
			return err
		}
	}
	if err := it.Err(); err != nil {
		return unreadableBatch(err)
	}
	m.Body = req.Body
	m.BodyCRC = message.BodyCRC(req.Body)
	m.Flag = req.Header.Flag
	m.SysFlag |= message.SysFlagBatchRecord
	m.Properties = b.storedProperties(req.Header.Properties, req.PropertiesBorrowed)

	// INNER_BASE is the record's queue offset, which the store fills in under the append lock. The
	// suffix is therefore this record's own copy.
	start := len(b.arena)
	b.arena = append(b.arena, b.s.settings.Load().propertiesSuffix...)
	b.arena = append(b.arena, message.PropertyInnerNum+"\x01"...)
	b.arena = strconv.AppendInt(b.arena, int64(m.Count), 10)
	b.arena = append(b.arena, "\x02"+store.InnerBase...)
	m.PropertiesSuffix = b.arenaFrom(start)
	return checkGrowth(m.Properties, len(m.PropertiesSuffix))
}

var errNoKey = wire.NewError(wire.ResponseMessageIllegal,
	"Required message key is missing: the topic has cleanup.policy=COMPACTION, so each message needs the property KEYS")

// checkCompactable rejects the records of a send that a compaction topic cannot hold.
//
// hot: 0 allocs on success.
func (b *Batch) checkCompactable(records []store.Message) *wire.Error {
	// The compactor copies each record into files of its own, which are smaller than the log's. A
	// delayed or half message reaches it as a copy with more properties.
	limit := compaction.RecordBytesMax(b.s.settings.Load().Config) - growthBytesMax - int64(b.send.props.extraGrowth())
	for i := range records {
		if message.CompactionKey(records[i].Properties) == nil {
			return errNoKey
		}
		if size := records[i].Size(); int64(size) > limit {
			return wire.NewError(wire.ResponseMessageIllegal, fmt.Sprintf(
				"the message is illegal: it has %d bytes, a compaction topic allows %d; raise compactionMappedFileSize", size, limit))
		}
	}
	return nil
}
