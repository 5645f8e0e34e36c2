package produce

import (
	"fmt"
	"strconv"

	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/store/compaction"
	"peregrine/wire"
)

// packs reports whether a batch send to a BatchCQ topic becomes one batch record. As in Apache
// RocketMQ, it needs an id. The compression flag would apply to the whole body of such a record,
// and not to its messages.
func (b *Batch) packs(h *wire.SendMessageHeader) bool {
	return b.props.uniqKey != nil && h.SysFlag&message.SysFlagCompressed == 0
}

// addBatchRecord completes m as the one record of a batch send.
//
// hot: 0 allocs once the arena has grown.
func (b *Batch) addBatchRecord(m *store.Message, req *Request) *wire.Error {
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
	start := len(b.arena)
	b.arena = append(b.arena, b.s.settings.Load().propertiesSuffix...)
	b.arena = strconv.AppendInt(append(b.arena, message.PropertyInnerNum+"\x01"...), int64(m.Count), 10)
	b.arena = append(b.arena, "\x02"+store.InnerBase...)
	m.PropertiesSuffix = b.arena[start:len(b.arena):len(b.arena)]
	return checkGrowth(m.Properties, len(m.PropertiesSuffix))
}

var errNoKey = wire.NewError(wire.ResponseMessageIllegal,
	"Required message key is missing: the topic has cleanup.policy=COMPACTION, so each message needs the property KEYS")

// checkCompactable rejects the records of a send that a compaction topic cannot hold.
//
// hot: 0 allocs on success.
func (b *Batch) checkCompactable(records []store.Message) *wire.Error {
	limit := compaction.RecordBytesMax(b.s.settings.Load().Config) - growthBytesMax - int64(b.props.extraGrowth())
	for i := range records {
		if compaction.Key(records[i].Properties) == nil {
			return errNoKey
		}
		if size := records[i].Size(); int64(size) > limit {
			return wire.NewError(wire.ResponseMessageIllegal, fmt.Sprintf(
				"the message is illegal: it has %d bytes, a compaction topic allows %d; raise compactionMappedFileSize", size, limit))
		}
	}
	return nil
}
