package broker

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

	"peregrine/broker/front/frontend"
	"peregrine/internal/budget"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/sysio/memnet"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// sqlPopHeader returns a pop that always needs a worker, and matches every message.
func sqlPopHeader(group, topic string, pollTime int64) *wire.PopMessageRequestHeader {
	h := popHeader(group, topic, pollTime)
	h.ExpType = "SQL92"
	h.Exp = "a IS NULL"
	return h
}

// A client that does not read keeps its pops in the queue of the workers for as long as it likes.
func TestRevocationAppliesToPopsThatWaitForAWorker(t *testing.T) {
	const large, pops = 40, 60
	b := Start(t, With("mappedFileSizeCommitLog=134217728"), WithACL())
	popper := b.addUser("u", "Allow * Sub")
	for range large {
		b.admin.mustSend(sendHeader("T", 0, ""), make([]byte, 600<<10))
	}
	b.admin.drain("T", 0, large-1, 1)
	h := sqlPopHeader("G1", "T", 1000)
	h.MaxMsgNums = 1
	for range pops {
		popper.write(popper.frameOf(wire.RequestPopMessage, h))
	}
	testutil.Eventually(t, "pops that wait for their client", func() bool { return b.front.Stats().Network.OutboundPending > 0 })
	b.grant("u", "Deny Topic:T Sub")
	b.admin.mustSend(sendHeader("T", 0, ""), []byte("late"))
	for range pops {
		if cmd := popper.receive(); len(cmd.Body) > 0 && string(records(t, cmd.Body)[0].Body) == "late" {
			t.Error("got a message that was sent after the revocation")
		}
	}
}

func TestRevocationAppliesToAcksAndChangesThatWaitForAWorker(t *testing.T) {
	t.Parallel()
	b := storeColdMessage(Start(t, With(aclSettings...), onEvictingDisk()))
	c := b.addUser("u", "Allow * Sub")
	gate := b.hangPop(c, popHeader("G", "T", 60_000))
	c.write(c.frameOf(wire.RequestChangeMessageInvisibleTime, changeHeader(b.ack, 0)))
	c.write(c.frameOf(wire.RequestAckMessage, &b.ack))
	b.awaitJobs(3)
	b.grant("u", "Deny Group:G Sub")
	gate.Open()
	c.receive() // the pop had begun
	expectDenied(t, c.receive(), "Group:G")
	expectDenied(t, c.receive(), "Group:G")
	b.admin.expectReply(0, wire.RequestChangeMessageInvisibleTime, changeHeader(b.ack, 1000), "") // the handle is still valid
}

// A compressed send and the calls with generated messages wait behind a receive of their
// connection.
func TestRevocationAppliesToGRPCCallsThatWaitForAWorker(t *testing.T) {
	t.Parallel()
	b := storeColdMessage(Start(t, With(aclSettings...), onEvictingDisk()))
	b.addUser("u", "Allow * Pub,Sub")
	sdk := b.grpcAs("id", "u", "u-secret")
	sdk.settings(subscribing("G", "T", "*"))
	var calls sync.WaitGroup
	receive := func() { _, _, _ = sdk.poll(sdk.ctx, receiveOf("T", "G")) }
	gate := b.hang(func() { calls.Go(receive) })

	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	_, _ = w.Write([]byte("late"))
	w.Close()
	send := sendOf(newMessage("T", "late", func(p *pb.SystemProperties) { p.BodyEncoding = pb.Encoding_GZIP }))
	send.Messages[0].Body = compressed.Bytes()
	calls.Go(func() { expect(sdk, pb.Code_UNAUTHORIZED, sdk.SendMessage, send) })
	heartbeat := &pb.HeartbeatRequest{Group: named("G"), ClientType: pb.ClientType_SIMPLE_CONSUMER}
	calls.Go(func() { expect(sdk, pb.Code_UNAUTHORIZED, sdk.Heartbeat, heartbeat) })
	b.awaitJobs(3)
	b.grant("u", "Deny Topic:T Pub", "Deny Group:G Sub")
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
			b := storeColdMessage(Start(t, onEvictingDisk()))
			c, other := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
			headers := map[wire.RequestCode]any{ack: &b.ack, change: changeHeader(b.ack, 3600_000)}
			lock := b.hangPop(other, popHeader("G", "T", 60_000))
			queue := b.hangPop(c, popHeader("G2", "T", 60_000))
			c.write(c.frameOf(order[0], headers[order[0]]))
			first := c.opaque
			b.awaitJobs(3)
			lock.Open()
			other.receive()

			c.write(c.frameOf(order[1], headers[order[1]]))
			second := c.opaque
			b.awaitJobs(3)
			queue.Open()
			c.receive() // the pop
			if cmd := c.receive(); cmd.Opaque != first || cmd.Code != 0 {
				t.Errorf("request %d got code %d, want request %d to succeed", cmd.Opaque, cmd.Code, first)
			}
			if cmd := c.receive(); cmd.Opaque != second || cmd.Code == 0 && order[1] == change {
				t.Errorf("request %d got code %d", cmd.Opaque, cmd.Code)
			}
		})
	}
}

// Acks are collected until the end of the iteration, but a change in the same read follows them.
func TestChangeFollowsAnAckOfTheSameIteration(t *testing.T) {
	t.Parallel()
	b := storeColdMessage(Start(t, onEvictingDisk()))
	c := dial(t, b.addr, wire.EncodingJSON)
	frames := c.frameOf(wire.RequestAckMessage, &b.ack)
	ack := c.opaque
	c.write(append(frames, c.frameOf(wire.RequestChangeMessageInvisibleTime, changeHeader(b.ack, 0))...))
	if cmd := c.receive(); cmd.Opaque != ack || cmd.Code != 0 {
		t.Errorf("request %d got code %d, want the ack to succeed", cmd.Opaque, cmd.Code)
	}
	if code := wire.ResponseCode(c.receive().Code); code != wire.ResponseMessageIllegal {
		t.Errorf("the change got code %d", code)
	}
}

// The client chooses the size of these strings, and they are validated only on the worker.
func TestPopsThatWaitForAWorkerAreCharged(t *testing.T) {
	const size = 1 << 20
	b := storeColdMessage(Start(t, onEvictingDisk()))
	c := dial(t, b.addr, wire.EncodingJSON)
	defer b.hangPop(c, popHeader("G", "T", 0)).Open()
	h := sqlPopHeader("G", "T", 0)
	h.AttemptID = strings.Repeat("x", size)
	frame := c.frameOf(wire.RequestPopMessage, h)
	fitting := max(budget.NewLedgers(b.ledgers.Memory()).Open(budget.Jobs).Max()/size, 5)
	sent := fitting + 8
	for range sent {
		c.write(frame)
	}
	c.write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, pullHeader("T", 0, 2, "*")))
	for wire.ResponseCode(c.receive().Code) == wire.ResponseSystemBusy { // the pull is answered last
	}
	if queued := int64(b.front.Stats().Network.InFlight) - 1; queued > fitting {
		t.Errorf("%d pops of 1 MiB are queued, and the budget has room for %d", queued, fitting)
	}
}

// A message wakes one pop. If that then waits behind responses that its client does not read,
// another consumer must get the wake-up.
func TestPausedPopPassesItsWakeUpOn(t *testing.T) {
	t.Parallel()
	const large = 24
	b := storeColdMessage(Start(t, onEvictingDisk()))
	stalled, other := dial(t, b.addr, wire.EncodingJSON), dial(t, b.addr, wire.EncodingJSON)
	other.createTopic("Large", 1)
	other.createTopic("Empty", 1)
	for range large {
		other.mustSend(sendHeader("Large", 0, ""), make([]byte, 1<<20))
	}
	other.drain("Large", 0, large-1, 1)
	held := sqlPopHeader("G", "Empty", 60_000)
	stalled.beginPop(b.testBroker, held, 1)
	other.beginPop(b.testBroker, held, 2)

	gate := b.hangPop(stalled, popHeader("G", "T", 0))
	h := sqlPopHeader("G", "Large", 0)
	h.MaxMsgNums = 1
	for range large {
		stalled.write(stalled.frameOf(wire.RequestPopMessage, h))
	}
	b.awaitJobs(1 + large)
	b.admin.mustSend(sendHeader("Empty", 0, ""), []byte("x"))
	b.awaitJobs(2 + large)
	gate.Open()
	if got := other.parsePop(held, other.receive()); len(got) != 1 {
		t.Errorf("popped %v", got)
	}
}

// A client gives up on a pop after its time. Messages taken for it later would stay invisible.
func TestPopThatOutwaitsItsClientTakesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := faultfs.New()
		fsys := &evictingFS{FS: disk}
		var network memnet.Network
		b := Start(t, WithClosedPorts(), OnDiskAt(fsys, "store"), WithOptions(Options{Network: network.Host("10.0.0.1")}), With(smallFiles))
		b.OpenPorts()
		addr := strings.Replace(b.addr, "127.0.0.1", "10.0.0.1", 1)
		conn, err := client.Security{Network: network.Host("10.0.0.9")}.Dial(t.Context(), addr, wire.EncodingJSON)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		c := &testClient{Conn: conn, t: t}
		c.createTopic("T", 1)
		c.mustSend(sendHeader("T", 0, ""), []byte("a"))
		fsys.evicted.Store(b.offsetOf("T", 0, 0))
		time.Sleep(time.Minute) // until the record counts as old, and the checkpoints are done

		// The pop waits behind a lookup on a slow disk.
		view := c.frameOf(wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Offset: fsys.evicted.Load()})
		wait := frontend.SlowReaderTimeout + time.Second
		disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "*/commitlog/*", Times: 1, Wait: func() { time.Sleep(wait) }})
		h := sqlPopHeader("G", "T", 0)
		c.write(append(view, c.frameOf(wire.RequestPopMessage, h)...))
		time.Sleep(wait)
		if cmd := c.receive(); cmd.Code != 0 {
			t.Fatalf("the lookup got code %d: %s", cmd.Code, cmd.Remark)
		}
		if code := wire.ResponseCode(c.receive().Code); code != wire.ResponsePollingTimeout {
			t.Fatalf("the late pop got code %d", code)
		}
		c.expectPop(h, "a")
	})
}
