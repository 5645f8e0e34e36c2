package format

import (
	"testing"

	"peregrine/internal/message"
)

// Wherever a lost sector begins, the record is invalid unless only zeros were lost.
func TestRecordWithALostEndIsInvalid(t *testing.T) {
	for _, properties := range []string{"", "a\x01b\x02"} {
		r := message.Record{Topic: []byte("topic"), Body: []byte("x"), BodyCRC: message.BodyCRC([]byte("x")),
			Properties: []byte(properties), BornHost: message.Host{IPLen: 4}, StoreHost: message.Host{IPLen: 4}}
		b := make([]byte, r.Size())
		r.EncodeTo(b)
		intact := true
		for at := len(b) - 1; at >= 0; at-- {
			intact, b[at] = intact && b[at] == 0, 0
			var v message.View
			if valid := message.ParseView(b, &v) == nil && ValidateRecord(&v, 0) == nil; valid != intact {
				t.Errorf("properties %q, zeros from byte %d of %d: valid is %v", properties, at, len(b), valid)
			}
		}
	}
}
