package message

import (
	"encoding/binary"
	"encoding/hex"
)

// appendHex32 appends the eight upper-case hex digits of v.
func appendHex32(dst []byte, v uint32) []byte {
	return binary.BigEndian.AppendUint64(dst, hexDigits(v))
}

// appendHex16 appends the four upper-case hex digits of v.
func appendHex16(dst []byte, v uint16) []byte {
	return binary.BigEndian.AppendUint32(dst, uint32(hexDigits(uint32(v))))
}

// hexDigits converts the eight nibbles of v to ASCII in parallel, one per byte.
func hexDigits(v uint32) uint64 {
	w := uint64(v)
	w = (w | w<<16) & 0x0000FFFF0000FFFF
	w = (w | w<<8) & 0x00FF00FF00FF00FF
	w = (w | w<<4) & (0x0F * eachByte)
	return w + '0'*eachByte + (w+6*eachByte)>>4&eachByte*('A'-'9'-1) // adding 6 carries for nibbles >= 10
}

// appendHexAddress appends the host's address in hex.
func (h *Host) appendHexAddress(dst []byte) []byte {
	for ip := h.IP[:h.addressBytes()]; len(ip) >= 4; ip = ip[4:] {
		dst = appendHex32(dst, binary.BigEndian.Uint32(ip))
	}
	return dst
}

// AppendOffsetMsgID appends the offset message id (MessageDecoder.createMessageId): upper-case hex
// of the store host's address, its port as int32 and the physical offset. 32 characters with an
// IPv4 host, 56 with IPv6.
//
// hot: 0 allocs when dst has capacity.
func AppendOffsetMsgID(dst []byte, storeHost Host, phy PhyOffset) []byte {
	return storeHost.AppendMsgID(dst, phy)
}

// AppendMsgID is like AppendOffsetMsgID, but avoids copying the host.
//
// hot: 0 allocs when dst has capacity.
func (h *Host) AppendMsgID(dst []byte, phy PhyOffset) []byte {
	dst = appendHex32(h.appendHexAddress(dst), uint32(h.Port))
	return appendHex32(appendHex32(dst, uint32(phy>>32)), uint32(phy))
}

// ParseOffsetMsgID is the inverse of AppendOffsetMsgID (MessageDecoder.decodeMessageId); lower-case
// digits are accepted. It returns ErrBadMessageID for anything else.
func ParseOffsetMsgID(text []byte) (storeHost Host, phy PhyOffset, err error) {
	if len(text) != OffsetMsgIDBytesMax && len(text) != 32 {
		return Host{}, 0, ErrBadMessageID
	}
	var raw [OffsetMsgIDBytesMax / 2]byte
	if _, err := hex.Decode(raw[:], text); err != nil {
		return Host{}, 0, ErrBadMessageID
	}
	at := storeHost.get(raw[:], 0, len(text)/2-12)
	return storeHost, PhyOffset(binary.BigEndian.Uint64(raw[at:])), nil
}
