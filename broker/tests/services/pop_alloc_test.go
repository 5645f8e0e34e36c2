//go:build !race

// The race detector makes sync.Pool drop values at random, and a pop takes its buffers from pools.

package services

import (
	"math"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/wire"
)

// A pop allocates only the deliveries, which live until their acks, and their list.
func TestHotPopAndAckAllocateOnlyDeliveries(t *testing.T) {
	const requests, attempts = 4_000, 3
	const enc = wire.EncodingJSON // the codes of POP do not fit into a binary header
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=67108864"))
	c := Dial(t, b.Addr, enc)
	c.CreateTopic("Hot", 1)
	sends := NewPipeline(t, b, 32, wire.AppendSendRequestV2(nil, enc, 1, 0, SendHeader("Hot", 0, "TAGS\x01TagA\x02"), []byte("x")))
	if err := sends.Run(2 * attempts * requests); err != nil {
		t.Fatal(err)
	}
	h := PopHeader("G", "Hot", 1000)
	h.MaxMsgNums = 1
	h.Exp = "TagA || TagB || TagC || TagD || TagE"
	h.ExpType = "TAG"
	ack := c.ExpectPop(h, "x")[0].Ack
	for _, r := range []struct {
		code    wire.RequestCode
		header  any
		allowed float64
	}{{wire.RequestPopMessage, h, 1}, {wire.RequestAckMessage, &ack, 0}} {
		// A periodic task, such as a checkpoint, can fall into one of these short measurements. An
		// allocation for each request shows in all of them.
		per := math.Inf(1)
		for i := 0; i < attempts && per > r.allowed+MallocsPerMessageMax; i++ {
			mallocs := MeasureAllocations(t, b, requests, 8, func(int) []byte {
				return wire.AppendRequest(nil, enc, r.code, 1, 0, wire.LanguageJava, wire.Version, r.header, nil)
			})
			per = float64(mallocs) / requests
		}
		if per > r.allowed+MallocsPerMessageMax {
			t.Errorf("%.2f mallocs per request %d, want %v", per, r.code, r.allowed)
		}
	}
}
