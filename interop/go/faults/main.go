// Command faults is the application of the suite "faults" for the Go client, at its default
// settings. interop/faults/doc.go describes its input and output.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
	"github.com/apache/rocketmq-client-go/v2/rlog"
)

func main() {
	rlog.SetLogLevel("warn")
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

func nameServers() primitive.NsResolver {
	return primitive.NewPassthroughResolver(strings.Split(os.Args[1], ";"))
}

func produce() error {
	p, err := rocketmq.NewProducer(producer.WithNsResolver(nameServers()), producer.WithGroupName("producer"))
	if err != nil {
		return err
	}
	if err := p.Start(); err != nil {
		return err
	}
	for n := 0; ; n++ {
		id := fmt.Sprint(os.Getpid(), "/", n)
		result, err := p.SendSync(context.Background(), primitive.NewMessage("sends", []byte(id)))
		if err == nil && result.Status != primitive.SendOK {
			err = errors.New(result.String())
		}
		report("producer", "sent", id, err)
		time.Sleep(500 * time.Millisecond)
	}
}

func startConsumer(group, topic string) error {
	// With an instance name of its own, the consumer shares nothing with the others in this
	// process.
	c, err := rocketmq.NewPushConsumer(consumer.WithNsResolver(nameServers()), consumer.WithGroupName(group),
		consumer.WithInstance(rand.Text()), consumer.WithConsumerOrder(topic == "ordered"))
	if err != nil {
		return err
	}
	listen := func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, m := range messages {
			report(group, "got", string(m.Body), nil)
		}
		return consumer.ConsumeSuccess, nil
	}
	if err := c.Subscribe(topic, consumer.MessageSelector{}, listen); err != nil {
		return err
	}
	return c.Start()
}
