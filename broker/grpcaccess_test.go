package broker

import (
	"bytes"
	"compress/gzip"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"peregrine/broker/front/frontend"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// blockingJob keeps the later jobs of its connection waiting.
type blockingJob struct{ release <-chan struct{} }

func (j blockingJob) Run(*frontend.Worker) frontend.Outcome {
	<-j.release
	return frontend.Outcome{}
}

func (blockingJob) End(*wire.Error) {}

// pauseJobs keeps the workers from the calls of the broker's gRPC connections, as a client can do
// by not reading its responses.
func (b *testBroker) pauseJobs() (resume func()) {
	release := make(chan struct{})
	for _, l := range b.front.Loops() {
		done := make(chan struct{})
		l.Post(frontend.TaskFunc(func() {
			defer close(done)
			for c := range l.Conns {
				if c.Port == frontend.PortGRPC {
					c.Submit(new(frontend.Request), blockingJob{release})
				}
			}
		}))
		<-done
	}
	resume = sync.OnceFunc(func() { close(release) })
	b.t.Cleanup(resume)
	return resume
}

func gzipped(m *pb.Message) *pb.Message {
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	w.Write(m.Body)
	w.Close()
	m.Body = packed.Bytes()
	m.SystemProperties.BodyEncoding = pb.Encoding_GZIP
	return m
}

// A client cannot keep a permission by making its calls wait for a worker.
func TestGRPCJudgesACallAgainOnItsWorker(t *testing.T) {
	t.Parallel()
	h := wire.UserRequestHeader{Username: "u"}
	for name, revoke := range map[string]func(*testBroker){
		"policy":   func(b *testBroker) { b.grant("u", "Deny Topic:T All", "Deny Group:New Sub") },
		"password": func(b *testBroker) { b.admin.expectReply(0, wire.RequestAuthUpdateUser, h, `{"password":"new"}`) },
	} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, With("peregrine.eventLoops=1"), WithACL())
			b.addUser("u", "Allow * All")
			b.admin.mustSend(sendHeader("T", 0, ""), []byte("first"))
			b.admin.drain("T", 0, 0, 1)
			b.admin.expectPop(popHeader("G", "T", 0), "first") // so that the next pop stays on the loop
			c := b.grpcAs("id", "u", "u-secret")
			telemetry, _ := c.settings(publishing("Other"))
			resume := b.pauseJobs()

			// Without a session, the receive needs a worker to create one.
			md, _ := metadata.FromOutgoingContext(c.ctx)
			md.Set("x-mq-client-id", "newcomer")
			statuses := map[string]chan *pb.Status{}
			begin := func(name string, call func() *pb.Status) {
				result := make(chan *pb.Status, 1)
				statuses[name] = result
				go func() { result <- call() }()
			}
			begin("receive", func() *pb.Status {
				status, _, _ := c.poll(metadata.NewOutgoingContext(c.ctx, md), receiveOf("T", "G"))
				return status
			})
			begin("compressed send", func() *pb.Status {
				response, _ := c.SendMessage(c.ctx, sendOf(gzipped(newMessage("T", "forbidden"))))
				return response.GetStatus()
			})
			begin("heartbeat", func() *pb.Status {
				response, _ := c.Heartbeat(c.ctx, &pb.HeartbeatRequest{Group: named("New")})
				return response.GetStatus()
			})
			_ = telemetry.Send(&pb.TelemetryCommand{Command: &pb.TelemetryCommand_Settings{Settings: subscribing("G", "T", "*")}})
			testutil.Eventually(t, "four calls behind the blocking job", func() bool { return b.Stats().Network.InFlight == 5 })

			revoke(b)
			b.admin.mustSend(sendHeader("T", 0, ""), []byte("secret"))
			b.admin.drain("T", 0, 0, 2)
			resume()
			for name, result := range statuses {
				if got := <-result; got.GetCode() != pb.Code_UNAUTHORIZED {
					t.Errorf("the %s got %v", name, got)
				}
			}
			if _, err := telemetry.Recv(); status.Code(err) != codes.Unauthenticated {
				t.Errorf("the settings got %v", err)
			}
			b.admin.expectPop(popHeader("G", "T", 0), "secret")
		})
	}
}

// A consumer that has lost its permission cannot acknowledge. Its open Telemetry stream must not
// keep its messages, and with them a FIFO queue, from the others for hours.
func TestGRPCRevocationEndsRenewal(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	header := func(user string) wire.UserRequestHeader { return wire.UserRequestHeader{Username: user} }
	revocations := map[string]func(user string){
		"group":   func(user string) { b.grant(user, "Deny Group:"+user+" Sub") },
		"topic":   func(user string) { b.grant(user, "Deny Topic:T Sub") },
		"deleted": func(user string) { b.admin.expectReply(0, wire.RequestAuthDeleteUser, header(user), "") },
		"password": func(user string) {
			b.admin.expectReply(0, wire.RequestAuthUpdateUser, header(user), `{"password":"new"}`)
		},
	}
	b.admin.mustSend(sendHeader("T", 0, "UNIQ_KEY\x01m\x02"), []byte("m"))
	take := func(user string) (*grpcClient, []*pb.Message) {
		b.addUser(user, "Allow * Sub")
		c, r := b.grpcAs("id", user, user+"-secret"), receiveOf("T", user)
		r.AutoRenew = true
		c.settings(subscribing(user, "T", "*"))
		return c, c.expectIDs(r, "m#1")
	}
	permitted, kept := take("permitted")
	for user, revoke := range revocations {
		take(user)
		revoke(user)
	}
	other := b.grpcAs("other", "root", "root-secret")
	for user := range revocations {
		other.expectIDs(receiveOf("T", user), "m#1")
	}
	expect(permitted, pb.Code_OK, permitted.ChangeInvisibleDuration, changeOf("permitted", kept[0], time.Hour))
}

// A call is authenticated at its headers, and a client can send the request much later.
func TestGRPCJudgesACallAgainAtItsRequest(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.addUser("u", "Allow Topic:T Pub")
	c := b.grpcAs("id", "u", "u-secret")
	late, err := c.conn.NewStream(c.ctx, &rpc.StreamDesc{}, "/apache.rocketmq.v2.MessagingService/SendMessage")
	if err != nil {
		t.Fatal(err)
	}
	c.send(newMessage("T", "early")) // so the broker has read the headers before it
	b.admin.mustCall(wire.RequestAuthDeleteUser, wire.UserRequestHeader{Username: "u"}, "")

	request := sendOf(newMessage("T", "late"))
	var response pb.SendMessageResponse
	_ = late.SendMsg(request) // RecvMsg has the error
	if err := late.RecvMsg(&response); err != nil {
		t.Fatal(err)
	}
	checkStatus(t, request, response.Status, pb.Code_UNAUTHORIZED)
}
