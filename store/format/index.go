package format

import (
	"encoding/binary"
	"math"
	"strings"

	"peregrine/internal/message"
)

// An index file (IndexFile and IndexHeader, 5.5.0) is a fixed-size hash table: a header, slots, and
// items chained from newest to oldest.
//
//	offset          size  field      meaning
//	0               8     beginTime  store time of the first record, in ms
//	8               8     endTime    store time of the newest record, in ms
//	16              8     beginPhy   log offset of the first record
//	24              8     endPhy     log offset of the newest record
//	32              4     slotsUsed  non-zero slots; -1 marks the file as suspect
//	36              4     count      number of the next item; values below 1 read as 1
//	40+4k           4     slot k     number of its newest item, or 0
//	40+4*slots+20n  4     hash       of topic#key, for item n; item 0 is unused
//	           +4   8     phy        log offset of the record
//	           +12  4     seconds    store time minus beginTime
//	           +16  4     prev       previous item of the slot, or 0
//
// The file is named after its local creation time, yyyyMMddHHmmssSSS.
const (
	IndexHeaderBytes = 40
	IndexSlotBytes   = 4
	IndexItemBytes   = 20
	IndexNameDigits  = 17
	IndexNameLayout  = "20060102150405.000" // the dot is removed
)

// IndexGeometry is the shape of an index file. It comes from the configuration; the file does not
// record it.
type IndexGeometry struct {
	Slots int64 // maxHashSlotNum
	Items int64 // maxIndexNum
}

// SlotAt returns the file offset of the slot for hash.
func (g IndexGeometry) SlotAt(hash int32) int64 {
	return IndexHeaderBytes + int64(uint32(hash)%uint32(g.Slots))*IndexSlotBytes
}

// ItemAt returns the file offset of item n.
func (g IndexGeometry) ItemAt(n int64) int64 {
	return IndexHeaderBytes + g.Slots*IndexSlotBytes + n*IndexItemBytes
}

// FileBytes returns the size of an index file.
func (g IndexGeometry) FileBytes() int64 { return g.ItemAt(g.Items) }

// IndexHeader is the header of an index file.
type IndexHeader struct {
	BeginTime, EndTime message.Millis
	BeginPhy, EndPhy   message.PhyOffset
	SlotsUsed, Count   int32
}

// Encode writes the on-disk form to the start of b.
func (h *IndexHeader) Encode(b []byte) {
	be := binary.BigEndian
	be.PutUint64(b, uint64(h.BeginTime))
	be.PutUint64(b[8:], uint64(h.EndTime))
	be.PutUint64(b[16:], uint64(h.BeginPhy))
	be.PutUint64(b[24:], uint64(h.EndPhy))
	be.PutUint32(b[32:], uint32(h.SlotsUsed))
	be.PutUint32(b[36:], uint32(h.Count))
}

// DecodeIndexHeader decodes the first IndexHeaderBytes of b.
func DecodeIndexHeader(b []byte) IndexHeader {
	be := binary.BigEndian
	return IndexHeader{
		BeginTime: message.Millis(be.Uint64(b)), EndTime: message.Millis(be.Uint64(b[8:])),
		BeginPhy: message.PhyOffset(be.Uint64(b[16:])), EndPhy: message.PhyOffset(be.Uint64(b[24:])),
		SlotsUsed: int32(be.Uint32(b[32:])), Count: max(int32(be.Uint32(b[36:])), 1),
	}
}

// IndexItem links a key hash to a record.
type IndexItem struct {
	Hash    int32
	Phy     message.PhyOffset
	Seconds int32
	Prev    int32
}

// Encode writes the on-disk form to the start of b.
func (it *IndexItem) Encode(b []byte) {
	be := binary.BigEndian
	be.PutUint32(b, uint32(it.Hash))
	be.PutUint64(b[4:], uint64(it.Phy))
	be.PutUint32(b[12:], uint32(it.Seconds))
	be.PutUint32(b[16:], uint32(it.Prev))
}

// DecodeIndexItem decodes the first IndexItemBytes of b.
func DecodeIndexItem(b []byte) IndexItem {
	be := binary.BigEndian
	return IndexItem{Hash: int32(be.Uint32(b)), Phy: message.PhyOffset(be.Uint64(b[4:])), Seconds: int32(be.Uint32(b[12:])),
		Prev: int32(be.Uint32(b[16:]))}
}

// IndexHash returns the absolute value of a Java hash, or 0 on overflow
// (IndexFile.indexKeyHashMethod).
func IndexHash(javaHash int32) int32 {
	if javaHash == math.MinInt32 {
		return 0
	}
	return max(javaHash, -javaHash)
}

// IsIndexFileName reports whether name consists of exactly IndexNameDigits digits.
func IsIndexFileName(name string) bool {
	return len(name) == IndexNameDigits && strings.Trim(name, "0123456789") == ""
}
