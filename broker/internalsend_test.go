package broker_test

import (
	"fmt"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

func internalMessage(topic string, queueID message.QueueID, body string) store.Message {
	return store.Message{Record: message.Record{Topic: []byte(topic), QueueID: queueID, Body: []byte(body),
		BodyCRC: message.BodyCRC([]byte(body))}}
}

// An internal record becomes visible without other traffic in both flush modes, even if its topic
// is not configured.
func TestInternalSendsBecomeVisible(t *testing.T) {
	for _, mode := range []string{AsyncFlush, SyncFlush} {
		t.Run(mode, func(t *testing.T) {
			b := Start(t, With(mode))
			s := b.Parts().Produce
			one := internalMessage("Inner", 3, "one")
			if err := s.Send(&one, true); err != nil {
				t.Fatal(err)
			}
			if mode == SyncFlush && b.Store.Flushed() < one.PhyOffset+message.PhyOffset(one.Size()) {
				t.Error("Send returned before the sync")
			}
			batch := []store.Message{internalMessage("Inner", 3, "two"), internalMessage("Other", 0, "three")}
			end, err := s.Append(batch)
			if err != nil || batch[0].Err != nil || batch[1].Err != nil || end != b.Store.Wrote() {
				t.Fatal(end, err, batch[0].Err, batch[1].Err)
			}
			if err := s.Await(end); err != nil {
				t.Fatal(err)
			}
			c := Dial(t, b.Addr, wire.EncodingBinary)
			c.CreateTopic("Inner", 4) // pulls need a configured topic
			if got := fmt.Sprint(c.Drain("Inner", 3, 0, 2)); got != "[one two]" {
				t.Errorf("got %s", got)
			}
			if host := batch[1].StoreHost; host != brokertest.Host {
				t.Errorf("store host %v", host)
			}
		})
	}
}

// A record whose topic has just been deleted goes into a new queue.
func TestInternalSendOutlivesADeletedTopic(t *testing.T) {
	b := Start(t)
	s := b.Parts().Produce
	for i := range 3 {
		m := internalMessage("Gone", 0, "m")
		if err := s.Send(&m, true); err != nil || m.QueueOffset != 0 {
			t.Fatalf("round %d: offset %d, %v", i, m.QueueOffset, err)
		}
		if err := b.Parts().Engine.WaitDispatched(b.Store.Confirmed(), time.Now().Add(WaitMax)); err != nil {
			t.Fatal(err)
		}
		if err := b.Store.DeleteTopic("Gone"); err != nil {
			t.Fatal(err)
		}
	}
}
