package broker_test

import (
	"slices"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// A silent client expires from its group together with its held pulls, and the next message goes to
// the remaining member.
func TestExpiredClientReceivesNothing(t *testing.T) {
	t.Parallel()
	VirtualShapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With(SmallFiles, "channelExpiredTimeout=1000"))
		gone, there, producer := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
		producer.CreateTopic("T", 1)
		gone.Join("g", "gone", "T", "*", 1)
		joined := time.Now()
		pull := HeldPullHeader("T", 0, 0, "*")
		pull.ConsumerGroup = []byte("g")
		for i := range int32(3) {
			gone.Write(wire.AppendPullRequest(nil, gone.Encoding, wire.RequestPullMessage, 100+i, pull))
		}
		testutil.Eventually(t, "held pulls", func() bool { return b.Parts().Polls.Held() == 3 })
		b.Parts().Clients.Scan(Now())
		if ids := b.Parts().Clients.ConsumerIDs("g"); !slices.Equal(ids, []string{"gone"}) {
			t.Fatalf("members before the timeout: %v", ids)
		}
		time.Sleep(time.Until(joined.Add(1100 * time.Millisecond)))
		there.Join("g", "there", "T", "*", 1)
		b.Parts().Clients.Scan(Now())
		if ids := b.Parts().Clients.ConsumerIDs("g"); !slices.Equal(ids, []string{"there"}) {
			t.Errorf("members: %v", ids)
		}
		testutil.Eventually(t, "held pulls to be dropped", func() bool { return b.Parts().Polls.Held() == 0 })
		there.Write(wire.AppendPullRequest(nil, there.Encoding, wire.RequestPullMessage, 200, pull))
		testutil.Eventually(t, "held pulls", func() bool { return b.Parts().Polls.Held() == 1 })
		producer.MustSend(SendHeader("T", 0, ""), []byte("m"))
		for {
			cmd := there.Receive()
			if !cmd.IsResponse() {
				continue // rebalance notification
			}
			if got := Records(t, cmd.Body); cmd.Opaque != 200 || len(got) != 1 {
				t.Errorf("response to %d: code %d, %d messages", cmd.Opaque, cmd.Code, len(got))
			}
			break
		}
		// The expired client sees its connection close and receives no message.
		for {
			cmd, err := gone.ReadCommand(WaitMax)
			if err != nil {
				break
			}
			if cmd.IsResponse() {
				t.Errorf("pull %d of the expired client returned code %d", cmd.Opaque, cmd.Code)
			}
		}
	})
}
