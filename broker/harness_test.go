package broker

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"peregrine/broker/internal/brokertest"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

func TestMain(m *testing.M) {
	// gnet's pool library starts two goroutines on import, and its workers idle for seconds before
	// they exit.
	goleak.VerifyTestMain(m,
		goleak.IgnoreTopFunction("github.com/panjf2000/ants/v2.(*goWorker).run.func1"),
		goleak.IgnoreTopFunction("github.com/panjf2000/ants/v2.(*poolCommon).purgeStaleWorkers"),
		goleak.IgnoreTopFunction("github.com/panjf2000/ants/v2.(*poolCommon).ticktock"))
}

// testLog writes a broker's warnings into the test's log.
type testLog struct{ t testing.TB }

func (l testLog) Write(line []byte) (int, error) {
	l.t.Logf("%s", strings.TrimRight(string(line), "\n"))
	return len(line), nil
}

// testClient is a connection whose errors fail the test. Unlike Conn.Do, it treats an unexpected
// frame as an error.
type testClient struct {
	*client.Conn
	t      testing.TB
	opaque int32        // of the last request
	signer *wire.Signer // if set, write signs its frame
}

func dial(t testing.TB, addr string, enc wire.Encoding) *testClient {
	t.Helper()
	conn, err := client.Dial(addr, enc, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return &testClient{Conn: conn, t: t}
}

func (c *testClient) receive() *wire.Command {
	c.t.Helper()
	cmd, err := c.ReadCommand(20 * time.Second)
	if err != nil {
		c.t.Fatalf("no response: %v", err)
	}
	return cmd
}

func (c *testClient) write(b []byte) {
	c.t.Helper()
	if c.signer != nil {
		b, _ = c.signer.AppendSigned(nil, b)
	}
	if err := c.WriteRaw(b, time.Minute); err != nil {
		c.t.Fatal(err)
	}
}

func (c *testClient) next() int32 {
	c.opaque = c.NextOpaque()
	return c.opaque
}

// call sends a request and waits for its response.
func (c *testClient) call(code wire.RequestCode, header any, body []byte) *wire.Command {
	c.t.Helper()
	c.write(wire.AppendRequest(nil, c.Encoding, code, c.next(), 0, wire.LanguageGo, wire.Version, header, body))
	cmd := c.receive()
	if cmd.Opaque != c.opaque || !cmd.IsResponse() || cmd.Encoding != c.Encoding {
		c.t.Fatalf("request %d: response with opaque %d instead of %d, response %v, encoding %v",
			code, cmd.Opaque, c.opaque, cmd.IsResponse(), cmd.Encoding)
	}
	return cmd
}

// trySend is send for goroutines that must not call t.Fatal.
func (c *testClient) trySend(h *wire.SendMessageHeader, body []byte) (*wire.Command, error) {
	var err error
	if c.opaque, err = c.WriteRequest(client.Send(h, body), 0); err != nil {
		return nil, err
	}
	return c.ReadCommand(20 * time.Second)
}

func (c *testClient) send(h *wire.SendMessageHeader, body []byte) *wire.Command {
	c.t.Helper()
	cmd, err := c.trySend(h, body)
	if err != nil {
		c.t.Fatal(err)
	}
	if cmd.Opaque != c.opaque {
		c.t.Fatalf("send: response with opaque %d instead of %d", cmd.Opaque, c.opaque)
	}
	return cmd
}

func (c *testClient) mustSend(h *wire.SendMessageHeader, body []byte) *wire.Command {
	c.t.Helper()
	cmd := c.send(h, body)
	if wire.ResponseCode(cmd.Code) != wire.ResponseSuccess {
		c.t.Fatalf("send to %s: code %d %s", h.Topic, cmd.Code, cmd.Remark)
	}
	return cmd
}

func (c *testClient) pull(h *wire.PullMessageHeader) *wire.Command {
	c.t.Helper()
	c.write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, c.next(), h))
	return c.receive()
}

// records parses the records of a pull's response.
func records(t testing.TB, body []byte) []message.View {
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

// drain pulls n messages, starting at an offset.
func (c *testClient) drain(topic string, queueID int32, from int64, n int) (bodies []string) {
	c.t.Helper()
	deadline := time.Now().Add(20 * time.Second)
	for len(bodies) < n {
		if time.Now().After(deadline) {
			c.t.Fatalf("%s queue %d: got %d of %d messages", topic, queueID, len(bodies), n)
		}
		h := pullHeader(topic, queueID, from, "*")
		h.SysFlag |= wire.PullSysFlagSuspend
		h.SuspendTimeoutMillis = 1000
		cmd := c.pull(h)
		switch wire.ResponseCode(cmd.Code) {
		case wire.ResponseSuccess:
			for _, v := range records(c.t, cmd.Body) {
				if int64(v.QueueOffset) != from {
					c.t.Fatalf("%s queue %d: offset %d, want %d", topic, queueID, v.QueueOffset, from)
				}
				bodies = append(bodies, string(v.Body))
				from++
			}
		case wire.ResponsePullNotFound:
		default:
			c.t.Fatalf("pull: code %d %s", cmd.Code, cmd.Remark)
		}
	}
	return bodies
}

// createTopic creates a topic with n queues.
func (c *testClient) createTopic(topic string, n int32) {
	c.t.Helper()
	cmd := c.call(wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: topic, DefaultTopic: "TBW102",
		ReadQueueNums: n, WriteQueueNums: n, Perm: 6, TopicFilterType: "SINGLE_TAG"}, nil)
	if cmd.Code != 0 {
		c.t.Fatalf("create %s: %d %s", topic, cmd.Code, cmd.Remark)
	}
}

// shapes runs a test with one and with four event loops and shards, because the defaults on a
// 2-core machine hide races.
func shapes(t *testing.T, run func(t *testing.T, settings ...string)) {
	for _, n := range []int{1, 4} {
		t.Run(fmt.Sprintf("%d loops and shards", n), func(t *testing.T) {
			run(t, fmt.Sprintf("peregrine.eventLoops=%d", n), fmt.Sprintf("peregrine.reputShards=%d", n))
		})
	}
}

func newRand(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, seed)) }

var sendHeader, pullHeader = brokertest.SendHeader, brokertest.PullHeader

func now() message.Millis { return message.Millis(time.Now().UnixMilli()) }

// offsetOf returns the log offset of a message, once it is in its queue.
func (b *testBroker) offsetOf(topic string, id message.QueueID, offset message.QueueOffset) int64 {
	b.t.Helper()
	q := b.store.Queue(topic, id)
	testutil.Eventually(b.t, "dispatch", func() bool { return q.Max() > offset })
	u, err := q.UnitAt(offset)
	if err != nil {
		b.t.Fatal(err)
	}
	return int64(u.Phy)
}

// messageBytes returns the size of the records in the log, without those of the state log.
func (b *testBroker) messageBytes() (n int64) {
	for r := b.store.Records(b.store.MinPhy()); r.Next(b.store.Wrote()); {
		if string(r.View.Topic) != message.StateLogTopic {
			n += int64(r.View.Size)
		}
	}
	return n
}

type discardedFile struct{}

func (discardedFile) Load(func([]byte) error) ([]byte, error) { return nil, nil }
func (discardedFile) Save([]byte) error                       { return nil }
