package message

// A batch record holds all messages of one batch send and takes a queue offset for each. Its body
// is that of the send, its queue offset that of the first message, and INNER_NUM their number
// (SendMessageProcessor.sendBatchMessage, for topics with queue.type=BatchCQ).
const (
	// SysFlagBatchRecord is set in a batch record.
	SysFlagBatchRecord = SysFlagInnerBatch | SysFlagNeedUnwrap
	// BatchCountMax is the most messages in a batch record: a BatchConsumeQueue unit has 16 bits.
	BatchCountMax = 1<<15 - 1
	// TagsCodeAny is the tags code of a batch record without TAGS. It passes every tag filter,
	// because the messages have tags of their own.
	TagsCodeAny TagsCode = 1 << 61
)

// IsBatch reports whether v is a batch record.
func (v *View) IsBatch() bool { return v.SysFlag&SysFlagInnerBatch != 0 }

// Count returns the number of queue offsets that the record takes, from 1 to BatchCountMax.
//
// hot: 0 allocs, inlined.
func (v *View) Count() QueueOffset {
	if !v.IsBatch() {
		return 1
	}
	return innerNum(v.Properties)
}

func innerNum(properties []byte) QueueOffset {
	text, _ := GetProperty(properties, PropertyInnerNum)
	if n, ok := ParseInt32(text); ok && n > 0 && n <= BatchCountMax {
		return QueueOffset(n)
	}
	return 1
}

// Element returns e, the message at offset of the batch record v, as a record of its own. It keeps
// the log offset of v (MessageDecoder.decodeMessage), and aliases both.
func (v *View) Element(e *BatchElement, offset QueueOffset) Record {
	r := v.Record()
	r.Body = e.Body
	r.BodyCRC = BodyCRC(e.Body)
	r.Flag = e.Flag
	r.Properties = e.Properties
	r.SysFlag &^= SysFlagBatchRecord
	r.QueueOffset = offset
	r.PhyOffset = v.PhyOffset
	r.StoreTimestamp = v.StoreTimestamp
	r.StoreHost = v.StoreHost
	return r
}
