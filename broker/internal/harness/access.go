package harness

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha1"
	"encoding/hex"
	"strings"
	"testing"
	"time"

	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// ACLSettings enable ACL 2.0, and isolate tenants as "peregrine security init" does.
// A user's password is its name followed by "-secret".
var ACLSettings = []string{"authenticationEnabled=true", "authorizationEnabled=true",
	"peregrine.listingsNeedUser=true", "cleanFileForciblyEnable=false",
	`initAuthenticationUser={"username":"root","password":"root-secret"}`}

const Denied = wire.ResponseNoPermission

// As connects as a user of AddUser.
func (b *Broker) As(user string) *Client { return DialAs(b.T, b.Addr, user, user+"-secret") }

func DialAs(t testing.TB, addr, user, password string) *Client {
	t.Helper()
	credentials := wire.Credentials{AccessKey: user, SecretKey: password}
	security := client.Security{Credentials: credentials, Network: testutil.NetworkOf(t)}
	conn, err := security.Dial(context.Background(), addr, wire.EncodingJSON)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return &Client{Conn: conn, T: t, Signer: wire.NewSigner(credentials)}
}

// AddUser creates or replaces a user, with entries like "Allow Topic:T Pub,Sub 10.0.0.0/8".
func (b *Broker) AddUser(name string, entries ...string) *Client {
	b.T.Helper()
	h := wire.UserRequestHeader{Username: name}
	b.Admin.ExpectReply(0, wire.RequestAuthDeleteUser, h, "")
	b.Admin.ExpectReply(0, wire.RequestAuthCreateUser, h, `{"password":"`+name+`-secret"}`)
	if len(entries) > 0 {
		b.Grant(name, entries...)
	}
	return b.As(name)
}

// Grant adds entries to the policy of a user; see AddUser for their form.
func (b *Broker) Grant(name string, entries ...string) {
	b.T.Helper()
	var policy wire.PolicyInfo
	for _, text := range entries {
		f := strings.Fields(text)
		policy.Entries = append(policy.Entries,
			wire.PolicyEntryInfo{Decision: f[0], Resource: f[1], Actions: strings.Split(f[2], ","), SourceIPs: f[3:]})
	}
	b.Admin.ExpectReply(0, wire.RequestAuthUpdateACL, wire.ACLRequestHeader{Subject: "User:" + name},
		string(wire.EncodeBody(wire.ACLInfo{Policies: []wire.PolicyInfo{policy}})))
}

// GRPCAs is DialGRPC with signed calls.
func (b *Broker) GRPCAs(id, user, password string, options ...rpc.DialOption) *GRPCClient {
	return b.GRPCAt(time.Now().UTC().Format("20060102T150405Z"), id, user, password, options...)
}

// GRPCAt is GRPCAs with the signed time. Without a user, the calls are not signed.
func (b *Broker) GRPCAt(dateTime, id, user, password string, options ...rpc.DialOption) *GRPCClient {
	c, mac := b.DialGRPC(id, options...), hmac.New(sha1.New, []byte(password))
	mac.Write([]byte(dateTime))
	if user != "" {
		c.Ctx = metadata.AppendToOutgoingContext(c.Ctx, "x-mq-date-time", dateTime, "authorization", "MQv2-HMAC-SHA1 Credential="+user+
			"//, SignedHeaders=x-mq-date-time, Signature="+strings.ToUpper(hex.EncodeToString(mac.Sum(nil))))
	}
	return c
}

func ExpectDenied(t *testing.T, cmd *wire.Command, remark string) {
	t.Helper()
	if wire.ResponseCode(cmd.Code) != Denied || !strings.Contains(string(cmd.Remark), remark) || len(cmd.Body) > 0 {
		t.Errorf("code %d %q with %d bytes, want a denial with %q", cmd.Code, cmd.Remark, len(cmd.Body), remark)
	}
}

func PullAs(group, topic string) *wire.PullMessageHeader {
	h := PullHeader(topic, 0, 0, "*")
	h.ConsumerGroup = []byte(group)
	return h
}

// OffsetOf returns the log offset in the response to a send.
func OffsetOf(t testing.TB, cmd *wire.Command) int64 {
	id, _ := cmd.GetExt("msgId")
	_, at, err := message.ParseOffsetMsgID(id)
	if err != nil {
		t.Fatal(err)
	}
	return int64(at)
}

func SendBackOf(group string, at int64, level int32) wire.ConsumerSendMsgBackRequestHeader {
	return wire.ConsumerSendMsgBackRequestHeader{Offset: at, Group: group, DelayLevel: level}
}

// Stored waits for n messages in queue 0 of a topic, and returns them.
func (b *Broker) Stored(topic string, n int) []message.View {
	b.Admin.Drain(topic, 0, 0, n)
	return Records(b.T, bytes.Clone(b.Admin.Pull(PullAs("admin", topic)).Body))
}
