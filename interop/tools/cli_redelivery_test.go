//go:build integration

package tools

import (
	"strings"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

func TestCommandLineDeliversAgainToOneGroup(t *testing.T) {
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{}, true)
	c := interop.CommandLine{T: t, Namesrv: broker.NameServer(), Addr: broker.Addr()}
	ids := cliMakeLetters(c)
	c.Join("post", "mail")
	c.Fails("dlq redrive post --yes", "read no retries") // no consumer would receive the copies

	member := c.Join("post", "mail", "%RETRY%post")
	c.Is("dlq redrive post -c 1 --dry-run", "outcome", "would-send")
	c.Becomes("consume %RETRY%post", "body", "")
	c.Is("dlq redrive post --yes --id "+ids[1], "outcome", "sent")
	c.Is("dlq list post", "body", "a c d e")
	c.Becomes("message id %RETRY%post "+ids[1], "body", "b")
	c.Is("dlq redrive post --yes -c 2", "outcome", "sent sent")
	c.Is("dlq list post", "body", "d e")

	// The commits are lost, as if the command or the broker had been killed.
	c.Becomes("message id %RETRY%post "+ids[2], "body", "c")
	c.OK("group seek PEREGRINE_REDRIVE %DLQ%post --to beginning --yes")
	c.Is("dlq redrive post --yes -c 3", "outcome", "already-sent already-sent sent")
	c.Becomes("consume %RETRY%post", "body,tag,reconsumeTimes", "b,tag,0 a,tag,0 c,tag,0 d,tag,0")
	if copies := c.OK("consume %RETRY%post --json"); strings.Count(copies, `"RETRY_TOPIC":"mail"`) != 4 {
		c.Errorf("consumers would not recognize the topic: %s", copies)
	}

	// An orderly consumer holds a lock. A send to its retry topic would become a new dead letter.
	c.Request(member, wire.RequestLockBatchMQ, nil, wire.EncodeBody(wire.LockBatchBody{ClientID: "app@1", ConsumerGroup: "post",
		MQSet: []wire.MessageQueue{{BrokerName: c.Fields(c.OK("cluster --json"), "broker"), Topic: "mail"}}}))
	c.Is("dlq redrive post --yes", "outcome", "sent")
	c.Is("message redeliver mail "+ids[0]+" post --yes", "action", "redelivered")
	c.Fails("message redeliver mail "+ids[0]+" missing --yes", "does not exist")
	c.Becomes("consume %RETRY%post", "body", "b a c d e a")
	c.Is("consume mail", "body", "a b c d e")
	c.Is("dlq list", "pending,total", "0,5")

	// The six copies are retries now. Only a seek to the end skips them.
	if _, errs, _ := c.Try("group seek post mail --to beginning --yes"); !strings.Contains(errs, "keeps 6 retries") {
		c.Errorf("the seek does not mention the retries: %s", errs)
	}
	if out := c.OK("group seek post --to end --only-retries --yes"); !strings.Contains(out, "will skip 6 retries") {
		c.Errorf("the retries are not counted: %s", out)
	}
	c.Is("group lag post", "topic,lag", "%RETRY%post,0 mail,5")
}

func TestCommandLineSkipsTheRetriesOfADroppedTopic(t *testing.T) {
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{}, true)
	c := interop.CommandLine{T: t, Namesrv: broker.NameServer(), Addr: broker.Addr()}
	c.CreateTopic("mail", 1)
	c.CreateTopic("parcels", 1)
	c.OK("group create post")
	c.OK("group seek post mail parcels --to beginning --yes")
	c.OK("produce mail a")
	c.Becomes("consume mail", "body", "a")

	// The message is never acknowledged, and then the group moves on to another topic.
	c.Request(c.Connect(), wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: "post", Topic: "mail", QueueID: -1,
		MaxMsgNums: 1, InvisibleTime: 1}, nil)
	c.Becomes("group lag post", "topic,lag", "%RETRY%post_mail,1 mail,0 parcels,0")
	c.Join("post", "parcels")

	if _, errs, _ := c.Try("group seek post --to beginning --yes"); !strings.Contains(errs, "keeps 1 retry") {
		c.Errorf("the seek does not mention the retry: %s", errs)
	}
	if out := c.OK("group seek post --to end --yes"); !strings.Contains(out, "skip 1 retry") {
		c.Errorf("the retry is not counted: %s", out)
	}
	if out := c.OK("group lag post"); !strings.Contains(out, "total lag: 0") {
		c.Errorf("the retry is left: %s", out)
	}
}
