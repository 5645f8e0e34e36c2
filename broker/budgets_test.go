package broker

import (
	"bytes"
	"testing"
	"time"

	"peregrine/broker/front/frontend"
	"peregrine/internal/budget"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// smallContainer has the budgets of a container with 128 MiB.
var smallContainer = Options{Limits: frontend.Limits{Memory: budget.Divide(128 << 20)}}

func requestFrame(code wire.RequestCode, header any, body []byte) []byte {
	return wire.AppendRequest(nil, wire.EncodingJSON, code, 1, 0, wire.LanguageGo, wire.Version, header, body)
}

func longPollFrame(topic string) []byte {
	h := pullHeader(topic, 0, 0, "*")
	h.SysFlag, h.SuspendTimeoutMillis = h.SysFlag|wire.PullSysFlagSuspend, 100_000
	return wire.AppendPullRequest(nil, wire.EncodingBinary, wire.RequestPullMessage, 1, h)
}

func (c *testClient) expectCode(want wire.ResponseCode) *wire.Command {
	c.t.Helper()
	cmd := c.receive()
	if wire.ResponseCode(cmd.Code) != want {
		c.t.Fatalf("code %d %s, want %d", cmd.Code, cmd.Remark, want)
	}
	return cmd
}

// Backpressure covers the responses of cold readers and control workers too.
func TestPipelinedLargestMessagesAllArrive(t *testing.T) {
	const queues, size = 8, 4 << 20
	dir := t.TempDir()
	for _, cold := range []bool{false, true} {
		b := Start(t, InDir(dir), WithOptions(smallContainer), With("mappedFileSizeCommitLog=67108864"))
		c := dial(t, b.addr, wire.EncodingBinary)
		var pulls, views []byte
		for q := range int32(queues) {
			if !cold {
				c.mustSend(sendHeader("Large", q, ""), make([]byte, size))
			}
			pulls = wire.AppendPullRequest(pulls, c.Encoding, wire.RequestPullMessage, q, pullHeader("Large", q, 0, "*"))
			view := &wire.ViewMessageRequestHeader{Offset: b.offsetOf("Large", 0, 0)}
			views = append(views, requestFrame(wire.RequestViewMessageByID, view, nil)...)
		}
		testutil.Eventually(t, "dispatch", func() bool { return b.dispatchLag() == 0 })
		c.write(append(pulls, views...))
		time.Sleep(200 * time.Millisecond) // responses pile up if nothing holds them back
		for range 2 * queues {
			if got := len(c.expectCode(wire.ResponseSuccess).Body); got < size {
				t.Fatalf("a response of %d bytes", got)
			}
		}
		if cold && b.Stats().ColdPulls == 0 {
			t.Error("no pull was cold")
		}
		b.stop()
	}
}

func TestClientsThatDoNotReadYieldToOneThatDoes(t *testing.T) {
	b := Start(t, WithOptions(smallContainer), With("peregrine.eventLoops=1"))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.mustSend(sendHeader("Large", 0, ""), make([]byte, 4<<20))
	c.drain("Large", 0, 0, 1)
	before := b.Stats().Pulls
	for range 70 {
		dial(t, b.addr, wire.EncodingBinary).write(bytes.Repeat(longPollFrame("Large"), 4))
	}
	testutil.Eventually(t, "the pulls", func() bool { return b.Stats().Pulls >= before+70*4 })
	c.drain("Large", 0, 0, 1)
	if pending := b.Stats().Network.OutboundPending; pending > smallContainer.Limits.Memory.Requests/2 {
		t.Errorf("%d bytes are pending", pending)
	}
}

func TestHeldPullsAreLimited(t *testing.T) {
	for name, c := range map[string]struct{ bytes, held int64 }{"per connection": {64 << 20, 8192}, "in total": {100 * 640, 100}} {
		t.Run(name, func(t *testing.T) {
			o := smallContainer
			o.Limits.Memory.Ceilings[budget.HeldPulls] = c.bytes
			b := Start(t, WithOptions(o), With(smallFiles, "peregrine.eventLoops=1"))
			greedy, modest := dial(t, b.addr, wire.EncodingBinary), dial(t, b.addr, wire.EncodingBinary)
			greedy.createTopic("Greedy", 1)
			greedy.createTopic("Modest", 1)
			greedy.write(bytes.Repeat(longPollFrame("Greedy"), int(c.held)+1))
			greedy.expectCode(wire.ResponsePullNotFound)
			if st := b.Stats(); st.Held != c.held || st.FlowControl[wire.CauseHeldPulls] != 1 {
				t.Errorf("%d held, rejections %v", st.Held, st.FlowControl)
			}
			modest.write(wire.AppendSendRequestV2(longPollFrame("Modest"), modest.Encoding, 2, wire.FlagOneway,
				sendHeader("Modest", 0, ""), []byte("x")))
			modest.expectCode(wire.ResponseSuccess)
		})
	}
}

func TestDeletingATopicEndsItsHeldPulls(t *testing.T) {
	b := Start(t, With(smallFiles))
	admin, c := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingBinary)
	admin.createTopic("Gone", 1)
	c.write(longPollFrame("Gone"))
	testutil.Eventually(t, "the hold", func() bool { return b.polls.Held() == 1 })
	admin.call(wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "Gone"}, nil)
	c.expectCode(wire.ResponseTopicNotExist)
}

func TestFlowControlNamesItsCause(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With("peregrine.unflushedMaxBytes=1048576"))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.mustSend(sendHeader("T", 0, ""), []byte("x"))
	fsys.Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Gate: newGate(t)})
	c.mustSend(sendHeader("T", 0, ""), make([]byte, 2<<20))
	for range 5 {
		c.send(sendHeader("T", 0, ""), []byte("x"))
	}
	if got := b.Stats().FlowControl; got[wire.CauseUnflushed] != 5 || b.lines.Count("peregrine.unflushedMaxBytes") != 1 {
		t.Errorf("rejections %v, log:\n%s", got, b.lines)
	}
}

func TestDispatchLagIsBoundedInTime(t *testing.T) {
	fsys := faultfs.New()
	b := Start(t, OnDiskAt(fsys, "store"), With(smallFiles, "peregrine.dispatchLagMaxMs=100"))
	c := dial(t, b.addr, wire.EncodingBinary)
	c.createTopic("T", 2)
	c.mustSend(sendHeader("T", 0, ""), []byte("x"))
	time.Sleep(200 * time.Millisecond) // an idle period is no lag
	gate := newGate(t)
	fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "*/consumequeue/T/1/*", Gate: gate})
	for range 2 {
		c.mustSend(sendHeader("T", 1, ""), []byte("x"))
	}
	send := func() wire.ResponseCode { return wire.ResponseCode(c.send(sendHeader("T", 0, ""), []byte("x")).Code) }
	testutil.Eventually(t, "a rejection", func() bool { return send() == wire.ResponseSystemBusy })
	if b.Stats().FlowControl[wire.CauseDispatchLag] != 1 || b.lines.Count("peregrine.dispatchLagMaxMs") != 1 {
		t.Errorf("rejections %v, log:\n%s", b.Stats().FlowControl, b.lines)
	}
	gate.Open()
	testutil.Eventually(t, "an accepted send", func() bool { return send() == wire.ResponseSuccess })
}

func TestProxiedAddressIsShownButNotTrusted(t *testing.T) {
	for trusted, logged := range map[string]string{"10.0.0.0/8": "remote=127.0.0.1:", "::1,127.0.0.0/8": "remote=192.0.2.9:7"} {
		b := Start(t, With(smallFiles, "peregrine.trustedProxies="+trusted))
		c := dial(t, b.addr, wire.EncodingJSON)
		c.write([]byte("PROXY TCP4 192.0.2.9 192.0.2.1 7 10911\r\n"))
		c.mustSend(sendHeader("T", 0, ""), []byte("on a worker"))
		c.mustSend(sendHeader("T", 0, ""), []byte("on the loop"))
		c.drain("T", 0, 0, 2)
		for _, v := range records(t, c.pull(pullHeader("T", 0, 0, "*")).Body) {
			if got := v.BornHost.String(); got != "192.0.2.9:7" {
				t.Errorf("%s: born at %s", v.Body, got)
			}
		}
		c.call(wire.RequestHeartBeat, nil, []byte(`{"clientID":"c","producerDataSet":[{"groupName":"p"}]}`))
		if list := c.call(wire.RequestGetAllProducerInfo, nil, nil).Body; !bytes.Contains(list, []byte("192.0.2.9:7")) {
			t.Errorf("producers: %s", list)
		}
		c.call(wire.RequestUpdateBrokerConfig, nil, []byte("brokerConfigPath=/x"))
		if b.lines.Count(logged) != 1 {
			t.Errorf("want %s in the log:\n%s", logged, b.lines)
		}
	}
}
