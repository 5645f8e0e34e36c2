package protocols

import (
	"fmt"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// allocMessages is the number of messages per flush mode and encoding in the full tier.
const allocMessages = 1_000_000

// oneFile returns a segment size large enough that no run rolls over.
func oneFile() string {
	return testutil.Scale("mappedFileSizeCommitLog=67108864", "mappedFileSizeCommitLog=1073741824")
}

func TestSendAllocatesNothingEndToEnd(t *testing.T) {
	messages := allocMessages / 2 / testutil.Scale(testutil.Rounds(50, 20), 1)
	properties := "UNIQ_KEY\x010123456789ABCDEF0123456789ABCDEF\x02WAIT\x01true\x02TAGS\x01TagA\x02"
	for _, mode := range []string{AsyncFlush, SyncFlush} {
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			t.Run(fmt.Sprintf("%s %v", mode, enc), func(t *testing.T) {
				Shapes(t, func(t *testing.T, settings ...string) {
					b := Start(t, InDir(t.TempDir()), With(settings...), With(mode, oneFile(), RareStalls))
					Dial(t, b.Addr, enc).CreateTopic("Alloc", 4)
					sendsAllocateNothing(t, b, enc, messages, func(queueID int32) *wire.SendMessageHeader {
						return SendHeader("Alloc", queueID, properties)
					})
				})
			})
		}
	}
}

// sendsAllocateNothing checks the budget for 128-byte sends to queues 0 to 3.
func sendsAllocateNothing(
	t *testing.T, b *Broker, enc wire.Encoding, messages int, header func(queueID int32) *wire.SendMessageHeader,
) {
	t.Helper()
	body := make([]byte, 128)
	allocatesNothing(t, b, messages, 32, func(conn int) []byte {
		return wire.AppendSendRequestV2(nil, enc, 1, 0, header(int32(conn)), body)
	})
}

// allocatesNothing checks the budget for the given requests.
func allocatesNothing(t *testing.T, b *Broker, requests, inflight int, frame func(conn int) []byte) {
	t.Helper()
	mallocs := MeasureAllocations(t, b, requests, inflight, frame)
	per := float64(mallocs) / float64(requests)
	t.Logf("%d mallocs for %d requests: %.4f each", mallocs, requests, per)
	if per > MallocsPerMessageMax {
		t.Errorf("%.4f mallocs per request, want at most %v", per, MallocsPerMessageMax)
	}
}

// Rewriting delayed and half messages and notifying their services must not allocate either.
func TestDelayedAndHalfSendsAllocateNothingEndToEnd(t *testing.T) {
	messages := allocMessages / 4 / testutil.Scale(20, 1)
	for name, c := range map[string]struct {
		more    string
		sysFlag int32
		stored  []byte
		queueID message.QueueID
	}{
		"delayed": {"DELAY\x0118\x02", 0, []byte(message.ScheduleTopic), 17},
		"half":    {"TRAN_MSG\x01true\x02PGROUP\x01p\x02", message.SysFlagTransactionPrepared, []byte(topics.HalfTopic), 0},
	} {
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			t.Run(fmt.Sprintf("%s %v", name, enc), func(t *testing.T) {
				b := Start(t, InDir(t.TempDir()), With(oneFile(), RareStalls))
				Dial(t, b.Addr, enc).CreateTopic("Alloc", 4)
				sendsAllocateNothing(t, b, enc, messages, func(queueID int32) *wire.SendMessageHeader {
					h := SendHeader("Alloc", queueID,
						"UNIQ_KEY\x010123456789ABCDEF0123456789ABCDEF\x02WAIT\x01true\x02TAGS\x01TagA\x02"+c.more)
					h.SysFlag = c.sysFlag
					return h
				})
				testutil.Eventually(t, "dispatch", func() bool { return b.DispatchLag() == 0 })
				if q := b.Store.LookupQueue(c.stored, c.queueID); q == nil || int(q.Max()) < messages {
					t.Errorf("the messages are not in %s", c.stored)
				}
			})
		}
	}
}

func TestHotPullAllocatesNothingEndToEnd(t *testing.T) {
	pulls := 100_000 / testutil.Scale(20, 1)
	for _, size := range []int{128, 4096} { // copied responses, and responses written from the mapping
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			t.Run(fmt.Sprintf("%d B %v", size, enc), func(t *testing.T) {
				b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=67108864", RareStalls))
				c := Dial(t, b.Addr, enc)
				c.CreateTopic("Hot", 4)
				body := make([]byte, size)
				for q := range int32(4) {
					for range 32 {
						c.MustSend(SendHeader("Hot", q, "TAGS\x01TagA\x02"), body)
					}
					c.Drain("Hot", q, 0, 32)
				}
				allocatesNothing(t, b, pulls, 4, func(conn int) []byte {
					return wire.AppendPullRequest(nil, enc, wire.RequestPullMessage, 1, PullHeader("Hot", int32(conn), 0, "TagA"))
				})
			})
		}
	}
}
