//go:build !race

// The race detector makes sync.Pool drop values at random, and a pop takes its buffers from pools.

package services

import (
	"fmt"
	"math"
	"runtime"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/wire"
)

// A pop allocates only the deliveries, which live until their acks, and their list.
func TestHotPopAndAckAllocateOnlyDeliveries(t *testing.T) {
	const requests, attempts = 4_000, 3
	const enc = wire.EncodingJSON // the codes of POP do not fit into a binary header
	b := Start(t, InDir(t.TempDir()), With("mappedFileSizeCommitLog=67108864", RareStalls))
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

	// A periodic task, such as a checkpoint, can fall into one of these short measurements. An
	// allocation for each request shows in all of them.
	perPop, perAck := math.Inf(1), math.Inf(1)
	for i := 0; i < attempts && perPop > 1+MallocsPerMessageMax; i++ {
		perPop = float64(MeasureAllocations(t, b, requests, 8, func(int) []byte {
			return wire.AppendRequest(nil, enc, wire.RequestPopMessage, 1, 0, wire.LanguageJava, wire.Version, h, nil)
		})) / requests
	}
	for i := 0; i < attempts && perAck > MallocsPerMessageMax; i++ {
		perAck = measureAcks(t, b, c, fmt.Sprint("acks", i))
	}
	if perPop > 1+MallocsPerMessageMax || perAck > MallocsPerMessageMax {
		t.Errorf("%.2f mallocs per pop and %.2f per ack, want 1 and 0", perPop, perAck)
	}
}

// measureAcks returns the mallocs for each ack that ends a delivery.
func measureAcks(t *testing.T, b *Broker, c *Client, group string) float64 {
	// From this offset on, all acks have the same length. The earlier acks warm up.
	const first, end = 1024, 5120
	h := PopHeader(group, "Hot", 1000)
	pipeline := NewPipeline(t, b, 1, nil)
	var bursts [][]byte
	for offset := 0; offset < end; offset += int(h.MaxMsgNums) {
		var frames []byte
		for _, m := range c.ExpectPop(h, strings.TrimSpace(strings.Repeat("x ", int(h.MaxMsgNums)))) {
			if offset < first {
				c.ExpectReply(0, wire.RequestAckMessage, &m.Ack, "")
			}
			frames = wire.AppendRequest(frames, c.Encoding, wire.RequestAckMessage, 1, 0, wire.LanguageJava, wire.Version, &m.Ack, nil)
		}
		if offset >= first {
			bursts = append(bursts, frames)
		}
	}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for _, frames := range bursts {
		if err := pipeline.RunFrames(frames, int(h.MaxMsgNums)); err != nil {
			t.Fatal(err)
		}
	}
	runtime.ReadMemStats(&after)
	var committed wire.OffsetResponseHeader
	query := wire.QueryConsumerOffsetRequestHeader{ConsumerGroup: group, Topic: "Hot"}
	if err := wire.DecodeHeader(c.MustCall(wire.RequestQueryConsumerOffset, query, ""), &committed); err != nil || committed.Offset != end {
		t.Fatalf("after the acks, the group is at %d: %v", committed.Offset, err)
	}
	return float64(after.Mallocs-before.Mallocs) / (end - first)
}
