package format

import (
	"encoding/binary"
	"errors"
	"fmt"

	"peregrine/internal/message"
)

// entersQueue tells whether a record of this sysFlag gets a ConsumeQueue unit.
func EntersQueue(sysFlag int32) bool {
	t := sysFlag & message.SysFlagTransactionMask
	return t != message.SysFlagTransactionPrepared && t != message.SysFlagTransactionRollback
}

// phyFieldEnd is where the position ends that a record says of itself.
const PhyFieldEnd = 36

// namesPosition tells whether the first bytes of a record claim that it belongs to phy: only then is a length that they say believed,
// so that a damaged one does not cost memory.
func HasPhyOffset(b []byte, phy message.PhyOffset) bool {
	return len(b) >= PhyFieldEnd && message.PhyOffset(binary.BigEndian.Uint64(b[PhyFieldEnd-8:])) == phy
}

// recordFault tells why a record that could be parsed is not one to show.
func ValidateRecord(v *message.View, phy message.PhyOffset) error {
	switch {
	case v.PhyOffset != phy:
		return fmt.Errorf("a record that belongs to position %d", v.PhyOffset)
	case !v.CheckCRC():
		return errors.New("the body does not match its CRC")
	case TornProperties(v.Properties):
		return errors.New("the properties are torn")
	}
	return nil
}

// tornProperties tells whether a properties text ends in a zero byte, as it does when its last page never reached the disk.
// The CRC covers the body only. No client ends a text like that.
func TornProperties(p []byte) bool { return len(p) > 0 && p[len(p)-1] == 0 }

// propertyCRCMatches checks the CRC that enabledAppendPropCRC puts at the end of a record: the last 20 bytes are the property,
// its value the CRC over all bytes before it in decimal, the least significant digit first. True where there is none.
func propertyCRCMatches(record, properties []byte) bool {
	const digits, tail = 10, len(message.PropertyCRC32) + 1 + 10 + 1
	if len(properties) < tail {
		return true
	}
	p := properties[len(properties)-tail:]
	name := p[:len(message.PropertyCRC32)]
	value := p[len(name)+1:]
	if string(name) != message.PropertyCRC32 || p[len(name)] != message.NameValueSeparator || value[digits] != message.PropertySeparator {
		return true
	}
	var stored uint64
	for i := digits - 1; i >= 0; i-- {
		if value[i] < '0' || value[i] > '9' {
			return true
		}
		stored = stored*10 + uint64(value[i]-'0')
	}
	return stored == uint64(message.BodyCRC(record[:len(record)-tail]))
}

// IsDelayed reports whether v is a delayed message, whose unit holds its delivery time in place of a tag hash
// (CommitLog.checkMessageAndReturnSize).
func IsDelayed(v *message.View) bool {
	if string(v.Topic) != message.ScheduleTopic || v.IsFiller() {
		return false
	}
	value, _ := message.GetProperty(v.Properties, message.PropertyDelay)
	level, ok := message.ParseInt32(value)
	return ok && level > 0
}
