package admin

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"peregrine/admin/admintest"
	"peregrine/internal/message"
	"peregrine/wire"
)

func TestRedrivenCopyIsAPlainMessage(t *testing.T) {
	const lz4 = message.SysFlagCompressed | message.SysFlagCompressionLZ4
	letter := &Record{View: message.View{SysFlag: lz4 | message.SysFlagTransactionCommit, ReconsumeTimes: 17,
		Properties: []byte("DELAY\x013\x02TIMER_DELAY_SEC\x019\x02TRAN_MSG\x01true\x02WAIT\x01false\x02UNIQ_KEY\x01u\x02" +
			"REDRIVEN_FROM\x01old\x02mine\x01kept")}}
	h := copyHeader(letter)
	if want := "UNIQ_KEY\x01u\x02REDRIVEN_FROM\x01" + letter.OffsetID() + "\x02mine\x01kept\x02"; string(h.Properties) != want ||
		h.SysFlag != lz4 || h.ReconsumeTimes != 0 {
		t.Errorf("properties %q, %+v", h.Properties, h)
	}
}

func TestPositionsInTime(t *testing.T) {
	for text, want := range map[string]time.Time{
		"2026-01-31":                time.Date(2026, 1, 31, 0, 0, 0, 0, time.Local),
		"2026-01-31 08:05":          time.Date(2026, 1, 31, 8, 5, 0, 0, time.Local),
		"2026-01-31T08:05:01.250":   time.Date(2026, 1, 31, 8, 5, 1, 250e6, time.Local),
		"2026-01-31T08:05:01+08:00": time.Date(2026, 1, 31, 0, 5, 1, 0, time.UTC),
	} {
		if p := new(Position); p.Set(text) != nil || !p.time.Equal(want) {
			t.Errorf("%s: %v, want %v", text, p.time, want)
		}
	}
	for _, text := range []string{"2h", "-2h"} {
		if p := new(Position); p.Set(text) != nil || time.Since(p.time).Round(time.Hour) != 2*time.Hour {
			t.Errorf("%s: %v", text, p.time)
		}
	}
}

func FuzzRecords(f *testing.F) {
	const bytesMax = 8 << 20
	r := message.Record{Topic: []byte("T"), Body: []byte("x\x9c\x03\x00\x00\x00\x00\x01"), SysFlag: message.SysFlagCompressed}
	r.BodyCRC = message.BodyCRC(r.Body)
	encoded := make([]byte, r.Size())
	f.Add(encoded[:r.EncodeTo(encoded)])
	f.Fuzz(func(t *testing.T, body []byte) {
		records, _ := parseRecords(Server{}, body)
		for _, r := range records {
			if plain, _ := r.PlainBody(bytesMax); len(plain) > max(bytesMax, len(body)) {
				t.Errorf("a body of %d bytes", len(plain))
			}
			copyHeader(r)
		}
	})
}

// readAndFollow returns the first count bodies of topic T.
func readAndFollow(t *testing.T, c *Client, count int64) (bodies []string) {
	queues, err := c.ReadQueues(t.Context(), "T", AllQueues)
	if err != nil {
		t.Fatal(err)
	}
	r := &Reader{Client: c, Group: ToolsGroup, Limit: count, Handle: func(_ *Cursor, m *Record) error {
		bodies = append(bodies, string(m.Body))
		return nil
	}}
	for _, q := range queues {
		r.Cursors = append(r.Cursors, &Cursor{Queue: q})
	}
	if err := r.Read(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := r.Follow(t.Context(), func() error { return nil }); err != nil {
		t.Fatal(err)
	}
	return bodies
}

// Three queues hold the messages 0 to 11 in turn, of which 6 to 11 arrive after the start.
func TestDiscardedResponsesArePulledAgain(t *testing.T) {
	defer func(n int) { heldBytesMax = n }(heldBytesMax)
	for limit, want := range map[int][2]int32{1 << 20: {6, 6}, 250: {7, 15}, 0: {15, 15}} { // responses with messages
		heldBytesMax = limit
		var responses atomic.Int32
		s := admintest.NewServer(t, map[wire.RequestCode]wire.Reply{wire.RequestGetTopicStatsInfo: {Body: []byte(
			`{"offsetTable":{{"queueId":0}:{"maxOffset":2},{"queueId":1}:{"maxOffset":2},{"queueId":2}:{"maxOffset":2}}}`)}})
		s.Intercept(func(request *wire.Command, reply *wire.Reply) {
			switch wire.RequestCode(request.Code) {
			case wire.RequestGetRouteInfoByTopic:
				reply.Body = bytes.Replace(reply.Body, []byte(`"readQueueNums":1`), []byte(`"readQueueNums":3`), 1)
			case wire.RequestPullMessage:
				queue, _ := strconv.Atoi(admintest.Field(request, "queueId"))
				offset, _ := strconv.Atoi(admintest.Field(request, "queueOffset"))
				*reply = wire.Reply{Code: wire.ResponsePullNotFound}
				for end := min(offset/2*2+2, 4); offset < end; offset++ {
					n := offset*3 + 2 - queue
					reply.Code, reply.Body = wire.ResponseSuccess,
						append(reply.Body, admintest.Encode(message.Record{Body: fmt.Appendf(nil, "%x", n),
							QueueOffset: message.QueueOffset(offset), StoreTimestamp: message.Millis(n)})...)
				}
				if reply.Header = (wire.PullMessageResponseHeader{NextBeginOffset: int64(offset)}); reply.Body != nil {
					responses.Add(1)
				}
			}
		})
		got := readAndFollow(t, openSession(t, s).Client, 12)
		if slices.Sort(got[min(len(got), 6):]); strings.Join(got, "") != "0123456789ab" {
			t.Errorf("%d bytes: messages %v", heldBytesMax, got)
		}
		if n := responses.Load(); n < want[0] || n > want[1] {
			t.Errorf("%d bytes: %d responses, want %v", limit, n, want)
		}
	}
}
