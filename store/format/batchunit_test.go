package format

import (
	"testing"

	"peregrine/internal/message"
)

func FuzzBatchUnit(f *testing.F) {
	f.Add(AppendBatchUnit(nil, BatchUnit{Unit: Unit{Phy: 7, Size: 100}, Stored: 1, First: 5, Count: message.BatchCountMax}))
	f.Fuzz(func(t *testing.T, b []byte) {
		u := DecodeBatchUnit(append(b, make([]byte, BatchUnitBytes)...))
		_ = ParseCopy(b[min(len(b), BatchUnitBytes):], u, new(message.View))
		if !u.Valid() || u.Tags == message.TagsCodeAny {
			return
		}
		if again := DecodeBatchUnit(AppendBatchUnit(nil, u)); again != u {
			t.Fatalf("%+v became %+v", u, again)
		}
		for offset := u.First; offset < u.End()-1; offset++ {
			if inner := u.At(offset); !inner.IsInner() || offset-inner.Before() != u.First || offset+inner.After() != u.End()-1 {
				t.Fatalf("%+v at %d: %+v", u, offset, inner)
			}
		}
	})
}
