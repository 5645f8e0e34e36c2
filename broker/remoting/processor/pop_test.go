package processor

import (
	"testing"

	"peregrine/wire"
)

// FuzzAcks checks that a handle or a batch that no pop has issued stores nothing.
func FuzzAcks(f *testing.F) {
	f.Add("0 1795984522433 10000 0 0 broker-a 0 0", `{"acks":[{"c":"G","t":"T","r":"0","so":0,"q":0,"rq":999,"pt":1,"it":1,"b":"Bw=="}]}`)
	f.Add("\x00", "0")
	f.Fuzz(func(t *testing.T, handle, batch string) {
		b := newFixture(t)
		b.send("T", 0, "m")
		before := len(b.sent)
		for _, code := range []wire.RequestCode{wire.RequestAckMessage,
			wire.RequestChangeMessageInvisibleTime, wire.RequestBatchAckMessage} {
			b.call(code, batch, "consumerGroup", "G", "topic", "T", "queueId", "0", "offset", "0",
				"invisibleTime", "0", "extraInfo", handle)
		}
		if len(b.sent) != before {
			t.Errorf("stored %v", b.sent[before:])
		}
	})
}
