package protocols

import (
	"sync"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// wakeRounds is the total number of rounds in the full tier.
const wakeRounds = 200_000

// Each round races a send against the parking of a pull. After a lost wake-up the pull would stay
// held beyond the test's timeout.
func TestNoWakeUpIsLost(t *testing.T) {
	const queues = 8
	rounds := wakeRounds / 2 / queues / testutil.Scale(testutil.Rounds(80, 20), 1)
	Shapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With("mappedFileSizeCommitLog=67108864"))
		Dial(t, b.Addr, wire.EncodingBinary).CreateTopic("Wake", queues)
		var all sync.WaitGroup
		for q := range int32(queues) {
			consumer, producer := Dial(t, b.Addr, wire.EncodingBinary), Dial(t, b.Addr, wire.EncodingBinary)
			all.Go(func() {
				send := wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, SendHeader("Wake", q, "UNIQ_KEY\x01k\x02"), []byte("x"))
				h := PullHeader("Wake", q, 0, "*")
				h.SysFlag |= wire.PullSysFlagSuspend
				h.SuspendTimeoutMillis = 60_000
				var pull []byte
				for i := range rounds {
					h.QueueOffset = int64(i)
					pull = wire.AppendPullRequest(pull[:0], wire.EncodingBinary, wire.RequestPullMessage, 1, h)
					if err := consumer.WriteRaw(pull, 0); err != nil {
						t.Error(err)
						return
					}
					if err := producer.WriteRaw(send, 0); err != nil {
						t.Error(err)
						return
					}
					if cmd, err := consumer.ReadCommand(WaitMax); err != nil || cmd.Code != 0 {
						t.Errorf("queue %d round %d: %v, response %+v: lost wake-up", q, i, err, cmd)
						return
					}
					if cmd, err := producer.ReadCommand(WaitMax); err != nil || cmd.Code != 0 {
						t.Errorf("queue %d round %d: send: %v", q, i, err)
						return
					}
				}
			})
		}
		all.Wait()
		if held := b.Stats().Held; held != 0 {
			t.Errorf("%d pulls are still held", held)
		}
		t.Logf("%d rounds, %d woken by an arrival", rounds*queues, b.Stats().Woken)
	})
}
