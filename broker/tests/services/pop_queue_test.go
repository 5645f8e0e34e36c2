package services

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker"
	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/budget"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/sysio/memnet"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// sqlPopHeader returns a pop that always needs a worker, and matches every message.
func sqlPopHeader(group, topic string, pollTime int64) *wire.PopMessageRequestHeader {
	h := PopHeader(group, topic, pollTime)
	h.ExpType = "SQL92"
	h.Exp = CostlyFilter
	return h
}

// A client that does not read keeps its pops in the queue of the workers for as long as it likes.
func TestRevocationAppliesToPopsThatWaitForAWorker(t *testing.T) {
	const large, pops = 40, 60
	b := Start(t, With("mappedFileSizeCommitLog=134217728"), WithACL())
	for range large {
		b.Admin.MustSend(SendHeader("T", 0, LongTextProperty), make([]byte, 600<<10))
	}
	b.Settle()
	popper := b.AddUser("u", "Allow * Sub") // only now, since it has little time for its first request
	h := sqlPopHeader("G1", "T", 1000)
	h.MaxMsgNums = 1
	for range pops {
		popper.Write(popper.FrameOf(wire.RequestPopMessage, h))
	}
	testutil.Eventually(t, "pops that wait for their client", func() bool { return b.Stats().Network.OutboundPending > 0 })
	b.Grant("u", "Deny Topic:T Sub")
	b.Admin.MustSend(SendHeader("T", 0, ""), []byte("late"))
	for range pops {
		if cmd := popper.Receive(); len(cmd.Body) > 0 && string(Records(t, cmd.Body)[0].Body) == "late" {
			t.Error("got a message that was sent after the revocation")
		}
	}
}

func TestRevocationAppliesToAcksAndChangesThatWaitForAWorker(t *testing.T) {
	t.Parallel()
	b := StoreColdMessage(Start(t, With(ACLSettings...), OnEvictingDisk()))
	c := b.AddUser("u", "Allow * Sub")
	gate := b.HangPop(c, PopHeader("G", "T", 60_000))
	c.Write(c.FrameOf(wire.RequestChangeMessageInvisibleTime, ChangeHeader(b.Ack, 0)))
	c.Write(c.FrameOf(wire.RequestAckMessage, &b.Ack))
	b.AwaitJobs(3)
	b.Grant("u", "Deny Group:G Sub")
	gate.Open()
	c.Receive() // the pop had begun
	ExpectDenied(t, c.Receive(), "Group:G")
	ExpectDenied(t, c.Receive(), "Group:G")
	b.Admin.ExpectReply(0, wire.RequestChangeMessageInvisibleTime, ChangeHeader(b.Ack, 1000), "") // the handle is still valid
}

// A compressed send and the calls with generated messages wait behind a receive of their
// connection.
func TestRevocationAppliesToGRPCCallsThatWaitForAWorker(t *testing.T) {
	t.Parallel()
	b := StoreColdMessage(Start(t, With(ACLSettings...), OnEvictingDisk()))
	b.AddUser("u", "Allow * Pub,Sub")
	sdk := b.GRPCAs("id", "u", "u-secret")
	sdk.Settings(Subscribing("G", "T", "*"))
	var calls sync.WaitGroup
	receive := func() { _, _, _ = sdk.Poll(sdk.Ctx, ReceiveOf("T", "G")) }
	gate := b.Hang(func() { calls.Go(receive) })

	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	_, _ = w.Write([]byte("late"))
	w.Close()
	send := SendOf(NewMessage("T", "late", func(p *pb.SystemProperties) { p.BodyEncoding = pb.Encoding_GZIP }))
	send.Messages[0].Body = compressed.Bytes()
	calls.Go(func() { Expect(sdk, pb.Code_UNAUTHORIZED, sdk.SendMessage, send) })
	heartbeat := &pb.HeartbeatRequest{Group: Named("G"), ClientType: pb.ClientType_SIMPLE_CONSUMER}
	calls.Go(func() { Expect(sdk, pb.Code_UNAUTHORIZED, sdk.Heartbeat, heartbeat) })
	b.AwaitJobs(3)
	b.Grant("u", "Deny Topic:T Pub", "Deny Group:G Sub")
	gate.Open()
	calls.Wait()
}

// The first of an ack and a change makes the handle of the second stale. So the second must not run
// on the loop while the first waits for a worker, or an acknowledged message would return.
func TestAcksAndChangesOfAConnectionKeepTheirOrder(t *testing.T) {
	t.Parallel()
	ack, change := wire.RequestAckMessage, wire.RequestChangeMessageInvisibleTime
	for _, order := range [][2]wire.RequestCode{{ack, change}, {change, ack}, {change, change}} {
		t.Run(fmt.Sprint(order), func(t *testing.T) {
			t.Parallel()
			b := StoreColdMessage(Start(t, OnEvictingDisk()))
			c, other := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
			headers := map[wire.RequestCode]any{ack: &b.Ack, change: ChangeHeader(b.Ack, 3600_000)}
			lock := b.HangPop(other, PopHeader("G", "T", 60_000))
			queue := b.HangPop(c, PopHeader("G2", "T", 60_000))
			c.Write(c.FrameOf(order[0], headers[order[0]]))
			first := c.Opaque
			b.AwaitJobs(3)
			lock.Open()
			other.Receive()

			c.Write(c.FrameOf(order[1], headers[order[1]]))
			second := c.Opaque
			b.AwaitJobs(3)
			queue.Open()
			c.Receive() // the pop
			if cmd := c.Receive(); cmd.Opaque != first || cmd.Code != 0 {
				t.Errorf("request %d got code %d, want request %d to succeed", cmd.Opaque, cmd.Code, first)
			}
			if cmd := c.Receive(); cmd.Opaque != second || cmd.Code == 0 && order[1] == change {
				t.Errorf("request %d got code %d", cmd.Opaque, cmd.Code)
			}
		})
	}
}

// Acks are collected until the end of the iteration, but a change in the same read follows them.
func TestChangeFollowsAnAckOfTheSameIteration(t *testing.T) {
	t.Parallel()
	b := StoreColdMessage(Start(t, OnEvictingDisk()))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	frames := c.FrameOf(wire.RequestAckMessage, &b.Ack)
	ack := c.Opaque
	c.Write(append(frames, c.FrameOf(wire.RequestChangeMessageInvisibleTime, ChangeHeader(b.Ack, 0))...))
	if cmd := c.Receive(); cmd.Opaque != ack || cmd.Code != 0 {
		t.Errorf("request %d got code %d, want the ack to succeed", cmd.Opaque, cmd.Code)
	}
	if code := wire.ResponseCode(c.Receive().Code); code != wire.ResponseMessageIllegal {
		t.Errorf("the change got code %d", code)
	}
}

// The client chooses the size of these strings, and they are validated only on the worker.
func TestPopsThatWaitForAWorkerAreCharged(t *testing.T) {
	const size = 1 << 20
	b := StoreColdMessage(Start(t, OnEvictingDisk()))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	defer b.HangPop(c, PopHeader("G", "T", 0)).Open()
	h := sqlPopHeader("G", "T", 0)
	h.AttemptID = strings.Repeat("x", size)
	frame := c.FrameOf(wire.RequestPopMessage, h)
	fitting := max(budget.NewLedgers(b.Gateway().Ledgers().Memory()).Open(budget.Jobs).Max()/size, 5)
	sent := fitting + 8
	for range sent {
		c.Write(frame)
	}
	c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, PullHeader("T", 0, 2, "*")))
	for wire.ResponseCode(c.Receive().Code) == wire.ResponseSystemBusy { // the pull is answered last
	}
	if queued := int64(b.Stats().Network.InFlight) - 1; queued > fitting {
		t.Errorf("%d pops of 1 MiB are queued, and the budget has room for %d", queued, fitting)
	}
}

// A message wakes one pop. If that then waits behind responses that its client does not read,
// another consumer must get the wake-up.
func TestPausedPopPassesItsWakeUpOn(t *testing.T) {
	t.Parallel()
	const large = 24
	b := StoreColdMessage(Start(t, OnEvictingDisk()))
	stalled, other := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
	other.CreateTopic("Large", 1)
	other.CreateTopic("Empty", 1)
	for range large {
		other.MustSend(SendHeader("Large", 0, LongTextProperty), make([]byte, 1<<20))
	}
	b.Settle()
	held := sqlPopHeader("G", "Empty", 60_000)
	stalled.BeginPop(b.Broker, held, 1)
	other.BeginPop(b.Broker, held, 2)

	gate := b.HangPop(stalled, PopHeader("G", "T", 0))
	h := sqlPopHeader("G", "Large", 0)
	h.MaxMsgNums = 1
	for range large {
		stalled.Write(stalled.FrameOf(wire.RequestPopMessage, h))
	}
	b.AwaitJobs(1 + large)
	b.Admin.MustSend(SendHeader("Empty", 0, LongTextProperty), []byte("x"))
	b.AwaitJobs(2 + large)
	gate.Open()
	if got := other.ParsePop(held, other.Receive()); len(got) != 1 {
		t.Errorf("popped %v", got)
	}
}

// A client gives up on a pop after its time. Messages taken for it later would stay invisible.
func TestPopThatOutwaitsItsClientTakesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		fsys := &EvictingFS{FS: disk}
		var network memnet.Network
		b := Start(t, WithClosedPorts(), OnDiskAt(fsys, "store"), WithOptions(broker.Options{Network: network.Host("10.0.0.1")}),
			With(SmallFiles))
		b.OpenPorts()
		addr := strings.Replace(b.Addr, "127.0.0.1", "10.0.0.1", 1)
		conn, err := client.Security{Network: network.Host("10.0.0.9")}.Dial(t.Context(), addr, wire.EncodingJSON)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		c := &Client{Conn: conn, T: t}
		c.CreateTopic("T", 1)
		c.MustSend(SendHeader("T", 0, ""), []byte("a"))
		fsys.Evicted.Store(b.OffsetOf("T", 0, 0))
		time.Sleep(time.Minute) // until the record counts as old, and the checkpoints are done

		// The pop waits behind a lookup on a slow disk.
		view := c.FrameOf(wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Offset: fsys.Evicted.Load()})
		wait := frontend.SlowReaderTimeout + time.Second
		disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "*/commitlog/*", Times: 1, Wait: func() { time.Sleep(wait) }})
		h := sqlPopHeader("G", "T", 0)
		c.Write(append(view, c.FrameOf(wire.RequestPopMessage, h)...))
		time.Sleep(wait)
		if cmd := c.Receive(); cmd.Code != 0 {
			t.Fatalf("the lookup got code %d: %s", cmd.Code, cmd.Remark)
		}
		if code := wire.ResponseCode(c.Receive().Code); code != wire.ResponsePollingTimeout {
			t.Fatalf("the late pop got code %d", code)
		}
		c.ExpectPop(h, "a")
	})
}
