package commands

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/exit"
	"peregrine/internal/loop"
	"peregrine/internal/message"
)

// The names in the classes of Apache RocketMQ's quick start.
const (
	quickStartPackage  = "org.apache.rocketmq.example.quickstart."
	quickStartTopic    = "TopicTest"
	quickStartGroup    = "please_rename_unique_group_name_4"
	quickStartMessages = 1000
)

// Tools stands in for Apache RocketMQ's tools.sh, which runs a Java class. It has the two with
// which the quick starts check an installation, and prints their lines.
func Tools() *cobra.Command {
	m := newMqadmin()
	root := &cobra.Command{Use: "tools.sh CLASS", Short: "The producer and the consumer of Apache RocketMQ's quick start",
		Args: cobra.ArbitraryArgs, DisableFlagParsing: true}
	root.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 || args[0] == "-h" || args[0] == "--help" {
			return cmd.Help()
		}
		return exit.With(exit.Usage, fmt.Errorf("cannot run %q without a JVM; this tools.sh has only %sProducer and Consumer",
			args[0], quickStartPackage))
	}
	m.addNamesrvFlag(root)
	producer, _ := m.sub(quickStartPackage+"Producer", "Send 1,000 messages to "+quickStartTopic, m.quickStartProduce)
	consumer, _ := m.sub(quickStartPackage+"Consumer", "Print the messages of "+quickStartTopic+" until interrupted", m.quickStartConsume)
	root.AddCommand(producer, consumer)
	return root
}

func (m *mqadmin) quickStartProduce(ctx context.Context) error {
	p, err := m.NewProducer(quickStartTopic, admin.ProduceOptions{Tag: "TagA", Queue: admin.AllQueues, Spread: true})
	if err != nil {
		return err
	}
	if err := p.Connect(ctx); err != nil {
		return err
	}
	for i := range quickStartMessages {
		sent, err := p.Send(ctx, fmt.Append(nil, "Hello RocketMQ ", i))
		if err != nil {
			return err
		}
		m.out.Line("SendResult [sendStatus=SEND_OK, msgId=%s, offsetMsgId=%s, messageQueue=MessageQueue [topic=%s, brokerName=%s, "+
			"queueId=%d], queueOffset=%d, recallHandle=null]", sent.ID, sent.OffsetID, sent.Topic, sent.Broker, sent.Queue, *sent.Offset)
	}
	return nil
}

func (m *mqadmin) quickStartConsume(ctx context.Context) error {
	_, err := m.Route(ctx, quickStartTopic)
	if err != nil && !admin.IsMissing(err) {
		return err
	}
	m.out.Line("Consumer Started.")
	if err := m.out.Flush(); err != nil {
		return err
	}
	for admin.IsMissing(err) { // the producer may start later
		if !loop.Sleep(ctx, time.Second) {
			return nil
		}
		_, err = m.Route(ctx, quickStartTopic)
	}
	return m.consume(ctx, quickStartTopic, &consumeOptions{group: quickStartGroup, queue: admin.AllQueues, follow: true,
		print: m.printMessageExt})
}

// printMessageExt follows MessageExt.toString.
func (m *mqadmin) printMessageExt(r *admin.Record) {
	properties := map[string]string{}
	it := message.Properties(r.Properties)
	for name, value, ok := it.Next(); ok; name, value, ok = it.Next() {
		properties[string(name)] = string(value)
	}
	body, _ := m.bodyOf(r, escapedBytesMax) // one that cannot be inflated is shown as stored
	var signed []string
	for _, b := range body {
		signed = append(signed, fmt.Sprint(int8(b)))
	}
	m.out.Line("ConsumeMessageThread_%s_1 Receive New Messages: [MessageExt [brokerName=%s, queueId=%d, storeSize=%d, queueOffset=%d, "+
		"sysFlag=%d, bornTimestamp=%d, bornHost=/%s, storeTimestamp=%d, storeHost=/%s, msgId=%s, commitLogOffset=%d, bodyCRC=%d, "+
		"reconsumeTimes=%d, preparedTransactionOffset=%d, toString()=Message{topic='%s', flag=%d, properties=%s, body=[%s], "+
		"transactionId='null'}]] ", quickStartGroup, r.Broker.Name, r.QueueID, r.Size, r.QueueOffset,
		r.SysFlag, r.BornTimestamp, r.BornHost, r.StoreTimestamp, r.StoreHost, r.OffsetID(), r.PhyOffset, r.BodyCRC,
		r.ReconsumeTimes, r.PreparedTransactionOffset, string(r.Topic), r.Flag, javaMap(properties), strings.Join(signed, ", "))
}
