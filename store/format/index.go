package format

import (
	"encoding/binary"
	"math"

	"peregrine/internal/message"
)

// An index file (IndexFile and IndexHeader, 5.5.0) is a hash table on disk: a header, slots, and items that are chained from
// the newest to the oldest of their slot. All numbers are big-endian and signed. It has its full length from the beginning.
//
//	offset              size  name       meaning
//	0                   8     beginTime  store time of the first record, ms
//	8                   8     endTime    store time of the newest record, ms
//	16                  8     beginPhy   position of the first record
//	24                  8     endPhy     position of the newest record; what is below is not indexed again
//	32                  4     slotsUsed  slots that are not 0; -1: a query met damage in the file, see indexdamage.go
//	36                  4     count      number of the next item, at least 1 (what is less on disk is read as 1)
//	40+4k               4     slot k     number of its newest item, 0 = none; k < maxHashSlotNum
//	40+4*slots+20n      4     hash       of topic#key, see indexHash; item n, 1 <= n < count <= maxIndexNum; item 0 is not used
//	                +4  8     position   of the record
//	                +12 4     seconds    store time of the record less beginTime, in whole seconds
//	                +16 4     previous   item of the same slot, always a smaller number, 0 = none
//
// The file's name is the local time of its creation, yyyyMMddHHmmssSSS.
const (
	IndexHeaderBytes = 40
	IndexSlotBytes   = 4
	IndexItemBytes   = 20
	IndexNameDigits  = 17
	IndexNameLayout  = "20060102150405.000" // without the point
)

// indexGeometry is what maxHashSlotNum and maxIndexNum say; no file tells it.
type IndexGeometry struct {
	Slots int64 // maxHashSlotNum
	Items int64 // maxIndexNum
}

func (g IndexGeometry) SlotAt(hash int32) int64 {
	return IndexHeaderBytes + int64(uint32(hash)%uint32(g.Slots))*IndexSlotBytes
}

func (g IndexGeometry) ItemAt(n int64) int64 {
	return IndexHeaderBytes + g.Slots*IndexSlotBytes + n*IndexItemBytes
}

func (g IndexGeometry) FileBytes() int64 { return g.ItemAt(g.Items) }

type IndexHeader struct {
	BeginTime, EndTime message.Millis
	BeginPhy, EndPhy   message.PhyOffset
	SlotsUsed, Count   int32
}

func (h *IndexHeader) Encode(b []byte) {
	be := binary.BigEndian
	be.PutUint64(b, uint64(h.BeginTime))
	be.PutUint64(b[8:], uint64(h.EndTime))
	be.PutUint64(b[16:], uint64(h.BeginPhy))
	be.PutUint64(b[24:], uint64(h.EndPhy))
	be.PutUint32(b[32:], uint32(h.SlotsUsed))
	be.PutUint32(b[36:], uint32(h.Count))
}

func DecodeIndexHeader(b []byte) IndexHeader {
	be := binary.BigEndian
	return IndexHeader{
		BeginTime: message.Millis(be.Uint64(b)), EndTime: message.Millis(be.Uint64(b[8:])),
		BeginPhy: message.PhyOffset(be.Uint64(b[16:])), EndPhy: message.PhyOffset(be.Uint64(b[24:])),
		SlotsUsed: int32(be.Uint32(b[32:])), Count: max(int32(be.Uint32(b[36:])), 1),
	}
}

type IndexItem struct {
	Hash    int32
	Phy     message.PhyOffset
	Seconds int32
	Prev    int32
}

func (it *IndexItem) Encode(b []byte) {
	be := binary.BigEndian
	be.PutUint32(b, uint32(it.Hash))
	be.PutUint64(b[4:], uint64(it.Phy))
	be.PutUint32(b[12:], uint32(it.Seconds))
	be.PutUint32(b[16:], uint32(it.Prev))
}

func DecodeIndexItem(b []byte) IndexItem {
	be := binary.BigEndian
	return IndexItem{Hash: int32(be.Uint32(b)), Phy: message.PhyOffset(be.Uint64(b[4:])), Seconds: int32(be.Uint32(b[12:])), Prev: int32(be.Uint32(b[16:]))}
}

// indexHash is IndexFile.indexKeyHashMethod: the absolute value of the Java hash, 0 where that has none.
func IndexHash(javaHash int32) int32 {
	if javaHash == math.MinInt32 {
		return 0
	}
	return max(javaHash, -javaHash)
}

// indexNameOK tells the names of index files: digits. The original skips all others.
func IsIndexFileName(name string) bool {
	for i := range len(name) {
		if name[i] < '0' || name[i] > '9' {
			return false
		}
	}
	return len(name) == IndexNameDigits
}
