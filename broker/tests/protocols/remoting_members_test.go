package protocols

import (
	"fmt"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// A lock is released at once by an unlock or a closed connection, but not by silence.
func TestQueueLocksChangeHandsAtOnce(t *testing.T) {
	VirtualShapes(t, func(t *testing.T, settings ...string) {
		b := Start(t, InDir(t.TempDir()), With(settings...), With(SmallFiles, "peregrine.releaseLocksOnClose=true"))
		one, two := Dial(t, b.Addr, wire.EncodingJSON), Dial(t, b.Addr, wire.EncodingJSON)
		one.CreateTopic("T", 8)
		var queues []string
		for i := range 8 {
			queues = append(queues, fmt.Sprintf(`{"brokerName":"test","queueId":%d,"topic":"T"}`, i))
		}
		body := func(id string) []byte {
			return []byte(`{"clientId":"` + id + `","consumerGroup":"g","mqSet":[` + strings.Join(queues, ",") + `]}`)
		}
		lock := func(c *Client, id string) int {
			cmd := c.Call(wire.RequestLockBatchMQ, nil, body(id))
			if cmd.Code != 0 {
				t.Fatalf("%d %s", cmd.Code, cmd.Remark)
			}
			return strings.Count(string(cmd.Body), "queueId")
		}
		if n := lock(one, "one"); n != 8 {
			t.Fatalf("one got %d of 8", n)
		}
		for range 3 {
			if n := lock(two, "two"); n != 0 {
				t.Fatalf("two got %d queues of one", n)
			}
		}
		one.Close()
		closed := time.Now()
		testutil.Eventually(t, "the locks", func() bool { return lock(two, "two") == 8 })
		if took := time.Since(closed); took > 100*time.Millisecond {
			t.Errorf("two waited %v after the connection was closed", took)
		}
		three := Dial(t, b.Addr, wire.EncodingJSON)
		if n := lock(three, "three"); n != 0 {
			t.Fatalf("three got %d queues of two", n)
		}
		if cmd := two.Call(wire.RequestUnlockBatchMQ, nil, body("two")); cmd.Code != 0 {
			t.Fatalf("%d %s", cmd.Code, cmd.Remark)
		}
		if n := lock(three, "three"); n != 8 {
			t.Errorf("three got %d of 8 at the first try after the unlock", n)
		}
	})
}

// A client with an unknown language is served normally, in both encodings.
func TestEveryLanguageIsServed(t *testing.T) {
	b := Start(t, With(SmallFiles))
	Dial(t, b.Addr, wire.EncodingJSON).CreateTopic("T", 1)
	sent := int64(0)
	for _, enc := range []wire.Encoding{wire.EncodingJSON, wire.EncodingBinary} {
		for _, language := range []wire.Language{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 99, 255} {
			c := Dial(t, b.Addr, enc)
			id := fmt.Sprintf("%v-%d", enc, language)
			ask := func(code wire.RequestCode, header any, body []byte) *wire.Command {
				c.Write(wire.AppendRequest(nil, enc, code, c.Next(), 0, language, wire.Version, header, body))
				for {
					if cmd := c.Receive(); cmd.IsResponse() {
						if cmd.Code != 0 || cmd.Opaque != c.Opaque {
							t.Fatalf("%s, code %d: %d %s", id, code, cmd.Code, cmd.Remark)
						}
						return cmd
					}
				}
			}
			ask(wire.RequestHeartBeat, nil, []byte(`{"clientID":"`+id+
				`","producerDataSet":[{"groupName":"p"}],"consumerDataSet":[{"groupName":"g","consumeType":"CONSUME_PASSIVELY",`+
				`"messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_LAST_OFFSET","subscriptionDataSet":[{"topic":"T",`+
				`"subString":"*","subVersion":1}]}]}`))
			list := ask(wire.RequestGetConsumerConnectionList, wire.ConsumerGroupRequestHeader{ConsumerGroup: "g"}, nil)
			if !strings.Contains(string(list.Body), `"clientId":"`+id+`"`) {
				t.Errorf("%s is not in %s", id, list.Body)
			}
			ask(wire.RequestSendMessageV2, struct {
				Group    string `wire:"a"`
				Topic    string `wire:"b"`
				Template string `wire:"c"`
				Queues   int32  `wire:"d"`
				QueueID  int32  `wire:"e"`
				SysFlag  int32  `wire:"f"`
				Born     int64  `wire:"g"`
				Flag     int32  `wire:"h"`
			}{"p", "T", "TBW102", 4, 0, 0, 1, 0}, []byte(id))
			if got := c.Drain("T", 0, sent, 1); got[0] != id {
				t.Errorf("%s gets %q", id, got[0])
			}
			sent++
			c.Close()
		}
	}
	// An unknown language name.
	c := Dial(t, b.Addr, wire.EncodingJSON)
	header := `{"code":30,"extFields":{"topic":"T","queueId":"0"},"flag":0,"language":"KLINGON","opaque":7,"version":1}`
	c.Write(append([]byte{0, 0, 0, byte(4 + len(header)), 0, 0, 0, byte(len(header))}, header...))
	if cmd := c.Receive(); cmd.Code != 0 || cmd.Opaque != 7 {
		t.Errorf("%d %s", cmd.Code, cmd.Remark)
	}
}

// The C++ client sends the message model as a number, and 0 is BROADCASTING.
func TestBroadcastingIsRecognizedInEverySpelling(t *testing.T) {
	t.Parallel()
	_, c := Start(t).ConnectWithTopic()
	c.MustCall(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName":"G","consumeBroadcastEnable":false}`)
	for _, model := range []string{`"BROADCASTING"`, `"BroadCasting"`, `0`} {
		c.Request(wire.RequestHeartBeat, []byte(`{"clientID":"c","consumerDataSet":[{"groupName":"G","messageModel":`+model+
			`,"subscriptionDataSet":[{"topic":"T","subString":"*"}]}]}`))
		pull := PullAs("G", "T")
		pull.SysFlag = 0
		testutil.Equal(t, "the code of a pull with the model "+model, wire.ResponseCode(c.Pull(pull).Code), wire.ResponseNoPermission)
	}
}

func TestAConsumerWithoutAClientIDIsRejected(t *testing.T) {
	t.Parallel()
	response := Start(t).Connect().Call(wire.RequestHeartBeat, nil, []byte(`{"consumerDataSet":[{"groupName":"G"}]}`))
	ExpectRemark(t, response, wire.ResponseSystemError, "clientID")
}
