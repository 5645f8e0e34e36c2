//go:build integration

package interop

import (
	"strings"
	"testing"

	"peregrine/wire"
)

func TestCommandLineDeliversAgainToOneGroup(t *testing.T) {
	t.Parallel()
	broker := startBroker(t, settings{}, true)
	c := commandLine{T: t, namesrv: broker.NameServer(), addr: broker.Addr()}
	ids := cliMakeLetters(c)
	c.join("post", "mail")
	c.fails("dlq redrive post --yes", "read no retries") // no consumer would receive the copies

	member := c.join("post", "mail", "%RETRY%post")
	c.is("dlq redrive post -c 1 --dry-run", "outcome", "would-send")
	c.becomes("consume %RETRY%post", "body", "")
	c.is("dlq redrive post --yes --id "+ids[1], "outcome", "sent")
	c.is("dlq list post", "body", "a b c d e")
	c.becomes("message id %RETRY%post "+ids[1], "body", "b")
	c.is("dlq redrive post --yes -c 2", "outcome", "sent already-sent")
	c.is("dlq list post", "body", "c d e")

	// The commits are lost, as if the command or the broker had been killed.
	c.becomes("message id %RETRY%post "+ids[0], "body", "a")
	c.ok("group seek PEREGRINE_REDRIVE %DLQ%post --to beginning --yes")
	c.is("dlq redrive post --yes -c 3", "outcome", "already-sent already-sent sent")
	c.becomes("consume %RETRY%post", "body,tag,reconsumeTimes", "b,tag,0 a,tag,0 c,tag,0")
	if copies := c.ok("consume %RETRY%post --json"); strings.Count(copies, `"RETRY_TOPIC":"mail"`) != 3 {
		c.Errorf("consumers would not recognize the topic: %s", copies)
	}

	// An orderly consumer holds a lock. A send to its retry topic would become a new dead letter.
	c.request(member, wire.RequestLockBatchMQ, nil, wire.EncodeBody(wire.LockBatchBody{ClientID: "app@1", ConsumerGroup: "post",
		MQSet: []wire.MessageQueue{{BrokerName: c.fields(c.ok("cluster --json"), "broker"), Topic: "mail"}}}))
	c.is("dlq redrive post --yes", "outcome", "sent sent")
	c.is("message redeliver mail "+ids[0]+" post --yes", "action", "redelivered")
	c.fails("message redeliver mail "+ids[0]+" missing --yes", "does not exist")
	c.becomes("consume %RETRY%post", "body", "b a c d e a")
	c.is("consume mail", "body", "a b c d e")
	c.is("dlq list", "pending,total", "0,5")

	// The six copies are retries now. Only a seek to the end skips them.
	if _, errs, _ := c.run("group seek post mail --to beginning --yes"); !strings.Contains(errs, "keeps 6 retries") {
		c.Errorf("the seek does not mention the retries: %s", errs)
	}
	if out := c.ok("group seek post --to end --only-retries --yes"); !strings.Contains(out, "will skip 6 retries") {
		c.Errorf("the retries are not counted: %s", out)
	}
	c.is("group lag post", "topic,lag", "%RETRY%post,0 mail,5")
}

func TestCommandLineSkipsTheRetriesOfADroppedTopic(t *testing.T) {
	t.Parallel()
	broker := startBroker(t, settings{}, true)
	c := commandLine{T: t, namesrv: broker.NameServer(), addr: broker.Addr()}
	c.createTopic("mail", 1)
	c.createTopic("parcels", 1)
	c.ok("group create post")
	c.ok("group seek post mail parcels --to beginning --yes")
	c.ok("produce mail a")
	c.becomes("consume mail", "body", "a")

	// The message is never acknowledged, and then the group moves on to another topic.
	c.request(c.connect(), wire.RequestPopMessage, &wire.PopMessageRequestHeader{ConsumerGroup: "post", Topic: "mail", QueueID: -1,
		MaxMsgNums: 1, InvisibleTime: 1}, nil)
	c.becomes("group lag post", "topic,lag", "%RETRY%post_mail,1 mail,0 parcels,0")
	c.join("post", "parcels")

	if _, errs, _ := c.run("group seek post --to beginning --yes"); !strings.Contains(errs, "keeps 1 retry") {
		c.Errorf("the seek does not mention the retry: %s", errs)
	}
	if out := c.ok("group seek post --to end --yes"); !strings.Contains(out, "skip 1 retry") {
		c.Errorf("the retry is not counted: %s", out)
	}
	if out := c.ok("group lag post"); !strings.Contains(out, "total lag: 0") {
		c.Errorf("the retry is left: %s", out)
	}
}
