package format

import (
	"encoding/binary"

	"peregrine/internal/message"
)

// ExtUnit is an entry of a file in consumequeue_ext (ConsumeQueueExt.CqExtUnit, 5.5.0):
//
//	offset  size  field       meaning
//	0       2     size        of the whole unit; less than 1 ends the file
//	2       8     tagsCode    the value that the ext address replaces in the queue unit
//	10      8     storeTime   of the record, in ms
//	18      2     bitMapSize  n
//	20      n     bitMap      SQL filter matches; only with enableCalcFilterBitMap
//
// Its address is its byte position across all ext files of the queue plus math.MinInt64.
type ExtUnit struct {
	Tags   message.TagsCode
	Stored message.Millis
	Size   int
}

// extBase is the address of position 0.
const extBase = -1 << 63

// ExtPosition converts an ext address to a byte position.
func ExtPosition(t message.TagsCode) int64 { return int64(t) - extBase }

// ExtAddress converts a byte position to an ext address.
func ExtAddress(pos int64) message.TagsCode { return message.TagsCode(pos + extBase) }

// EncodeExt writes a unit without a bit map.
func EncodeExt(dst []byte, tags message.TagsCode, stored message.Millis) {
	binary.BigEndian.PutUint16(dst, ExtUnitBytes)
	binary.BigEndian.PutUint64(dst[2:], uint64(tags))
	binary.BigEndian.PutUint64(dst[10:], uint64(stored))
	binary.BigEndian.PutUint16(dst[18:], 0)
}

// DecodeExt decodes the unit at the start of b and reports whether there is one. remaining is the
// number of bytes from there to the end of the file. The bit map is ignored and need not be in b.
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
	// ExtUnitBytes is the size of a unit without a bit map (CqExtUnit.MIN_EXT_UNIT_SIZE).
	// ExtBlankBytes stay free at the end of each file (ConsumeQueueExt.END_BLANK_DATA_LENGTH).
	// ExtPositionMax is the last addressable position of a unit (ConsumeQueueExt.MAX_REAL_OFFSET).
	ExtUnitBytes   = 20
	ExtBlankBytes  = 4
	ExtPositionMax = 1<<63 - 1<<31 - 1 - ExtUnitBytes
)
