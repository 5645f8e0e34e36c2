//go:build full

package pages

import (
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

// newOrdersHost returns a host whose running broker has the topic orders and the group billing.
func newOrdersHost(t *testing.T, settings ...string) *hosts {
	h := newHosts(t, "mq0")
	for _, setting := range append(settings, "brokerIP1=mq0") {
		h.sh("mq0", "echo "+setting+" >>/etc/peregrine/broker.conf")
	}
	h.sh("mq0", "systemctl start peregrine; peregrine health --wait 1m --max-disk 100")
	h.sh("mq0", "peregrine topic create orders -q 1; peregrine group create billing --topic orders")
	return h
}

// dialBroker connects to a host's broker, for the requests that no command makes.
func (h *hosts) dialBroker(name string) *interop.RawClient {
	c, err := interop.DialRaw(h.machines[name].IP + ":10911")
	interop.Must(h.t, err)
	h.t.Cleanup(c.Close)
	return c
}

func TestPageIdempotentSends(t *testing.T) {
	t.Parallel()
	h := newOrdersHost(t)
	h.page("use/idempotent-sends.md").finish()

	c := h.dialBroker("mq0")
	for range 2 {
		response, err := c.Send(interop.SendHeader("orders", 0, "UNIQ_KEY\x017F0000010000000000000000000ABCDE\x02"), []byte("retried"))
		if err != nil || response.Code != 0 {
			t.Fatal(response, err)
		}
	}
	h.sh("mq0", "peregrine produce orders last")
	h.prints("mq0", "peregrine consume orders --template '{{.offset}} {{.body}}'", "0 retried\n1 last\n")
}

func TestPageLiteTopics(t *testing.T) {
	t.Parallel()
	h := newOrdersHost(t)
	h.prints("mq0", "peregrine produce early hello --lite-topic a", "need a parent topic of type LITE")
	h.fails("mq0", "peregrine lite parent early", "need a parent topic of type LITE")
	h.page("use/lite-topics.md").finish()
	h.prints("mq0", "peregrine lite describe chats conversation-17 --template '{{.topicOffset.maxOffset}} message'", "1 message")
	h.prints("mq0", "peregrine consume chats --raw", "hello")
}

func TestPageStuckGroup(t *testing.T) {
	t.Parallel()
	h := newOrdersHost(t, "peregrine.diagnosisWindowMs=5000")
	h.sh("mq0", "peregrine produce orders 'order {n}' --count 412")

	p := h.page("runbooks/stuck-group.md")
	p.runTo("group seek")
	h.prints("mq0", "peregrine group lag billing", "total lag: 412\n")
	p.finish()
	h.prints("mq0", "peregrine group lag billing", "total lag: 0\n")
}

func TestPageDeadLetters(t *testing.T) {
	t.Parallel()
	h := newOrdersHost(t)
	ids := h.sh("mq0", "peregrine produce orders hopeless second third --template '{{.offsetId}}'")
	h.prints("mq0", "peregrine consume orders --raw", "third")
	c := h.dialBroker("mq0")
	for id := range strings.FieldsSeq(ids) {
		_, offset, err := message.ParseOffsetMsgID([]byte(id))
		interop.Must(t, err)
		giveUp := wire.ConsumerSendMsgBackRequestHeader{Offset: int64(offset), Group: "billing", DelayLevel: -1,
			MaxReconsumeTimes: new(int32(16))}
		_, err = interop.CallOK(c, wire.RequestConsumerSendMsgBack, giveUp, "")
		interop.Must(t, err)
	}
	h.prints("mq0", "peregrine dlq list billing", "third")

	h.page("runbooks/dead-letters.md").finish()
	h.prints("mq0", "peregrine consume %RETRY%billing_orders --template '{{.offset}} {{.body}}'", "0 second\n1 third\n")
}

func TestPagePoisonMessage(t *testing.T) {
	t.Parallel()
	h := newOrdersHost(t, "peregrine.diagnosisWindowMs=2000")
	h.sh("mq0", "peregrine produce orders hopeless --key order-17; peregrine produce orders repairable --key order-18")
	c := h.dialBroker("mq0")
	_, err := interop.CallOK(c, wire.RequestHeartBeat, nil, string(wire.EncodeBody(wire.HeartbeatData{ClientID: "member",
		ConsumerDataSet: []wire.ConsumerData{{GroupName: "billing", ConsumeType: wire.ConsumePassively, MessageModel: wire.ModelClustering,
			SubscriptionDataSet: []wire.SubscriptionData{{Topic: "orders", SubString: "*"}}}}})))
	interop.Must(t, err)

	// The member takes each message in order, and never acknowledges it.
	popped := make(chan error, 1)
	go func() {
		var err error
		for i := 0; i < 2 && err == nil; i++ {
			_, err = interop.CallOK(c, wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: "billing", Topic: "orders",
				MaxMsgNums: 1, InvisibleTime: 3600_000, PollTime: 25_000, BornTime: time.Now().UnixMilli(), Order: true}, "")
		}
		popped <- err
	}()

	p := h.page("runbooks/poison-message.md")
	p.runTo("dlq skip")
	interop.Must(t, <-popped)
	h.prints("mq0", "peregrine group lag billing", "total lag: 0\n")
	h.prints("mq0", "peregrine dlq list billing --template '{{.offset}} {{.body}}'", "0 hopeless\n1 repairable\n")
	p.finish()
	h.prints("mq0", "peregrine consume %RETRY%billing_orders --template '{{.offset}} {{.body}}'", "0 repairable\n")
}

func TestPageMissedMessages(t *testing.T) {
	t.Parallel()
	h := newOrdersHost(t)
	h.sh("mq0", "peregrine produce orders missed --key order-17")
	h.prints("mq0", "peregrine group lag billing", "total lag: 1\n")
	h.sh("mq0", "peregrine group seek billing --to end --yes")

	p := h.page("runbooks/missed-messages.md")
	p.runTo("group lag")
	for _, topic := range []string{"%RETRY%billing_orders", "orders"} {
		h.prints("mq0", "peregrine consume "+topic+" --group billing --raw", "missed")
	}
	p.finish()
	h.prints("mq0", "peregrine group lag billing", "total lag: 0\n")
}

func TestPageDeletedTopic(t *testing.T) {
	t.Parallel()
	h := newOrdersHost(t, "brokerName=broker-a")
	mountFileServer(h, "/mnt/backup")
	h.sh("mq0", "peregrine produce orders paid; peregrine backup /mnt/backup/peregrine; peregrine consume orders --group billing")
	h.sh("mq0", "peregrine produce orders unpaid; peregrine produce orders reminder --delay 1h; sleep 2")
	h.sh("mq0", "peregrine topic delete orders --yes; peregrine produce orders afterwards")

	p := h.page("runbooks/deleted-topic.md")
	p.runTo("topic export")
	h.fails("mq0", interop.FindBlock(t, "runbooks/deleted-topic.md", "--dry-run").Text, "already has messages")
	p.finish()
	h.prints("mq0", "peregrine consume orders --group billing --template '{{.offset}} {{.body}}'", "1 unpaid\n2 afterwards\n")
	h.prints("mq0", "peregrine message timers orders --template '{{.topic}}'", "orders\n")
}
