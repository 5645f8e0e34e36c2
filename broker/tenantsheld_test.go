package broker

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/front/frontend"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// This file has the rows of sharedLimits for what connections and requests hold.

func longPollOf(group, topic string) []byte {
	h := pullAs(group, topic)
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

func frameWith(code wire.RequestCode, fields map[string]string, body string) []byte {
	header, _ := json.Marshal(map[string]any{"code": code, "opaque": 1, "version": wire.Version, "extFields": fields})
	frame := binary.BigEndian.AppendUint32(nil, uint32(4+len(header)+len(body)))
	frame = binary.BigEndian.AppendUint32(frame, uint32(len(header)))
	return append(append(frame, header...), body...)
}

func maxOffsetOf(topic string, padding int) []byte {
	return frameWith(wire.RequestGetMaxOffset, map[string]string{"topic": topic, "queueId": "0"}, strings.Repeat("x", padding))
}

// login returns a connection that has authenticated.
func (b tenants) login(user, topic string) *testClient {
	c := b.as(user)
	c.write(maxOffsetOf(topic, 0))
	c.expectCode(wire.ResponseSuccess)
	return c
}

func sends(b tenants) { b.modest().mustSend(sendHeader("Other", 0, ""), make([]byte, 300_000)) }

func exhaustHeldPulls(b tenants) {
	for i := range 120 {
		b.greedy().write(longPollOf(fmt.Sprint("greedy-", i), "T"))
	}
	b.awaitRejection(wire.CauseHeldPulls)
}

func holdsPulls(b tenants) {
	c := b.modest()
	for range 10 {
		c.write(longPollOf("modest-g", "Other"))
	}
	c.write(wire.AppendSendRequestV2(nil, c.Encoding, 2, wire.FlagOneway, sendHeader("Other", 0, ""), []byte("x")))
	for range 10 {
		c.expectCode(wire.ResponseSuccess)
	}
}

func exhaustConnections(b tenants) {
	for range 64*7/8 - 1 { // the admin has one
		b.login("greedy", "T")
	}
	c := b.greedy()
	c.write(maxOffsetOf("T", 0))
	expectRemark(b.t, c.receive(), wire.ResponseSystemBusy, "peregrine.maxConnections); user greedy")
}

func connectsOften(b tenants) {
	var conns []*testClient
	for range 20 {
		conns = append(conns, b.login("modest", "Other"))
	}
	for _, c := range conns {
		c.mustSend(sendHeader("Other", 0, ""), []byte("x"))
	}
}

// The frame of modest is the largest and has stalled longest.
func exhaustInbound(b tenants) {
	c := b.login("modest", "Other")
	frame, _ := c.signer.AppendSigned(nil, maxOffsetOf("Other", 200_000))
	c.signer = nil
	c.write(frame[:100_000])
	for range 80 {
		_ = b.login("greedy", "T").WriteRaw(maxOffsetOf("T", 60_000)[:50_000], 0)
	}
	testutil.Eventually(b.t, "an eviction", func() bool { return b.evicted() > 0 })
	c.write(frame[100_000:])
	c.expectCode(wire.ResponseSuccess)
}

func exhaustOutbound(b tenants) {
	b.greedy().mustSend(sendHeader("T", 0, ""), make([]byte, 4<<20))
	for i := range 30 {
		c := b.greedy()
		for range 4 {
			c.write(longPollOf(fmt.Sprint("greedy-", i), "T"))
		}
	}
	testutil.Eventually(b.t, "an eviction", func() bool { return b.evicted() > 0 })
}

func pullsALargeMessage(b tenants) {
	c := b.modest()
	c.mustSend(sendHeader("Other", 0, ""), make([]byte, 1<<20))
	c.write(longPollOf("modest-g", "Other"))
	c.expectCode(wire.ResponseSuccess)
}

// blockWorkers gives each connection of an account a job that takes until release.
func (b tenants) blockWorkers(id account.ID) (release func()) {
	released, done := make(chan struct{}), make(chan struct{})
	l := b.front.Loops()[0]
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
	var conns []*testClient
	for range 300 {
		conns = append(conns, b.login("greedy", "T"))
	}
	b.blockWorkers(account.User("greedy"))
	for i, c := range conns {
		h := popHeader(fmt.Sprint("greedy-", i), "T", 0)
		h.ExpType = "SQL92"
		h.Exp = strings.Repeat("a=1 OR ", 999) + fmt.Sprint("a=", i)
		c.write(requestFrame(wire.RequestPopMessage, h, nil))
		c.write(maxOffsetOf("T", 2000))
	}
	b.awaitRejection(wire.CauseControlQueue)
}

func usesAWorker(b tenants) {
	c := b.modest()
	c.write(maxOffsetOf("Other", 50_000))
	c.expectCode(wire.ResponseSuccess)
}

func filteredPull(group, topic, expression string) []byte {
	h := sqlPull(pullHeader(topic, 0, 0, expression))
	h.ConsumerGroup = []byte(group)
	return wire.AppendPullRequest(nil, wire.EncodingJSON, wire.RequestPullMessage, 1, h)
}

// The first units have left the queue's ring, and their file hangs.
func exhaustColdReaders(b tenants) {
	const count = 9000
	send, _ := b.admin.signer.AppendSigned(nil, onewaySend("T", "x"))
	_ = b.admin.WriteRaw(bytes.Repeat(send, count), 0)
	b.offsetOf("T", 0, count-1)
	b.Disk.(*faultfs.FS).Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/consumequeue/T/0/*", Gate: newGate(b.t)})
	for i := range 300 {
		c := b.greedy()
		for range 4 {
			c.write(filteredPull(fmt.Sprint("greedy-", i%10), "T", "a=1"))
		}
	}
	b.awaitRejection(wire.CauseColdReads)
}

func pullsWithAFilter(b tenants) {
	c := b.modest()
	c.mustSend(sendHeader("Other", 0, "a\x011\x02"), []byte("x"))
	b.offsetOf("Other", 0, 0)
	c.write(filteredPull("modest-g", "Other", "a=1"))
	c.expectCode(wire.ResponseSuccess)
}

// replyToSelf registers a producer, and sends it a reply. It returns the next frame.
func (b tenants) replyToSelf(user, topic, id string) *wire.Command {
	c := b.as(user)
	c.expectReply(0, wire.RequestHeartBeat, nil, `{"clientID":"`+id+`","producerDataSet":[{"groupName":"`+id+`"}]}`)
	fields := map[string]string{"a": id, "b": topic, "c": "TBW102", "d": "1", "e": "0", "f": "0", "g": "1", "h": "0",
		"i": "REPLY_TO_CLIENT\x01" + id + "\x02"}
	c.write(frameWith(wire.RequestSendReplyMessageV2, fields, strings.Repeat("x", 50_000)))
	return c.receive()
}

func exhaustRelay(b tenants) {
	for i := range 100 {
		if cmd := b.replyToSelf("greedy", "T", fmt.Sprint("greedy-", i)); cmd.IsResponse() {
			expectRemark(b.t, cmd, wire.ResponseSystemBusy, "share of the pending calls to clients")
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

func (b tenants) sdk(user, id string) *grpcClient { return b.grpcAs(id, user, user+"-secret") }

func exhaustSessions(b tenants) {
	beat := func(c *grpcClient) { expect(c, pb.Code_OK, c.Heartbeat, &pb.HeartbeatRequest{}) }
	beat(b.sdk("modest", "only"))
	for i := range 40 {
		beat(b.sdk("greedy", fmt.Sprint(i)))
	}
	if held := b.heldBy("greedy", "grpc_sessions"); held != 7 {
		b.t.Fatalf("%d sessions", held)
	}
}

func exhaustHalves(b tenants) {
	b.addTopic("modest-tx", "TRANSACTION", 1)
	b.addTopic("greedy-tx", "TRANSACTION", 1)
	b.sdk("modest", "m").send(newMessage("modest-tx", "x", asHalf))
	c := b.sdk("greedy", "g")
	for i := range 300 {
		c.send(newMessage("greedy-tx", fmt.Sprint(i), asHalf))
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
func (c *testClient) isAccepted(request []byte, topic string) bool {
	c.write(request)
	c.write(maxOffsetOf(topic, 0))
	return wire.ResponseCode(c.receive().Code) == wire.ResponseSuccess
}

func sendFrameTo(topic string) []byte {
	return wire.AppendSendRequestV2(nil, wire.EncodingJSON, 2, 0, sendHeader(topic, 0, ""), []byte("x"))
}

// repeatUntilRefused sends a request on one new connection of greedy after another.
func (b tenants) repeatUntilRefused(request []byte) {
	for i := range 300 {
		if !b.greedy().isAccepted(request, "T") && i > 0 {
			return
		}
	}
	b.t.Fatal("all requests were accepted")
}

func exhaustGate(b tenants) {
	b.Disk.(*faultfs.FS).Inject(faultfs.Fault{Op: logSyncs, Path: firstFile, Gate: newGate(b.t)})
	b.repeatUntilRefused(sendFrameTo("T"))
	b.awaitRejection(wire.CausePendingAcks)
}

func waitsForTheGate(b tenants) {
	if !b.modest().isAccepted(sendFrameTo("Other"), "Other") {
		b.t.Error("the send was refused")
	}
}

// silentServer returns the address of a port that accepts connections and reads nothing.
func silentServer(t *testing.T) func() []string {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	context.AfterFunc(t.Context(), func() { ln.Close() })
	return func() []string { return []string{ln.Addr().String()} }
}

func assignmentOf(group, topic string) []byte {
	return requestFrame(wire.RequestQueryAssignment, nil,
		[]byte(`{"topic":"`+topic+`","consumerGroup":"`+group+`","clientId":"c","strategyName":"AVG","messageModel":"CLUSTERING"}`))
}

func exhaustAssignments(b tenants) { b.repeatUntilRefused(assignmentOf("greedy-g", "T")) }

func waitsForAnAssignment(b tenants) {
	if !b.modest().isAccepted(assignmentOf("modest-g", "Other"), "Other") {
		b.t.Error("the query was refused")
	}
}

func exhaustWaitingCalls(b tenants) {
	var refused atomic.Int64
	for i := range 20 {
		c := b.sdk("greedy", fmt.Sprint(i))
		for range 10 {
			go func() {
				r, _ := c.QueryRoute(c.ctx, &pb.QueryRouteRequest{Topic: named("T")})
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
		r, err := c.QueryRoute(c.ctx, &pb.QueryRouteRequest{Topic: named("Other")})
		served.Store(err == nil && r.Status.Code != pb.Code_TOO_MANY_REQUESTS)
	}()
	testutil.Eventually(b.t, "room for the call", func() bool { return served.Load() || b.heldBy("modest", "grpc_waiting_bytes") > 0 })
}
