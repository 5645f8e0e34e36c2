package format

import (
	"encoding/binary"

	"peregrine/internal/message"
)

// A unit of an ext file (ConsumeQueueExt.CqExtUnit, 5.5.0), big endian:
//
//	offset  size  name      meaning
//	0       2     size      of the whole unit; below 1 = nothing more in this file, -1 where the original says so itself
//	2       8     tagsCode  what the ConsumeQueue unit would hold without ext files
//	10      8     storeTime of the record, in ms
//	18      2     bitMap    how many bytes follow
//	20      n     bits      which consumers of SQL filters want it; only with enableCalcFilterBitMap
//
// A ConsumeQueue unit names it by its position over all files of its queue, counted from the smallest 64-bit number on. At least
// extBlankBytes of a file stay free behind its last unit.
type ExtUnit struct {
	Tags   message.TagsCode
	Stored message.Millis
	Size   int
}

// extBase is the tags field that names position 0.
const extBase = -1 << 63

// extPosition returns the position that a tags field names. The caller knows that it is an address.
func ExtPosition(t message.TagsCode) int64 { return int64(t) - extBase }

func ExtAddress(pos int64) message.TagsCode { return message.TagsCode(pos + extBase) }

// encodeExt writes a unit without a bit map.
func EncodeExt(dst []byte, tags message.TagsCode, stored message.Millis) {
	binary.BigEndian.PutUint16(dst, ExtUnitBytes)
	binary.BigEndian.PutUint64(dst[2:], uint64(tags))
	binary.BigEndian.PutUint64(dst[10:], uint64(stored))
	binary.BigEndian.PutUint16(dst[18:], 0)
}

// decodeExt reads the unit at the front of b; false if there is none. room is how much of its file lies behind its begin. A bit
// map is not looked at and need not be in b.
func DecodeExt(b []byte, remaining int64) (u ExtUnit, ok bool) {
	if len(b) < ExtUnitBytes {
		return u, false
	}
	size, bits := int16(binary.BigEndian.Uint16(b)), int16(binary.BigEndian.Uint16(b[18:]))
	if bits < 0 || int(size) != ExtUnitBytes+int(bits) || int64(size) > remaining-ExtBlankBytes {
		return u, false
	}
	return ExtUnit{
		Tags:   message.TagsCode(binary.BigEndian.Uint64(b[2:])),
		Stored: message.Millis(binary.BigEndian.Uint64(b[10:])),
		Size:   int(size),
	}, true
}

const (
	// extUnitBytes is a unit of an ext file without a bit map (CqExtUnit.MIN_EXT_UNIT_SIZE); extBlankBytes stay free behind
	// the last one of a file (ConsumeQueueExt.END_BLANK_DATA_LENGTH); extPositionMax is the last position that has an address
	// with room for a unit behind it (ConsumeQueueExt.MAX_REAL_OFFSET).
	ExtUnitBytes   = 20
	ExtBlankBytes  = 4
	ExtPositionMax = 1<<63 - 1<<31 - 1 - ExtUnitBytes
)
