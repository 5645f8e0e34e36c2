package message

import "encoding/binary"

// StoreTimePrefixBytes is the longest record prefix that StoreTimeOf reads.
const StoreTimePrefixBytes = offBornTimestamp + 8 + 20 + 8

// StoreTimeOf returns the store time from a record prefix. ok is false if the prefix is too short
// or has an invalid magic code.
func StoreTimeOf(prefix []byte) (stored Millis, ok bool) {
	if len(prefix) < offBornTimestamp+8 {
		return 0, false
	}
	be := binary.BigEndian
	if magic := int32(be.Uint32(prefix[offMagic:])); magic != MagicV1 && magic != MagicV2 {
		return 0, false
	}
	at := offBornTimestamp + 8 + 8
	if int32(be.Uint32(prefix[offSysFlag:]))&SysFlagBornHostV6 != 0 {
		at = offBornTimestamp + 8 + 20
	}
	if len(prefix) < at+8 {
		return 0, false
	}
	return Millis(be.Uint64(prefix[at:])), true
}
