package message

import (
	"bytes"
	"cmp"
	"encoding/binary"
)

// Filler describes a record that replaces a corrupt one of the same length. It is valid for Apache
// RocketMQ too, so its recovery does not truncate the log there and queue offsets are preserved.
//
// A filler with a topic occupies the given queue offset and has an explanatory body. One without a
// topic is marked as rolled back, so neither broker adds it to a queue or index.
//
// Fillers are recognized by their flag and the born host 0.0.0.0:0, which no connection can have.
type Filler struct {
	Topic       string
	QueueID     QueueID
	QueueOffset QueueOffset
	PhyOffset   PhyOffset
	StoreTime   Millis // copy from a neighbor: Apache picks its recovery start by store time
	Size        int    // bytes, at least FillerBytesMin(Topic)
	// PropertyCRC appends the enabledAppendPropCRC checksum if it fits in Size.
	PropertyCRC bool
}

// TagsCodeFiller marks a filler's unit, which readers skip. It is neither a 32-bit hash nor an ext
// address. Apache RocketMQ filters by the low 32 bits and sees an untagged message.
const TagsCodeFiller TagsCode = 1 << 62

const (
	fillerFlag  int32 = 0x50524746
	fillerTopic       = "F" // used when Topic is empty
	fillerText        = "This is no message. A record was damaged on disk, and peregrine dump --repair put this filler in its place. " +
		"The damaged bytes are kept in the folder peregrine.repair of the broker's data directory.\n" // on-disk text
)

// FillerBytesMin returns the smallest Filler.Size for a topic, which may be empty.
func FillerBytesMin(topic string) int {
	r := Record{Topic: []byte(cmp.Or(topic, fillerTopic))}
	return r.Size()
}

// fillerProperties returns the properties that Apache RocketMQ's delay and timer services require.
// They make those services deliver the filler to the unused self-test topic.
func fillerProperties(topic string) string {
	if topic == ScheduleTopic || topic == TimerTopic {
		return "REAL_TOPIC\x01SELF_TEST_TOPIC\x02REAL_QID\x010\x02TIMER_OUT_MS\x010\x02"
	}
	return ""
}

// Encode returns the filler's bytes.
func (f *Filler) Encode() []byte {
	r := Record{Topic: []byte(f.Topic), QueueID: f.QueueID, QueueOffset: f.QueueOffset, PhyOffset: f.PhyOffset,
		StoreTimestamp: f.StoreTime, Flag: fillerFlag}
	if f.Topic == "" {
		r.Topic = []byte(fillerTopic)
		r.SysFlag = SysFlagTransactionRollback
	}
	free := f.Size - r.Size()
	if free < 0 {
		panic("BUG: message: filler size is below FillerBytesMin")
	}
	if p := fillerProperties(f.Topic); len(p) <= free {
		r.Properties = append(r.Properties, p...)
		free -= len(p)
	}
	r.PropertyCRC = f.PropertyCRC && PropertyCRCBytes <= free
	if r.PropertyCRC {
		free -= PropertyCRCBytes
	}
	r.Body = bytes.Repeat([]byte{' '}, free)
	copy(r.Body, fillerText)
	r.BodyCRC = BodyCRC(r.Body)
	b := make([]byte, f.Size)
	r.EncodeTo(b)
	return b
}

// IsFiller reports whether the record is a Filler.
//
// hot: 0 allocs.
func (v *View) IsFiller() bool {
	return v.Flag == fillerFlag && v.BornTimestamp == 0 && v.BornHost.Port == 0 && v.BornHost.IP == [16]byte{}
}

// AppendBlank appends an end-of-file mark that covers the last left bytes of a file.
func AppendBlank(dst []byte, left int64) []byte {
	blank := MagicBlank
	dst = binary.BigEndian.AppendUint32(dst, uint32(left))
	return binary.BigEndian.AppendUint32(dst, uint32(blank))
}
