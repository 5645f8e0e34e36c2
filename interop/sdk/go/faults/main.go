// Command faults is the application of the suite "faults" for the gRPC SDK for Go, at its default
// settings. interop/faults/doc.go describes its input and output.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
)

func main() {
	go startUntilItWorks("producer", func() error { return produce("producer", "sends") })
	for {
		var name, topic string
		if _, err := fmt.Scan(&name, &topic); err != nil {
			return
		}
		start := startConsumer
		if strings.HasSuffix(name, "_producer") {
			start = produce
		} else if strings.HasSuffix(name, "_simple") {
			start = startSimpleConsumer
		}
		go startUntilItWorks(name, func() error { return start(name, topic) })
	}
}

func startUntilItWorks(name string, start func() error) {
	for !report(name, "started", "", start()) {
		time.Sleep(3 * time.Second)
	}
}

// report prints an event of the given kind or, after an error, the event "retry".
func report(name, kind, id string, err error) (ok bool) {
	event := map[string]any{"s": name, "e": kind, "id": id, "at": time.Now().UnixMilli()}
	if err != nil {
		event["e"] = "retry"
		event["error"] = err.Error()
	}
	line, _ := json.Marshal(event)
	fmt.Println(string(line))
	return err == nil
}

func config(group string) *rmq.Config {
	user := &credentials.SessionCredentials{AccessKey: os.Getenv("CLIENT_USER"), AccessSecret: os.Getenv("CLIENT_PASSWORD")}
	return &rmq.Config{Endpoint: os.Args[1], ConsumerGroup: group, Credentials: user}
}

func produce(name, topic string) error {
	checker := &rmq.TransactionChecker{Check: func(*rmq.MessageView) rmq.TransactionResolution { return rmq.COMMIT }}
	p, err := rmq.NewProducer(config(""), rmq.WithTopics(topic), rmq.WithTransactionChecker(checker))
	if err != nil {
		return err
	}
	if err := p.Start(); err != nil {
		return err
	}
	for n := 0; ; n++ {
		id := fmt.Sprint(os.Getpid(), "/", n)
		report(name, "sent", id, send(p, &rmq.Message{Topic: topic, Body: []byte(id)}, n))
		time.Sleep(500 * time.Millisecond)
	}
}

func send(p rmq.Producer, m *rmq.Message, n int) error {
	switch {
	case strings.HasPrefix(m.Topic, "FIFO"):
		m.SetMessageGroup(fmt.Sprint("g", n%8))
	case strings.HasPrefix(m.Topic, "DELAY"):
		m.SetDelayTimestamp(time.Now().Add(time.Second))
	case strings.HasPrefix(m.Topic, "TRANSACTION"):
		transaction := p.BeginTransaction()
		if _, err := p.SendWithTransaction(context.Background(), m, transaction); err != nil {
			return err
		}
		return transaction.Commit()
	}
	_, err := p.Send(context.Background(), m)
	return err
}

func startSimpleConsumer(group, topic string) error {
	c, err := rmq.NewSimpleConsumer(config(group), rmq.WithSimpleAwaitDuration(20*time.Second),
		rmq.WithSimpleSubscriptionExpressions(map[string]*rmq.FilterExpression{topic: rmq.SUB_ALL}))
	if err != nil {
		return err
	}
	if err := c.Start(); err != nil {
		return err
	}
	go func() {
		for {
			if err := receive(c, group); err != nil {
				report(group, "retry", "", err)
				time.Sleep(500 * time.Millisecond)
			}
		}
	}()
	return nil
}

func receive(c rmq.SimpleConsumer, group string) error {
	messages, err := c.Receive(context.Background(), 32, 15*time.Second)
	if status, ok := rmq.AsErrRpcStatus(err); ok && status.Code == int32(pb.Code_MESSAGE_NOT_FOUND) {
		return nil
	}
	for _, m := range messages {
		report(group, "got", string(m.GetBody()), nil)
		err = errors.Join(err, c.Ack(context.Background(), m))
	}
	return err
}

func startConsumer(group, topic string) error {
	listen := func(m *rmq.MessageView) rmq.ConsumerResult {
		report(group, "got", string(m.GetBody()), nil)
		return rmq.SUCCESS
	}
	c, err := rmq.NewPushConsumer(config(group), rmq.WithPushAwaitDuration(5*time.Second),
		rmq.WithPushSubscriptionExpressions(map[string]*rmq.FilterExpression{topic: rmq.SUB_ALL}),
		rmq.WithPushMessageListener(&rmq.FuncMessageListener{Consume: listen}))
	if err != nil {
		return err
	}
	return c.Start()
}
