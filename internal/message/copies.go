package message

import "strconv"

// LiteRedeliveryTopic holds the messages of lite topics that are delivered again to one group. They
// are not in their parent topic, where ordinary groups would get them too. It is peregrine's own.
const LiteRedeliveryTopic = "rmq_sys_LITE_REDELIVERY"

// IsStaleProperty reports whether a property describes the earlier deliveries of a message. On a
// copy it would delay it, make it a half message or spoil its checksum.
func IsStaleProperty(name []byte) bool {
	switch string(name) {
	case PropertyDelay, PropertyWait, PropertyRealTopic, PropertyRealQueueID, PropertyTransactionPrepared, PropertyTransactionCheckTimes,
		PropertyTranPreparedQueueOffset, PropertyReconsumeTime, PropertyMaxReconsumeTimes, PropertyConsumeStartTime, PropertyPopCK,
		PropertyFirstPopTime, PropertyStartDeliverTime, PropertyTimerEngine, PropertyCRC32, PropertyInnerMultiDispatch,
		PropertyInnerMultiQueueOffset, PropertyMinOffset, PropertyMaxOffset, PropertyDeadSince, PropertyDeadCause:
		return true
	// The timer properties are listed by name and not matched by prefix, because an application's
	// own property may begin with TIMER_ too.
	case PropertyTimerDelaySec, PropertyTimerDelayMs, PropertyTimerDeliverMs, PropertyTimerOutMs, PropertyTimerEnqueueMs,
		PropertyTimerDequeueMs, PropertyTimerRollTimes, PropertyTimerRollLabel, PropertyTimerDelayLevel, PropertyTimerDelUniqKey:
		return true
	}
	return false
}

// ID returns the id that clients show for the record: its UNIQ_KEY, or else its offset message id.
func (v *View) ID() string {
	if key, _ := GetProperty(v.Properties, PropertyUniqKey); len(key) > 0 {
		return string(key)
	}
	return v.OffsetID()
}

// OffsetID returns the id that the broker gave the record, from its address and the log offset.
func (v *View) OffsetID() string { return string(AppendOffsetMsgID(nil, v.StoreHost, v.PhyOffset)) }

// DeadSince returns when v, a dead letter, was first stored as such.
func (v *View) DeadSince() Millis {
	text, _ := GetProperty(v.Properties, PropertyDeadSince)
	if since, err := strconv.ParseInt(string(text), 10, 64); err == nil {
		return min(Millis(since), v.StoreTimestamp)
	}
	return v.StoreTimestamp
}
