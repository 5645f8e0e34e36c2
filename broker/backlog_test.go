package broker_test

import (
	"reflect"
	"testing"

	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// A consumer is behind if its response leaves more messages than its next request could take.
func TestOnlyConsumersThatAreBehindTellTheScheduler(t *testing.T) {
	const batch = 32 // of PullHeader and PopHeader
	consumers := map[string]func(c *Client){
		"pull":                  func(c *Client) { c.Pull(PullHeader("T", 0, 0, "*")) },
		"pull on a cold reader": func(c *Client) { c.Pull(SQLPull(PullHeader("T", 0, 0, "color = 'red'"))) }, // which parses the filter
		"pop": func(c *Client) {
			c.Write(c.FrameOf(wire.RequestPopMessage, PopHeader("G", "T", 0)))
			c.ExpectCode(wire.ResponseSuccess)
		},
	}
	for name, consume := range consumers {
		for state, want := range map[string]struct{ messages, behind int }{"live": {2 * batch, 0}, "behind": {2*batch + 1, 1}} {
			t.Run(name+", "+state, func(t *testing.T) {
				b := Start(t, With("enablePropertyFilter=true", "peregrine.eventLoops=1"))
				c := b.Connect()
				c.CreateTopic("T", 1)
				for range want.messages {
					c.MustSend(SendHeader("T", 0, "color\x01red\x02"), []byte("m"))
				}
				b.Settle()
				consume(b.Connect())
				testutil.Equal(t, "connections that are behind", connectionsBehind(b), want.behind)
			})
		}
	}
}

// connectionsBehind counts the connections on which NoteBacklog was called after their last read.
// It reads a private field of netio, because a client could see the effect only by measuring time.
func connectionsBehind(b *Broker) (count int) {
	for _, loop := range b.Parts().Front.Loops() {
		done := make(chan struct{})
		loop.Post(frontend.TaskFunc(func() {
			defer close(done)
			for c := range loop.Conns {
				if reflect.ValueOf(c.Net).Elem().FieldByName("turn").FieldByName("isBehind").Bool() {
					count++
				}
			}
		}))
		<-done
	}
	return count
}
