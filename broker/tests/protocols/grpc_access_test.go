package protocols

import (
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"

	. "peregrine/broker/internal/harness"
	"peregrine/wire"
)

// A consumer that has lost its permission cannot acknowledge. Its open Telemetry stream must not
// keep its messages, and with them a FIFO queue, from the others for hours.
func TestGRPCRevocationEndsRenewal(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	header := func(user string) wire.UserRequestHeader { return wire.UserRequestHeader{Username: user} }
	revocations := map[string]func(user string){
		"group":   func(user string) { b.Grant(user, "Deny Group:"+user+" Sub") },
		"topic":   func(user string) { b.Grant(user, "Deny Topic:T Sub") },
		"deleted": func(user string) { b.Admin.ExpectReply(0, wire.RequestAuthDeleteUser, header(user), "") },
		"password": func(user string) {
			b.Admin.ExpectReply(0, wire.RequestAuthUpdateUser, header(user), `{"password":"new"}`)
		},
	}
	b.Admin.MustSend(SendHeader("T", 0, "UNIQ_KEY\x01m\x02"), []byte("m"))
	take := func(user string) (*GRPCClient, []*pb.Message) {
		b.AddUser(user, "Allow * Sub")
		c, r := b.GRPCAs("id", user, user+"-secret"), ReceiveOf("T", user)
		r.AutoRenew = true
		c.Settings(Subscribing(user, "T", "*"))
		return c, c.ExpectIDs(r, "m#1")
	}
	permitted, kept := take("permitted")
	for user, revoke := range revocations {
		take(user)
		revoke(user)
	}
	other := b.GRPCAs("other", "root", "root-secret")
	for user := range revocations {
		other.ExpectIDs(ReceiveOf("T", user), "m#1")
	}
	Expect(permitted, pb.Code_OK, permitted.ChangeInvisibleDuration, ChangeOf("permitted", kept[0], time.Hour))
}

// A call is authenticated at its headers, and a client can send the request much later.
func TestGRPCJudgesACallAgainAtItsRequest(t *testing.T) {
	t.Parallel()
	b := Start(t, WithACL())
	b.AddUser("u", "Allow Topic:T Pub")
	c := b.GRPCAs("id", "u", "u-secret")
	late, err := c.Conn.NewStream(c.Ctx, &rpc.StreamDesc{}, "/apache.rocketmq.v2.MessagingService/SendMessage")
	if err != nil {
		t.Fatal(err)
	}
	c.Send(NewMessage("T", "early")) // so the broker has read the headers before it
	b.Admin.MustCall(wire.RequestAuthDeleteUser, wire.UserRequestHeader{Username: "u"}, "")

	request := SendOf(NewMessage("T", "late"))
	var response pb.SendMessageResponse
	_ = late.SendMsg(request) // RecvMsg has the error
	if err := late.RecvMsg(&response); err != nil {
		t.Fatal(err)
	}
	CheckStatus(t, request, response.Status, pb.Code_UNAUTHORIZED)
}
