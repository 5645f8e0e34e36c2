package broker_test

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/front/frontend"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// This file has the rows of sharedLimits for what connections and requests hold.

func longPollOf(group, topic string) []byte {
	h := PullAs(group, topic)
	h.SysFlag |= wire.PullSysFlagSuspend
	h.SuspendTimeoutMillis = 100_000
	return wire.AppendPullRequest(nil, wire.EncodingJSON, wire.RequestPullMessage, 1, h)
}

func (b tenants) awaitRejection(cause wire.Cause) {
	b.t.Helper()
	testutil.Eventually(b.t, "a rejection", func() bool { return b.Stats().FlowControl[cause] > 0 })
}

var (
	fewConnections = []string{"peregrine.maxConnections=64"}
	smallMessages  = []string{"maxMessageSize=400000"}
)

var smallNetwork = ceiling(2<<20, budget.Inbound, budget.Outbound, budget.ClientCalls)

var fewSessions = ceiling(16<<10, budget.Sessions, budget.HalfOffsets)

func (b tenants) heldBy(user, limit string) int64 { return b.Usage()[limit][account.User(user)] }

func maxOffsetOf(topic string, padding int) []byte {
	return FrameWith(wire.RequestGetMaxOffset, map[string]string{"topic": topic, "queueId": "0"}, strings.Repeat("x", padding))
}

// login returns a connection that has authenticated.
func (b tenants) login(user, topic string) *Client {
	c := b.As(user)
	c.Write(maxOffsetOf(topic, 0))
	c.ExpectCode(wire.ResponseSuccess)
	return c
}

func sends(b tenants) { b.modest().MustSend(SendHeader("Other", 0, ""), make([]byte, 300_000)) }

func exhaustHeldPulls(b tenants) {
	for i := range 120 {
		b.greedy().Write(longPollOf(fmt.Sprint("greedy-", i), "T"))
	}
	b.awaitRejection(wire.CauseHeldPulls)
}

func holdsPulls(b tenants) {
	c := b.modest()
	for range 10 {
		c.Write(longPollOf("modest-g", "Other"))
	}
	c.Write(wire.AppendSendRequestV2(nil, c.Encoding, 2, wire.FlagOneway, SendHeader("Other", 0, ""), []byte("x")))
	for range 10 {
		c.ExpectCode(wire.ResponseSuccess)
	}
}

func exhaustConnections(b tenants) {
	for range 64*7/8 - 1 { // the admin has one
		b.login("greedy", "T")
	}
	c := b.greedy()
	c.Write(maxOffsetOf("T", 0))
	ExpectRemark(b.t, c.Receive(), wire.ResponseSystemBusy, "peregrine.maxConnections); user greedy")
}

func connectsOften(b tenants) {
	var conns []*Client
	for range 20 {
		conns = append(conns, b.login("modest", "Other"))
	}
	for _, c := range conns {
		c.MustSend(SendHeader("Other", 0, ""), []byte("x"))
	}
}

// The frame of modest is the largest and has stalled longest.
func exhaustInbound(b tenants) {
	c := b.login("modest", "Other")
	frame, _ := c.Signer.AppendSigned(nil, maxOffsetOf("Other", 200_000))
	c.Signer = nil
	c.Write(frame[:100_000])
	for range 80 {
		_ = b.login("greedy", "T").WriteRaw(maxOffsetOf("T", 60_000)[:50_000], 0)
	}
	testutil.Eventually(b.t, "an eviction", func() bool { return b.Evicted() > 0 })
	c.Write(frame[100_000:])
	c.ExpectCode(wire.ResponseSuccess)
}

func exhaustOutbound(b tenants) {
	b.greedy().MustSend(SendHeader("T", 0, ""), make([]byte, 4<<20))
	for i := range 30 {
		c := b.greedy()
		for range 4 {
			c.Write(longPollOf(fmt.Sprint("greedy-", i), "T"))
		}
	}
	testutil.Eventually(b.t, "an eviction", func() bool { return b.Evicted() > 0 })
}

func pullsALargeMessage(b tenants) {
	c := b.modest()
	c.MustSend(SendHeader("Other", 0, ""), make([]byte, 1<<20))
	c.Write(longPollOf("modest-g", "Other"))
	c.ExpectCode(wire.ResponseSuccess)
}

// blockWorkers gives each connection of an account a job that takes until release.
func (b tenants) blockWorkers(id account.ID) (release func()) {
	released, done := make(chan struct{}), make(chan struct{})
	l := b.Parts().Front.Loops()[0]
	l.Post(frontend.TaskFunc(func() {
		defer close(done)
		for c := range l.Conns {
			if c.Net.Account() == id {
				c.Submit(new(frontend.Request), blockingJob{released})
			}
		}
	}))
	<-done
	release = sync.OnceFunc(func() { close(released) })
	b.t.Cleanup(release)
	return release
}

// The jobs in front stand for any amount of CPU, so that the test does not depend on how long the
// filters take.
func exhaustWorkers(b tenants) {
	var conns []*Client
	for range 300 {
		conns = append(conns, b.login("greedy", "T"))
	}
	b.blockWorkers(account.User("greedy"))
	for i, c := range conns {
		h := PopHeader(fmt.Sprint("greedy-", i), "T", 0)
		h.ExpType = "SQL92"
		h.Exp = strings.Repeat("a=1 OR ", 999) + fmt.Sprint("a=", i)
		c.Write(RequestFrame(wire.RequestPopMessage, h, nil))
		c.Write(maxOffsetOf("T", 2000))
	}
	b.awaitRejection(wire.CauseControlQueue)
}

func usesAWorker(b tenants) {
	c := b.modest()
	c.Write(maxOffsetOf("Other", 50_000))
	c.ExpectCode(wire.ResponseSuccess)
}

func filteredPull(group, topic, expression string) []byte {
	h := SQLPull(PullHeader(topic, 0, 0, expression))
	h.ConsumerGroup = []byte(group)
	return wire.AppendPullRequest(nil, wire.EncodingJSON, wire.RequestPullMessage, 1, h)
}

// The first units have left the queue's ring, and their file hangs.
func exhaustColdReaders(b tenants) {
	const count = 9000
	send, _ := b.Admin.Signer.AppendSigned(nil, OnewaySend("T", "x"))
	_ = b.Admin.WriteRaw(bytes.Repeat(send, count), 0)
	b.OffsetOf("T", 0, count-1)
	b.Disk.(*faultfs.FS).Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/consumequeue/T/0/*", Gate: NewGate(b.t)})
	for i := range 300 {
		c := b.greedy()
		// A long expression takes much memory, and is parsed again for each pull.
		long := strings.Repeat("a=1 OR ", 300) + "a=1"
		for _, expression := range []string{"a=1", long, long, long} {
			c.Write(filteredPull(fmt.Sprint("greedy-", i%10), "T", expression))
		}
	}
	b.awaitRejection(wire.CauseColdReads)
}

func pullsWithAFilter(b tenants) {
	c := b.modest()
	c.MustSend(SendHeader("Other", 0, "a\x011\x02"), []byte("x"))
	send, _ := b.Admin.Signer.AppendSigned(nil, OnewaySend("Other", "x"))
	// At the second pull, the message has left the queue's ring, and so needs the other lane.
	for _, later := range []int{0, 9000} {
		_ = b.Admin.WriteRaw(bytes.Repeat(send, later), 0)
		b.OffsetOf("Other", 0, message.QueueOffset(later))
		c.Write(filteredPull("modest-g", "Other", "a=1"))
		c.ExpectCode(wire.ResponseSuccess)
	}
}

// replyToSelf registers a producer, and sends it a reply. It returns the next frame.
func (b tenants) replyToSelf(user, topic, id string) *wire.Command {
	c := b.As(user)
	c.ExpectReply(0, wire.RequestHeartBeat, nil, `{"clientID":"`+id+`","producerDataSet":[{"groupName":"`+id+`"}]}`)
	fields := map[string]string{"a": id, "b": topic, "c": "TBW102", "d": "1", "e": "0", "f": "0", "g": "1", "h": "0",
		"i": "REPLY_TO_CLIENT\x01" + id + "\x02"}
	c.Write(FrameWith(wire.RequestSendReplyMessageV2, fields, strings.Repeat("x", 50_000)))
	return c.Receive()
}

func exhaustRelay(b tenants) {
	for i := range 100 {
		if cmd := b.replyToSelf("greedy", "T", fmt.Sprint("greedy-", i)); cmd.IsResponse() {
			ExpectRemark(b.t, cmd, wire.ResponseSystemBusy, "share of the pending calls to clients")
			return
		}
	}
	b.t.Fatal("all replies were accepted")
}

func getsAReply(b tenants) {
	if cmd := b.replyToSelf("modest", "Other", "modest-1"); cmd.IsResponse() {
		b.t.Errorf("code %d %s", cmd.Code, cmd.Remark)
	}
}

func (b tenants) sdk(user, id string) *GRPCClient { return b.GRPCAs(id, user, user+"-secret") }

func exhaustSessions(b tenants) {
	beat := func(c *GRPCClient) { Expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{}) }
	beat(b.sdk("modest", "only"))
	for i := range 40 {
		beat(b.sdk("greedy", fmt.Sprint(i)))
	}
	if held := b.heldBy("greedy", "grpc_sessions"); held != 7 {
		b.t.Fatalf("%d sessions", held)
	}
}

func exhaustHalves(b tenants) {
	b.AddTopic("modest-tx", "TRANSACTION", 1)
	b.AddTopic("greedy-tx", "TRANSACTION", 1)
	b.sdk("modest", "m").Send(NewMessage("modest-tx", "x", AsHalf))
	c := b.sdk("greedy", "g")
	for i := range 300 {
		c.Send(NewMessage("greedy-tx", fmt.Sprint(i), AsHalf))
	}
	if held := b.heldBy("greedy", "grpc_transactions"); held != 255 {
		b.t.Fatalf("%d transactions", held)
	}
}

// keepsOne checks the entry that modest had before greedy came.
func keepsOne(limit string) func(tenants) {
	return func(b tenants) {
		if held := b.heldBy("modest", limit); held != 1 {
			b.t.Errorf("modest has %d %s", held, limit)
		}
	}
}

// isAccepted reports whether a request is still without a response when a later one has got its.
func isAccepted(c *Client, request []byte, topic string) bool {
	c.Write(request)
	c.Write(maxOffsetOf(topic, 0))
	return wire.ResponseCode(c.Receive().Code) == wire.ResponseSuccess
}

func sendFrameTo(topic string) []byte {
	return wire.AppendSendRequestV2(nil, wire.EncodingJSON, 2, 0, SendHeader(topic, 0, ""), []byte("x"))
}

// repeatUntilRefused sends a request on one new connection of greedy after another.
func (b tenants) repeatUntilRefused(request []byte) {
	for i := range 300 {
		if !isAccepted(b.greedy(), request, "T") && i > 0 {
			return
		}
	}
	b.t.Fatal("all requests were accepted")
}

func exhaustGate(b tenants) {
	b.Disk.(*faultfs.FS).Inject(faultfs.Fault{Op: LogSyncs, Path: FirstFile, Gate: NewGate(b.t)})
	b.repeatUntilRefused(sendFrameTo("T"))
	b.awaitRejection(wire.CausePendingAcks)
}

func waitsForTheGate(b tenants) {
	if !isAccepted(b.modest(), sendFrameTo("Other"), "Other") {
		b.t.Error("the send was refused")
	}
}

// silentServers returns name servers that accept connections and read nothing. A lookup gives up on
// each within a second, and would free its share of a limit while the test is still filling that.
// So there are enough of them to hold it until the test ends and closes their port.
func silentServers(t *testing.T) func() []string {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	context.AfterFunc(t.Context(), func() { ln.Close() })
	return func() []string { return slices.Repeat([]string{ln.Addr().String()}, 100) }
}

func assignmentOf(group, topic string) []byte {
	return RequestFrame(wire.RequestQueryAssignment, nil,
		[]byte(`{"topic":"`+topic+`","consumerGroup":"`+group+`","clientId":"c","strategyName":"AVG","messageModel":"CLUSTERING"}`))
}

func exhaustAssignments(b tenants) { b.repeatUntilRefused(assignmentOf("greedy-g", "T")) }

func waitsForAnAssignment(b tenants) {
	if !isAccepted(b.modest(), assignmentOf("modest-g", "Other"), "Other") {
		b.t.Error("the query was refused")
	}
}

func exhaustWaitingCalls(b tenants) {
	var refused atomic.Int64
	for i := range 20 {
		c := b.sdk("greedy", fmt.Sprint(i))
		for range 10 {
			go func() {
				r, _ := c.QueryRoute(c.Ctx, &pb.QueryRouteRequest{Topic: Named("T")})
				if r.GetStatus().GetCode() == pb.Code_TOO_MANY_REQUESTS && strings.Contains(r.Status.Message, "user greedy") {
					refused.Add(1)
				}
			}()
		}
	}
	testutil.Eventually(b.t, "rejections", func() bool { return refused.Load() > 100 })
}

func waitsForARoute(b tenants) {
	c := b.sdk("modest", "m")
	var served atomic.Bool
	go func() {
		r, err := c.QueryRoute(c.Ctx, &pb.QueryRouteRequest{Topic: Named("Other")})
		served.Store(err == nil && r.Status.Code != pb.Code_TOO_MANY_REQUESTS)
	}()
	testutil.Eventually(b.t, "room for the call", func() bool { return served.Load() || b.heldBy("modest", "grpc_waiting_bytes") > 0 })
}
