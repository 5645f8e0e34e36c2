package services

import (
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/wire"
)

func TestIdempotenceWindowIsValidated(t *testing.T) {
	c := Dial(t, Start(t, With(SmallFiles)).Addr, wire.EncodingJSON)
	if !c.SetWindow("T", "3600") || !c.SetWindow("T", "0") {
		t.Error("a valid window was rejected")
	}
	for _, bad := range [][2]string{{"T", "3601"}, {"T", "-1"}, {"T", "1m"}, {"%RETRY%g", "1"}, {"%DLQ%g", "1"}} {
		if c.SetWindow(bad[0], bad[1]) {
			t.Errorf("%v was accepted", bad)
		}
	}
}
