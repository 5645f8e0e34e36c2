package harness

import (
	"context"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// Client is a connection whose errors fail the test. Unlike Conn.Do, it treats an unexpected
// frame as an error.
type Client struct {
	*client.Conn
	T      testing.TB
	Opaque int32        // of the last request
	Signer *wire.Signer // if set, Write signs its frame
}

func Dial(t testing.TB, addr string, enc wire.Encoding) *Client {
	t.Helper()
	conn, err := client.Security{Network: testutil.NetworkOf(t)}.Dial(context.Background(), addr, enc)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return &Client{Conn: conn, T: t}
}

func (c *Client) Receive() *wire.Command {
	c.T.Helper()
	cmd, err := c.ReadCommand(20 * time.Second)
	if err != nil {
		c.T.Fatalf("no response: %v", err)
	}
	return cmd
}

func (c *Client) Write(b []byte) {
	c.T.Helper()
	if c.Signer != nil {
		b, _ = c.Signer.AppendSigned(nil, b)
	}
	if err := c.WriteRaw(b, time.Minute); err != nil {
		c.T.Fatal(err)
	}
}

// Next returns the opaque for a new request.
func (c *Client) Next() int32 {
	c.Opaque = c.NextOpaque()
	return c.Opaque
}

// Call sends a request and waits for its response.
func (c *Client) Call(code wire.RequestCode, header any, body []byte) *wire.Command {
	c.T.Helper()
	c.Write(wire.AppendRequest(nil, c.Encoding, code, c.Next(), 0, wire.LanguageGo, wire.Version, header, body))
	cmd := c.Receive()
	if cmd.Opaque != c.Opaque || !cmd.IsResponse() || cmd.Encoding != c.Encoding {
		c.T.Fatalf("request %d: response with opaque %d instead of %d, response %v, encoding %v",
			code, cmd.Opaque, c.Opaque, cmd.IsResponse(), cmd.Encoding)
	}
	return cmd
}

// TrySend is Send for goroutines that must not call t.Fatal.
func (c *Client) TrySend(h *wire.SendMessageHeader, body []byte) (*wire.Command, error) {
	var err error
	if c.Opaque, err = c.WriteRequest(client.Send(h, body), 0); err != nil {
		return nil, err
	}
	return c.ReadCommand(20 * time.Second)
}

func (c *Client) Send(h *wire.SendMessageHeader, body []byte) *wire.Command {
	c.T.Helper()
	cmd, err := c.TrySend(h, body)
	if err != nil {
		c.T.Fatal(err)
	}
	if cmd.Opaque != c.Opaque {
		c.T.Fatalf("send: response with opaque %d instead of %d", cmd.Opaque, c.Opaque)
	}
	return cmd
}

func (c *Client) MustSend(h *wire.SendMessageHeader, body []byte) *wire.Command {
	c.T.Helper()
	cmd := c.Send(h, body)
	if wire.ResponseCode(cmd.Code) != wire.ResponseSuccess {
		c.T.Fatalf("send to %s: code %d %s", h.Topic, cmd.Code, cmd.Remark)
	}
	return cmd
}

func (c *Client) Pull(h *wire.PullMessageHeader) *wire.Command {
	c.T.Helper()
	c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, c.Next(), h))
	// If the connection is a member of a group, the broker may at any moment tell it that another
	// member has joined or left.
	for {
		cmd := c.Receive()
		if cmd.IsResponse() || wire.RequestCode(cmd.Code) != wire.RequestNotifyConsumerIDsChanged {
			return cmd
		}
	}
}

// Records parses the records of a pull's response.
func Records(t testing.TB, body []byte) []message.View {
	t.Helper()
	var views []message.View
	for len(body) > 0 {
		var v message.View
		if err := message.ParseView(body, &v); err != nil {
			t.Fatal(err)
		}
		if !v.CheckCRC() {
			t.Fatalf("record at %d: wrong CRC", v.PhyOffset)
		}
		views = append(views, v)
		body = body[v.Size:]
	}
	return views
}

// Drain pulls n messages, starting at an offset.
func (c *Client) Drain(topic string, queueID int32, from int64, n int) (bodies []string) {
	c.T.Helper()
	deadline := time.Now().Add(20 * time.Second)
	for len(bodies) < n {
		if time.Now().After(deadline) {
			c.T.Fatalf("%s queue %d: got %d of %d messages", topic, queueID, len(bodies), n)
		}
		h := PullHeader(topic, queueID, from, "*")
		h.SysFlag |= wire.PullSysFlagSuspend
		h.SuspendTimeoutMillis = 1000
		cmd := c.Pull(h)
		switch wire.ResponseCode(cmd.Code) {
		case wire.ResponseSuccess:
			for _, v := range Records(c.T, cmd.Body) {
				if int64(v.QueueOffset) != from {
					c.T.Fatalf("%s queue %d: offset %d, want %d", topic, queueID, v.QueueOffset, from)
				}
				bodies = append(bodies, string(v.Body))
				from++
			}
		case wire.ResponsePullNotFound:
		default:
			c.T.Fatalf("pull: code %d %s", cmd.Code, cmd.Remark)
		}
	}
	return bodies
}

// CreateTopic creates a topic with n queues.
func (c *Client) CreateTopic(topic string, n int32) {
	c.T.Helper()
	cmd := c.Call(wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: topic, DefaultTopic: "TBW102",
		ReadQueueNums: n, WriteQueueNums: n, Perm: 6, TopicFilterType: "SINGLE_TAG"}, nil)
	if cmd.Code != 0 {
		c.T.Fatalf("create %s: %d %s", topic, cmd.Code, cmd.Remark)
	}
}

func NewRand(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, seed)) }

var SendHeader, PullHeader = brokertest.SendHeader, brokertest.PullHeader

func Now() message.Millis { return message.Millis(time.Now().UnixMilli()) }

func (c *Client) ExpectReply(want wire.ResponseCode, code wire.RequestCode, header any, body string) *wire.Command {
	c.T.Helper()
	cmd := c.Call(code, header, []byte(body))
	if wire.ResponseCode(cmd.Code) != want {
		c.T.Fatalf("request %d %+v: code %d (%s), want %d", code, header, cmd.Code, cmd.Remark, want)
	}
	return cmd
}

func (c *Client) ExpectCode(want wire.ResponseCode) *wire.Command {
	c.T.Helper()
	cmd := c.Receive()
	if wire.ResponseCode(cmd.Code) != want {
		c.T.Fatalf("code %d %s, want %d", cmd.Code, cmd.Remark, want)
	}
	return cmd
}

// MustCall skips the broker's own requests.
func (c *Client) MustCall(code wire.RequestCode, header any, body string) *wire.Command {
	c.T.Helper()
	cmd, err := c.Do(client.Request{Code: code, Header: header, Body: []byte(body)}, WaitMax)
	if err != nil || cmd.Code != 0 {
		c.T.Fatalf("request %d: %v, %+v", code, err, cmd)
	}
	return cmd
}

func ExpectRemark(t *testing.T, cmd *wire.Command, code wire.ResponseCode, part string) {
	t.Helper()
	if wire.ResponseCode(cmd.Code) != code || !strings.Contains(string(cmd.Remark), part) {
		t.Errorf("code %d %s, want %d with %q", cmd.Code, cmd.Remark, code, part)
	}
}
