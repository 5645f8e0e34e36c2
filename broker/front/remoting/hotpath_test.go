package remoting

import (
	"cmp"
	"testing"
	"unsafe"

	"peregrine/broker/fetch"
	"peregrine/broker/front/frontend"
	"peregrine/broker/front/gateway"
	"peregrine/broker/internal/brokertest"
	"peregrine/broker/produce"
	"peregrine/broker/tables/offsets"
	"peregrine/internal/budget"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/netio"
	"peregrine/store"
	"peregrine/wire"
)

// testLoop is one event loop with one connection, without a socket.
type testLoop struct {
	decoder wire.Decoder
	command wire.Command
	*Server
	parts *brokertest.Parts
	conn  *conn
}

func newTestLoop(t testing.TB) *testLoop {
	p := brokertest.Open(t, faultfs.New(), "mappedFileSizeCommitLog=8388608")
	s := &Server{o: Options{StoreHost: brokertest.Host}, gate: p.Engine.Gate()}
	s.o.Config = config.NewLive(p.Config, nil)
	s.o.Produce = produce.New(produce.Options{
		Config: p.Config, Store: p.Store, Engine: p.Engine, Topics: p.Topics, Groups: p.Groups, Locks: p.Locks, Stats: p.Stats,
		StoreHost: brokertest.Host,
	})
	s.o.Fetch = fetch.New(fetch.Options{
		Config: p.Config, Store: p.Store, Topics: p.Topics, Groups: p.Groups, Clients: p.Clients, Offsets: p.Offsets,
		Pulled: offsets.NewPositions(budget.Limited(1 << 20).Open(budget.PullPositions)), Polls: p.Polls, Stats: p.Stats,
		MemoryBytes: 1 << 30,
	})
	ports := gateway.New(gateway.Options{Config: p.Config})
	if err := ports.Prepare(gateway.Ports{Broker: "127.0.0.1:0"}); err != nil {
		t.Fatal(err)
	}
	s.front = frontend.New(frontend.Options{Config: s.o.Config, Net: ports.Net(), Engine: p.Engine, Produce: s.o.Produce})
	ls := &loopState{Loop: s.front.Loops()[0]}
	c := &conn{Conn: &frontend.Conn{Net: new(netio.Conn), Loop: ls.Loop, Host: brokertest.Host}, server: s, loop: ls}
	return &testLoop{Server: s, parts: p, conn: c}
}

// sendFrame runs a send from its frame to its response.
func (l *testLoop) sendFrame(t testing.TB, frame []byte) {
	c, ls := l.conn, l.conn.loop
	if err := l.decoder.Decode(frame[4:], &l.command); err != nil {
		t.Fatal(err)
	}
	if err := cmp.Or(ls.codec.decode(&l.command, &c.Host), ls.Batch.Add(&ls.codec.request)); err != nil {
		t.Fatal(err)
	}
	c.Net.Out = c.Net.Out[:0]
	ls.Batch.Commit()
	c.Committed(replyTo(&l.command), 0)
	ls.Batch.Reset()
	l.parts.Engine.WakeDispatcher()
	if l.o.Produce.Stats().Failed > 0 {
		t.Fatalf("rejected: %q", c.Net.Out)
	}
}

func TestSendPathFunctionsAllocateNothing(t *testing.T) {
	l := newTestLoop(t)
	const java = "UNIQ_KEY\x010123456789ABCDEF0123456789ABCDEF\x02WAIT\x01true\x02TAGS\x01TagA\x02"
	for name, properties := range map[string]string{
		"Java client": java, "no UNIQ_KEY": "TAGS\x01TagA\x02", "rewritten": java + "CLUSTER\x01x\x02", "none": "",
		"delayed": java + "DELAY\x0118\x02", "half": java + "TRAN_MSG\x01true\x02PGROUP\x01p\x02",
	} {
		for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
			h := brokertest.SendHeader("T", 1, properties)
			if name == "half" {
				h.SysFlag = message.SysFlagTransactionPrepared
			}
			frame := wire.AppendSendRequestV2(nil, enc, 1, 0, h, make([]byte, 128))
			if got := testing.AllocsPerRun(1000, func() { l.sendFrame(t, frame) }); got != 0 {
				t.Errorf("%s, %v: %v allocations per send", name, enc, got)
			}
		}
	}
	l.parts.WaitDispatched(t)
}

// BenchmarkPullAssembly measures a hot pull of 32 messages, from the decoded header to the response
// in the output buffer. The records are interleaved with those of seven other queues.
func BenchmarkPullAssembly(b *testing.B) {
	l := newTestLoop(b)
	for i := range int32(8 * 32) {
		h := brokertest.SendHeader("T", i%8, "TAGS\x01TagA\x02")
		l.sendFrame(b, wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, h, make([]byte, 128)))
	}
	l.parts.WaitDispatched(b)
	h, r, res := brokertest.PullHeader("T", 0, 0, "TagA"), &pullRequest{conn: l.conn, enc: wire.EncodingBinary}, new(fetch.Result)
	for b.Loop() {
		if _, err := l.o.Fetch.Accept(h, false, &r.Request); err != nil {
			b.Fatal(err)
		}
		if err := l.o.Fetch.Scan(&r.Request, store.NonBlocking, res); err != nil || res.Messages != 32 {
			b.Fatal(res.Messages, err)
		}
		l.conn.Net.Out = l.conn.Net.Out[:0]
		l.conn.writePull(r, res)
	}
}

func TestHeldPullIsChargedItsSize(t *testing.T) {
	if size := unsafe.Sizeof(pullRequest{}); size > heldPullBytes {
		t.Errorf("a pull takes %d bytes", size)
	}
}
