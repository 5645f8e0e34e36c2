package inspect

import (
	"encoding/binary"
	"math/rand/v2"
	"testing"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// The geometry is inferred for any hashes, even if the first record is at offset 0, like the unused
// item 0, and the last has several items.
func TestGeometryIsGuessedWhateverTheHashes(t *testing.T) {
	const slots, items, records = 100, 300, 100
	for seed := range uint64(2000) {
		random := rand.New(rand.NewPCG(seed, seed))
		b := make([]byte, indexFileBytes(slots, items))
		h := format.IndexHeader{Count: 1}
		for record := range records {
			h.EndPhy = message.PhyOffset(record * 200)
			for range 2 {
				hash := random.Int32()
				slot := b[format.IndexHeaderBytes+int64(hash)%slots*format.IndexSlotBytes:]
				item := b[format.IndexHeaderBytes+slots*format.IndexSlotBytes+int64(h.Count)*format.IndexItemBytes:]
				binary.BigEndian.PutUint32(item, uint32(hash))
				binary.BigEndian.PutUint64(item[4:], uint64(h.EndPhy))
				copy(item[16:20], slot[:4])
				binary.BigEndian.PutUint32(slot, uint32(h.Count))
				h.Count++
			}
		}
		if s, i := guessIndexGeometry(b, h); s != slots || i != items {
			t.Fatalf("seed %d: %d slots and %d items", seed, s, i)
		}
	}
}
