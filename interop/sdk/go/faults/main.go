// Command faults is the application of the suite "faults" for the gRPC SDK for Go, at its default
// settings. interop/faults/doc.go describes its input and output.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
)

func main() {
	go startUntilItWorks("producer", produce)
	for {
		var group, topic string
		if _, err := fmt.Scan(&group, &topic); err != nil {
			return
		}
		go startUntilItWorks(group, func() error { return startConsumer(group, topic) })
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
	return &rmq.Config{Endpoint: os.Args[1], ConsumerGroup: group, Credentials: &credentials.SessionCredentials{}}
}

func produce() error {
	p, err := rmq.NewProducer(config(""), rmq.WithTopics("sends"))
	if err != nil {
		return err
	}
	if err := p.Start(); err != nil {
		return err
	}
	for ; ; time.Sleep(500 * time.Millisecond) {
		_, err := p.Send(context.Background(), &rmq.Message{Topic: "sends", Body: []byte("go")})
		report("producer", "sent", "", err)
	}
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
