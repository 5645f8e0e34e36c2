package processor

import (
	"testing"

	"peregrine/wire"
)

// FuzzBatchAck checks that a batch that no pop has issued stores nothing.
func FuzzBatchAck(f *testing.F) {
	f.Add(`{"acks":[{"c":"G","t":"T","r":"0","so":0,"q":0,"rq":999,"pt":1,"it":1,"b":"Bw=="}]}`)
	f.Add("0")
	f.Fuzz(func(t *testing.T, batch string) {
		b := newFixture(t)
		b.send("T", 0, "m")
		before := len(b.sent)
		b.call(wire.RequestBatchAckMessage, batch)
		if len(b.sent) != before {
			t.Errorf("stored %v", b.sent[before:])
		}
	})
}
