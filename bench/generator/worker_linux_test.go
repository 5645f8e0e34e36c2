package generator

import (
	"math"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"peregrine/bench/measure"
	"peregrine/bench/requests"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestComposingAndCountingAllocateNothing(t *testing.T) {
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		o := DefaultOptions()
		o.Encoding = enc
		f, err := requests.NewFrames(o.frameSpec(&target{queues: 12}), message.Host{}, 1, 0)
		testutil.Must(t, err)
		w := &worker{run: &run{opts: Options{Batch: 1}}, cur: measure.NewInterval(true, false, false)}
		oneSize := &sizedFrames{kinds: []*requests.Frames{f}, order: []uint8{0}}
		c := &conn{state: connUp, target: &target{queues: 12}, frames: oneSize, stream: newStream(0, 12), table: newInflight(32),
			rx: make([]byte, ReadBufferBytes)}
		w.conns = []*conn{c}
		plan := measure.NewSchedule(0, math.MaxInt64, 1e6, 0, 64)
		now := int64(0)
		work := func() {
			now += 32_000
			plan.Admit(now, now, 0, 64, w.cur)
			c.tx = c.tx[:0]
			for plan.Len > 0 && !c.table.full() {
				w.compose(c, plan.Pop(), now)
			}
			for i := range c.table.slots {
				if r := &c.table.slots[i]; r.waiting {
					opaque := opaqueBase + int32((r.generation<<c.table.slotBits|uint32(i))&(1<<opaqueBits-1))
					c.rxTo = len(wire.AppendSendResponse(c.rx[:c.rxTo], enc, opaque, wire.ResponseSuccess,
						"", &wire.SendMessageResponse{MsgID: []byte("ID")}))
				}
			}
			w.readResponses(c, now)
		}
		work() // buffers grow once
		if n := testing.AllocsPerRun(100, work); n != 0 {
			t.Errorf("%s: %v allocations for 32 messages", enc, n)
		}
		if w.cur.Acked == 0 || w.cur.Unmatched != 0 || w.cur.Errors.Sum() != 0 || w.waiting != 0 {
			t.Errorf("%s: acked %d unmatched %d errors %d waiting %d", enc, w.cur.Acked, w.cur.Unmatched, w.cur.Errors.Sum(), w.waiting)
		}
	}
}

// Responses may be split anywhere and may exceed the buffer.
func TestSplitResponsesAreReassembled(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := &worker{run: &run{opts: Options{Batch: 1}}, cur: measure.NewInterval(false, false, false)}
		c := &conn{state: connUp, target: &target{queues: 1}, table: newInflight(64), rx: make([]byte, 64)}
		var stream []byte
		want := uint64(0)
		for range rapid.IntRange(1, 40).Draw(t, "responses") {
			enc := wire.Encoding(rapid.IntRange(0, 1).Draw(t, "encoding"))
			code := wire.ResponseSuccess
			if rapid.IntRange(0, 4).Draw(t, "failed") == 0 {
				code = wire.ResponseSystemBusy
			} else {
				want++
			}
			stream = wire.AppendResponse(stream, enc, c.table.add(request{}), code,
				strings.Repeat("r", rapid.IntRange(0, 300).Draw(t, "remark")), nil, nil)
			w.waiting++
			if rapid.IntRange(0, 9).Draw(t, "push") == 0 { // an interleaved request from the broker
				stream = wire.AppendRequest(stream, enc, wire.RequestNotifyConsumerIDsChanged, 5, 0, wire.LanguageJava, 1, nil, nil)
			}
		}
		for len(stream) > 0 {
			n := min(rapid.IntRange(1, 200).Draw(t, "piece"), len(stream), len(c.rx)-c.rxTo)
			copy(c.rx[c.rxTo:], stream[:n])
			stream = stream[n:]
			c.rxTo += n
			w.readResponses(c, 9)
		}
		if w.cur.Acked != want || w.waiting != 0 || w.cur.Unmatched != 0 {
			t.Fatalf("acked %d, want %d; waiting %d unmatched %d", w.cur.Acked, want, w.waiting, w.cur.Unmatched)
		}
	})
}

func TestMissingResponsesAreErrors(t *testing.T) {
	w := &worker{run: &run{opts: Options{Batch: 4}}, cur: measure.NewInterval(false, false, false)}
	c := &conn{table: newInflight(8)}
	for range 3 {
		c.table.add(request{})
		w.waiting++
	}
	w.failPending(c, measure.CodeNoResponse, "")
	if w.waiting != 0 || w.cur.Errors.Sum() != 12 || c.table.waiting() != 0 {
		t.Errorf("waiting %d, errors %d", w.waiting, w.cur.Errors.Sum())
	}
}
