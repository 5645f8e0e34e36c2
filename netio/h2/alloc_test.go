//go:build !race && !invariants

package h2

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"net"
	"runtime"
	"testing"
	"time"

	"golang.org/x/net/http2/hpack"

	"peregrine/internal/testutil"
)

// sdkFields returns the metadata that the Java SDK sends. If unique is not 0, the fields that
// change with every call do.
func sdkFields(unique int) []string {
	return []string{"user-agent", "grpc-java-netty/1.50.0", "x-mq-language", "JAVA", "x-mq-protocol", "v2", "x-mq-client-version", "5.0.8",
		"x-mq-date-time", "20260101T120000Z", "x-mq-request-id", fmt.Sprintf("%08x-7dec-11d0-a765-00a0c91e6bf6", unique),
		"x-mq-client-id", "orders-7d9c5@4242@0@1a2b3c4d5e", "x-mq-namespace", "", "grpc-accept-encoding", "gzip",
		"grpc-timeout", fmt.Sprint(2_999_999-unique%1000, "u")}
}

// caller repeats prepared calls over a socket without allocating.
type caller struct {
	conn    net.Conn
	batches [][]byte
	reader  *bufio.Reader
	calls   int // per batch
	turn    int
	id      uint32
}

// newCaller prepares batches of calls. With unique, each call also has two new literal fields.
func newCaller(t testing.TB, calls int, unique bool) *caller {
	c := &caller{conn: dialSocket(t, startServer(t, setup{}).addr), calls: calls, id: 1}
	w := newScript()
	w.WriteWindowUpdate(0, windowMax-initialWindow)
	w.call(1, "Sum", nil, sdkFields(0)...)
	c.conn.Write(w.take())
	c.reader = bufio.NewReaderSize(c.conn, 64<<10)
	for range 2048 / calls {
		for i := range calls {
			fields := sdkFields(0)
			if unique {
				fields = sdkFields(len(c.batches)*calls + i + 1)
			}
			if unique && len(c.batches)+i == 0 {
				w.encoder = hpack.NewEncoder(&w.block) // it refers to no earlier field, so the batches can be repeated
			}
			w.call(1, "Sum", zeros[:300], fields...)
		}
		c.batches = append(c.batches, w.take())
	}
	return c
}

// roundTrip sends the next batch.
func (c *caller) roundTrip(t testing.TB) {
	batch := c.batches[c.turn%len(c.batches)]
	c.turn++
	for b := batch; len(b) > 0; b = b[frameHeaderBytes+binary.BigEndian.Uint32(b)>>8:] {
		if frameType(b[3]) == frameHeaders {
			c.id += 2
		}
		binary.BigEndian.PutUint32(b[5:], c.id)
	}
	c.conn.Write(batch)
	for want := c.calls * 3; want > 0; {
		header, err := c.reader.Peek(frameHeaderBytes)
		if err != nil || frameType(header[3]) == frameReset {
			t.Fatalf("%v: %q", err, header)
		}
		if binary.BigEndian.Uint32(header[5:]) > 1 {
			want--
		}
		c.reader.Discard(frameHeaderBytes + int(binary.BigEndian.Uint32(header)>>8))
	}
}

func TestCallAllocatesNothing(t *testing.T) {
	c := newCaller(t, 16, false)
	if n := testing.AllocsPerRun(300, func() { c.roundTrip(t) }); n != 0 {
		t.Errorf("%v allocations for 16 calls", n)
	}
}

// BenchmarkCall reports the time per call of client and server together. The client does little
// more than its system calls. The connection's window lasts for 200 million calls.
func BenchmarkCall(b *testing.B) {
	for _, calls := range []int{1, 128} {
		b.Run(fmt.Sprint("pipeline=", calls), func(b *testing.B) {
			c := newCaller(b, calls, true)
			b.ReportAllocs()
			b.ResetTimer()
			for range (b.N + calls - 1) / calls {
				c.roundTrip(b)
			}
		})
	}
}

func TestIdleConnectionAllocatesLittle(t *testing.T) {
	const conns = 200
	s := startServer(t, setup{})
	heap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	w := newScript()
	for i := range 100 { // it fills the HPACK table
		w.call(uint32(2*i+1), "Sum", nil, sdkFields(i)...)
	}
	w.call(201, "Hold", nil, sdkFields(0)...)
	before := heap()
	for range conns {
		dialSocket(t, s.addr).Write(w.Bytes())
	}
	testutil.EventuallyWithin(t, time.Minute, "the calls", func() bool { return s.opened.Load() == 101*conns })
	each := (heap() - before) / conns
	t.Logf("%d bytes per connection, including the client's socket", each)
	if each > 12<<10 {
		t.Error("that is too much")
	}
}
