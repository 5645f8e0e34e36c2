package format

import (
	"bytes"
	"encoding/binary"
	"testing"
)

// A decoded ext unit round-trips and fits in its file.
func FuzzExtUnit(f *testing.F) {
	var b [40]byte
	EncodeExt(b[:], 2598903, 1767225600000)
	f.Add(b[:20], int64(1000))
	f.Add(b[:], int64(24))
	binary.BigEndian.PutUint16(b[:], 34)
	binary.BigEndian.PutUint16(b[18:], 14)
	f.Add(b[:], int64(38))
	f.Add([]byte{0xff, 0xff}, int64(2))
	f.Fuzz(func(t *testing.T, b []byte, remaining int64) {
		u, ok := DecodeExt(b, remaining)
		if !ok {
			return
		}
		if u.Size < ExtUnitBytes || u.Size > 1<<15-1 || int64(u.Size)+ExtBlankBytes > remaining {
			t.Fatalf("%+v exceeds the remaining %d bytes", u, remaining)
		}
		var again [ExtUnitBytes]byte
		EncodeExt(again[:], u.Tags, u.Stored)
		if !bytes.Equal(again[2:18], b[2:18]) || int(binary.BigEndian.Uint16(b)) != u.Size {
			t.Fatalf("%x decodes to %+v", b, u)
		}
		for _, pos := range []int64{0, 1, ExtPositionMax, remaining & (1<<62 - 1)} {
			if a := ExtAddress(pos); !a.IsExtAddress() || ExtPosition(a) != pos {
				t.Fatalf("position %d has address %d", pos, a)
			}
		}
	})
}

func TestIndexFileSizeMatchesApache(t *testing.T) {
	if got := (IndexGeometry{Slots: 5_000_000, Items: 20_000_000}).FileBytes(); got != 420_000_040 {
		t.Errorf("%d bytes", got)
	}
}
