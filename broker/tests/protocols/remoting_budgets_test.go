package protocols

import (
	"bytes"
	"slices"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/budget"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func longPollFrame(topic string) []byte {
	h := PullHeader(topic, 0, 0, "*")
	h.SysFlag, h.SuspendTimeoutMillis = h.SysFlag|wire.PullSysFlagSuspend, 100_000
	return wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, 1, h)
}

// Backpressure covers the responses of cold readers and control workers too.
func TestPipelinedLargestMessagesAllArrive(t *testing.T) {
	const queues, size = 8, 4 << 20
	dir := t.TempDir()
	for _, cold := range []bool{false, true} {
		b := Start(t, InDir(dir), WithOptions(SmallContainer), With("mappedFileSizeCommitLog=67108864"))
		c := Dial(t, b.Addr, wire.EncodingBinary)
		var pulls, views []byte
		for q := range int32(queues) {
			if !cold {
				c.MustSend(SendHeader("Large", q, ""), make([]byte, size))
			}
			pulls = wire.AppendPullRequest(pulls, c.Encoding, wire.RequestPullMessage, q, PullHeader("Large", q, 0, "*"))
			view := &wire.ViewMessageRequestHeader{Offset: b.OffsetOf("Large", 0, 0)}
			views = append(views, RequestFrame(wire.RequestViewMessageByID, view, nil)...)
		}
		testutil.Eventually(t, "dispatch", func() bool { return b.DispatchLag() == 0 })
		c.Write(append(pulls, views...))
		time.Sleep(200 * time.Millisecond) // responses pile up if nothing holds them back
		for range 2 * queues {
			if got := len(c.ExpectCode(wire.ResponseSuccess).Body); got < size {
				t.Fatalf("a response of %d bytes", got)
			}
		}
		if cold && b.Stats().ColdPulls == 0 {
			t.Error("no pull was cold")
		}
		b.Shutdown()
	}
}

func TestClientsThatDoNotReadYieldToOneThatDoes(t *testing.T) {
	b := Start(t, WithOptions(SmallContainer), With(LargeFiles, "peregrine.eventLoops=1"))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.MustSend(SendHeader("Large", 0, ""), make([]byte, 4<<20))
	c.Drain("Large", 0, 0, 1)
	before := b.Stats().Pulls
	for range 70 {
		Dial(t, b.Addr, wire.EncodingBinary).Write(bytes.Repeat(longPollFrame("Large"), 4))
	}
	testutil.Eventually(t, "the pulls", func() bool { return b.Stats().Pulls >= before+70*4 })
	c.Drain("Large", 0, 0, 1)
	if pending := b.Stats().Network.OutboundPending; pending > SmallContainer.Limits.Memory.Requests/2 {
		t.Errorf("%d bytes are pending", pending)
	}
}

func TestHeldPullsAreLimited(t *testing.T) {
	for name, c := range map[string]struct{ bytes, held int64 }{"per connection": {64 << 20, 8192}, "in total": {100 * 704, 100}} {
		t.Run(name, func(t *testing.T) {
			o := SmallContainer
			o.Limits.Memory.Ceilings[budget.HeldPulls] = c.bytes
			b := Start(t, WithOptions(o), With(SmallFiles, "peregrine.eventLoops=1"))
			greedy, modest := Dial(t, b.Addr, wire.EncodingBinary), Dial(t, b.Addr, wire.EncodingBinary)
			greedy.CreateTopic("Greedy", 1)
			greedy.CreateTopic("Modest", 1)
			greedy.Write(bytes.Repeat(longPollFrame("Greedy"), int(c.held)+1))
			greedy.ExpectCode(wire.ResponsePullNotFound)
			if st := b.Stats(); st.Held != c.held || st.FlowControl[wire.CauseHeldPulls] != 1 {
				t.Errorf("%d held, rejections %v", st.Held, st.FlowControl)
			}
			modest.Write(wire.AppendSendRequestV2(longPollFrame("Modest"), modest.Encoding, 2, wire.FlagOneway,
				SendHeader("Modest", 0, ""), []byte("x")))
			modest.ExpectCode(wire.ResponseSuccess)
		})
	}
}

func TestDeletingATopicEndsItsHeldPulls(t *testing.T) {
	b := Start(t, With(SmallFiles))
	admin, c := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingBinary)
	admin.CreateTopic("Gone", 1)
	c.Write(longPollFrame("Gone"))
	testutil.Eventually(t, "the hold", func() bool { return b.Stats().Held == 1 })
	admin.Call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "Gone"}, nil)
	c.ExpectCode(wire.ResponseTopicNotExist)
}

func TestFlowControlNamesItsCause(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(AsyncFlush, LargeFiles, "peregrine.unflushedMaxBytes=1048576"))
	c := Dial(t, b.Addr, wire.EncodingBinary)
	c.MustSend(SendHeader("T", 0, ""), []byte("x"))
	fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: NewGate(t)})
	c.MustSend(SendHeader("T", 0, ""), make([]byte, 2<<20))
	for range 5 {
		c.Send(SendHeader("T", 0, ""), []byte("x"))
	}
	if got := b.Stats().FlowControl; got[wire.CauseUnflushed] != 5 || b.Log.Count("peregrine.unflushedMaxBytes") != 1 {
		t.Errorf("rejections %v, log:\n%s", got, b.Log)
	}
}

func TestDispatchLagIsBoundedInTime(t *testing.T) {
	InVirtualTime(t, func(t *testing.T) {
		fsys := faultfs.New()
		b := Start(t, OnDiskAt(fsys, "store"), With(SmallFiles, "peregrine.dispatchLagMaxMs=100"))
		c := Dial(t, b.Addr, wire.EncodingBinary)
		c.CreateTopic("T", 2)
		c.MustSend(SendHeader("T", 0, ""), []byte("x"))
		time.Sleep(200 * time.Millisecond) // an idle period is no lag
		gate := NewGate(t)
		fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "*/consumequeue/T/1/*", Gate: gate})
		for range 2 {
			c.MustSend(SendHeader("T", 1, ""), []byte("x"))
		}
		send := func() wire.ResponseCode { return wire.ResponseCode(c.Send(SendHeader("T", 0, ""), []byte("x")).Code) }
		testutil.Eventually(t, "a rejection", func() bool { return send() == wire.ResponseSystemBusy })
		if b.Stats().FlowControl[wire.CauseDispatchLag] != 1 || b.Log.Count("peregrine.dispatchLagMaxMs") != 1 {
			t.Errorf("rejections %v, log:\n%s", b.Stats().FlowControl, b.Log)
		}
		gate.Open()
		testutil.Eventually(t, "an accepted send", func() bool { return send() == wire.ResponseSuccess })
	})
}

func TestProxiedAddressIsShownButNotTrusted(t *testing.T) {
	for trusted, logged := range map[string]string{"10.0.0.0/8": "remote=127.0.0.1:", "::1,127.0.0.0/8": "remote=192.0.2.9:7"} {
		b := Start(t, With(SmallFiles, "peregrine.trustedProxies="+trusted))
		c := Dial(t, b.Addr, wire.EncodingJSON)
		c.Write([]byte("PROXY TCP4 192.0.2.9 192.0.2.1 7 10911\r\n"))
		c.MustSend(SendHeader("T", 0, ""), []byte("on a worker"))
		c.MustSend(SendHeader("T", 0, ""), []byte("on the loop"))
		c.Drain("T", 0, 0, 2)
		for _, v := range Records(t, c.Pull(PullHeader("T", 0, 0, "*")).Body) {
			if got := v.BornHost.String(); got != "192.0.2.9:7" {
				t.Errorf("%s: born at %s", v.Body, got)
			}
		}
		c.Call(wire.RequestHeartBeat, nil, []byte(`{"clientID":"c","producerDataSet":[{"groupName":"p"}]}`))
		if list := c.Call(wire.RequestGetAllProducerInfo, nil, nil).Body; !bytes.Contains(list, []byte("192.0.2.9:7")) {
			t.Errorf("producers: %s", list)
		}
		c.Call(wire.RequestUpdateBrokerConfig, nil, []byte("brokerConfigPath=/x"))
		if b.Log.Count(logged) != 1 {
			t.Errorf("want %s in the log:\n%s", logged, b.Log)
		}
	}
}

func TestAHangingDiskSlowsAndThenRejectsOnlyTheHeavySender(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(AsyncFlush, LargeFiles, "peregrine.unflushedMaxBytes=8388608"))
	heavy, light := Dial(t, b.Addr, wire.EncodingBinary), Dial(t, b.Addr, wire.EncodingBinary)
	heavy.MustSend(SendHeader("Bulk", 0, ""), []byte("x"))
	light.MustSend(SendHeader("T", 0, ""), []byte("x"))
	fsys.Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: NewGate(t)})
	heavy.MustSend(SendHeader("Bulk", 0, ""), make([]byte, 3<<20))
	heavy.MustSend(SendHeader("Bulk", 0, ""), make([]byte, 4<<20))
	testutil.Eventually(t, "the end of the pause", func() bool {
		light.MustSend(SendHeader("T", 0, ""), []byte("x"))
		return slices.ContainsFunc(b.Stats().Network.Slowed, func(c wire.SlowedClient) bool { return c.Seconds > 0.9 && c.Cause != "loop" })
	})
	ExpectBusy(t, heavy.Send(SendHeader("Bulk", 0, ""), []byte("x")), "the disk is too far behind")
	light.MustSend(SendHeader("T", 0, ""), []byte("x"))
}
