package requests

import (
	"slices"
	"testing"
)

func TestStampsShowEveryChangedByte(t *testing.T) {
	want := Stamp{Run: 7, Stream: 8, Sequence: 1 << 40, IntendedNs: -5}
	body := Filler(100)
	want.Put(body)
	if got, stamped, good := StampOf(body); got != want || !stamped || !good {
		t.Fatalf("%+v %v %v", got, stamped, good)
	}
	for i := range body {
		corrupted := slices.Clone(body)
		corrupted[i] ^= 0x20
		if _, stamped, good := StampOf(corrupted); stamped && good {
			t.Errorf("corruption of byte %d was not detected", i)
		}
	}
	if _, stamped, _ := StampOf(Filler(100)); stamped {
		t.Error("found a stamp in an unstamped body")
	}
}
