package protocols

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func awaitBacklog(t *testing.T, c *Client, want string) {
	t.Helper()
	var items []string
	defer func() {
		if t.Failed() {
			t.Log("the last backlog:", items)
		}
	}()
	testutil.Eventually(t, "the backlog "+want, func() bool {
		var backlog wire.Backlog
		err := json.Unmarshal(c.Call(wire.RequestGetBacklog, nil, nil).Body, &backlog)
		items = nil
		for _, item := range backlog.Items {
			items = append(items, fmt.Sprint(item.Kind, " ", item.Topic, "@", item.Group, " ", item.Count))
		}
		slices.Sort(items)
		return err == nil && strings.Join(items, ", ") == want
	})
}

func TestBacklogFollowsAMessage(t *testing.T) {
	t.Parallel()
	c := Start(t, With("timerWheelEnable=false")).Connect()
	c.CreateTopic("T", 1)
	awaitBacklog(t, c, "")
	producer := Transactional{Client: c}
	half := producer.Begin("T", 0, "a", "")
	awaitBacklog(t, c, "transactions @ 1")
	producer.End(half, message.SysFlagTransactionCommit)
	awaitBacklog(t, c, "unread T@ 1")
	popped := c.ExpectPop(PopHeader("G", "T", 0), "a")
	awaitBacklog(t, c, "in flight T@G 1")
	c.MustCall(wire.RequestChangeMessageInvisibleTime, ChangeHeader(popped[0].Ack, 1), "")
	awaitBacklog(t, c, "retries %RETRY%G_T@G 1")
}

func TestBacklogHasDeadLettersAndLightQueues(t *testing.T) {
	t.Parallel()
	c := Start(t, With("enableLmq=true", "enableMultiDispatch=true")).Connect()
	at := OffsetOf(t, c.MustSend(SendHeader("T", 0, ToLight("%LMQ%a")), []byte("x")))
	c.Drain("T", 0, 0, 1)
	c.MustCall(wire.RequestConsumerSendMsgBack, wire.ConsumerSendMsgBackRequestHeader{Offset: int64(at), Group: "G", DelayLevel: -1}, "")
	awaitBacklog(t, c, "dead letters %DLQ%G@ 1, unread %LMQ%@ 1, unread T@ 1")
}

func TestBacklogHasLiteTopicsWithoutASubscriber(t *testing.T) {
	t.Parallel()
	c := NewLiteConsumer(Start(t))
	c.SendLite("a0 b0 b1")
	awaitBacklog(t, c.Client, "lite P@ 3")
	c.Subscribe("a")
	c.Consumes("a0")
	c.SendLite("a1")
	awaitBacklog(t, c.Client, "lite P@ 2, lite P@G 1")
}
