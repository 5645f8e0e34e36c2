//go:build !portable

package broker_test

import (
	"bytes"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/state/statelog"
	"peregrine/wire"
)

// The requests are many more than may wait for a worker.
func TestBurstOfSendBacksIsHeldAndNotRefused(t *testing.T) {
	t.Parallel()
	const count = 12_000
	b := Start(t)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	at := OffsetOf(t, c.MustSend(SendHeader("T", 0, ""), []byte("x")))
	request := RequestFrame(wire.RequestConsumerSendMsgBack, SendBackOf("G", at, 18), nil)

	// The first of them waits for the state log, to create the retry topic.
	locked := make(chan struct{})
	go b.Parts().State.Append(func() ([]statelog.Entry, *wire.Error) {
		close(locked)
		time.Sleep(time.Second)
		return nil, nil
	})
	<-locked
	go c.WriteRaw(bytes.Repeat(request, count), WaitMax)
	for i := range count {
		if cmd := c.Receive(); cmd.Code != 0 {
			t.Fatalf("send-back %d: code %d %s", i, cmd.Code, cmd.Remark)
		}
	}
}
