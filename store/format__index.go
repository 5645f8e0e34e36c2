package store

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
	indexHeaderBytes = 40
	indexSlotBytes   = 4
	indexItemBytes   = 20
	indexNameDigits  = 17
	indexNameLayout  = "20060102150405.000" // without the point
)

// indexGeometry is what maxHashSlotNum and maxIndexNum say; no file tells it.
type indexGeometry struct {
	slots int64 // maxHashSlotNum
	items int64 // maxIndexNum
}

func (g indexGeometry) slotAt(hash int32) int64 {
	return indexHeaderBytes + int64(uint32(hash)%uint32(g.slots))*indexSlotBytes
}

func (g indexGeometry) itemAt(n int64) int64 {
	return indexHeaderBytes + g.slots*indexSlotBytes + n*indexItemBytes
}

func (g indexGeometry) fileBytes() int64 { return g.itemAt(g.items) }

type indexHeader struct {
	beginTime, endTime message.Millis
	beginPhy, endPhy   message.PhyOffset
	slotsUsed, count   int32
}

func (h *indexHeader) encode(b []byte) {
	be := binary.BigEndian
	be.PutUint64(b, uint64(h.beginTime))
	be.PutUint64(b[8:], uint64(h.endTime))
	be.PutUint64(b[16:], uint64(h.beginPhy))
	be.PutUint64(b[24:], uint64(h.endPhy))
	be.PutUint32(b[32:], uint32(h.slotsUsed))
	be.PutUint32(b[36:], uint32(h.count))
}

func decodeIndexHeader(b []byte) indexHeader {
	be := binary.BigEndian
	return indexHeader{
		beginTime: message.Millis(be.Uint64(b)), endTime: message.Millis(be.Uint64(b[8:])),
		beginPhy: message.PhyOffset(be.Uint64(b[16:])), endPhy: message.PhyOffset(be.Uint64(b[24:])),
		slotsUsed: int32(be.Uint32(b[32:])), count: max(int32(be.Uint32(b[36:])), 1),
	}
}

type indexItem struct {
	hash    int32
	phy     message.PhyOffset
	seconds int32
	prev    int32
}

func (it *indexItem) encode(b []byte) {
	be := binary.BigEndian
	be.PutUint32(b, uint32(it.hash))
	be.PutUint64(b[4:], uint64(it.phy))
	be.PutUint32(b[12:], uint32(it.seconds))
	be.PutUint32(b[16:], uint32(it.prev))
}

func decodeIndexItem(b []byte) indexItem {
	be := binary.BigEndian
	return indexItem{hash: int32(be.Uint32(b)), phy: message.PhyOffset(be.Uint64(b[4:])), seconds: int32(be.Uint32(b[12:])), prev: int32(be.Uint32(b[16:]))}
}

// indexHash is IndexFile.indexKeyHashMethod: the absolute value of the Java hash, 0 where that has none.
func indexHash(javaHash int32) int32 {
	if javaHash == math.MinInt32 {
		return 0
	}
	return max(javaHash, -javaHash)
}

// indexNameOK tells the names of index files: digits. The original skips all others.
func indexNameOK(name string) bool {
	for i := range len(name) {
		if name[i] < '0' || name[i] > '9' {
			return false
		}
	}
	return len(name) == indexNameDigits
}
