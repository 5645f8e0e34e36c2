package message

import (
	"bytes"
	"strings"
)

// A log offset alone does not identify a message. After a failover or a power cut, the end of the
// log is written again, and a client may still hold an offset of the part that was lost. So a
// request that names an offset is checked against whatever else it says about its message.

// HasUniqKey reports whether id is the UNIQ_KEY of the record, which clients show as its msgId. It
// is hexadecimal, so its case does not matter.
func (v *View) HasUniqKey(id string) bool {
	key, _ := GetProperty(v.Properties, PropertyUniqKey)
	return id != "" && strings.EqualFold(string(key), id)
}

// HasOffsetMsgID reports whether id is the record's offset message id. That contains the address
// of the broker which stored it, so it tells the records of two masters apart.
func (v *View) HasOffsetMsgID(id string) bool {
	var own [OffsetMsgIDBytesMax]byte
	return strings.EqualFold(id, string(v.StoreHost.AppendMsgID(own[:0], v.PhyOffset)))
}

// IsOfTopic reports whether a client can know the record as a message of topic: the topic that
// stores it, the one that it is waiting for or was retried from, or one of its light queues.
func (v *View) IsOfTopic(topic string) bool {
	destination, _ := GetProperty(v.Properties, PropertyRealTopic)
	retried, _ := GetProperty(v.Properties, PropertyRetryTopic)
	if isKnownAs(v.Topic, topic) || isKnownAs(destination, topic) || isKnownAs(retried, topic) {
		return true
	}
	queues, _ := GetProperty(v.Properties, PropertyInnerMultiDispatch)
	for name := range bytes.SplitSeq(queues, []byte(",")) {
		if isKnownAs(name, topic) {
			return true
		}
	}
	return false
}

// isKnownAs reports whether a client may call the topic stored by the name topic. Clients remove
// their namespace (NamespaceUtil), and the group from a POP retry topic (KeyBuilder).
func isKnownAs(stored []byte, topic string) bool {
	prefix, ok := bytes.CutSuffix(stored, []byte(topic))
	if !ok || topic == "" {
		return false
	}
	if len(prefix) == 0 {
		return true
	}
	separator := prefix[len(prefix)-1]
	isPopSeparator := separator == '_' || separator == '+'
	return separator == '%' || (bytes.HasPrefix(prefix, []byte("%RETRY%")) && isPopSeparator)
}

// IsAt reports whether the record's header names this queue and queue offset.
func (v *View) IsAt(topic string, id QueueID, offset QueueOffset) bool {
	return v.QueueOffset == offset && v.QueueID == id && string(v.Topic) == topic
}
