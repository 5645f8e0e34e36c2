// Command go runs the scenarios "simple", "push" and "steady" with the RocketMQ 5 SDK for Go.
// See interop/README.md.
package main

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
)

type event map[string]any

var (
	options  = map[string]string{}
	scenario string
	ctx      = context.Background()
)

func emit(kind string, e event) {
	e["s"], e["e"] = scenario, kind
	line, _ := json.Marshal(e)
	fmt.Println(string(line))
}

func check(err error) {
	if err != nil {
		emit("failed", event{"error": err.Error()})
		os.Exit(1)
	}
}

func describe(id string, body []byte, tag *string, keys []string, properties map[string]string) event {
	return event{"id": id, "sha": fmt.Sprintf("%x", sha256.Sum256(body)), "tags": tag, "keys": strings.Join(keys, " "), "props": properties}
}

func got(m *rmq.MessageView) {
	e := describe(m.GetMessageId(), m.GetBody(), m.GetTag(), m.GetKeys(), m.GetProperties())
	e["again"] = m.GetDeliveryAttempt() - 1
	emit("got", e)
}

func config() *rmq.Config {
	user := &credentials.SessionCredentials{AccessKey: options["user"], AccessSecret: options["password"]}
	return &rmq.Config{Endpoint: options["endpoint"], ConsumerGroup: scenario, Credentials: user}
}

// send sends ten messages to the scenario's topic.
func send() {
	producer, err := rmq.NewProducer(config(), rmq.WithTopics(scenario))
	check(err)
	check(producer.Start())
	for i := range 10 {
		m := &rmq.Message{Topic: scenario, Body: fmt.Append(nil, "grün ", i)}
		m.SetTag("A")
		m.SetKeys(fmt.Sprint("k", i))
		m.AddProperty("n", fmt.Sprint(i))
		receipts, err := producer.Send(ctx, m)
		check(err)
		emit("sent", describe(receipts[0].MessageID, m.Body, m.GetTag(), m.GetKeys(), m.GetProperties()))
	}
	check(producer.GracefulStop())
}

func simple() {
	consumer, err := rmq.NewSimpleConsumer(config(), rmq.WithSimpleAwaitDuration(5*time.Second),
		rmq.WithSimpleSubscriptionExpressions(map[string]*rmq.FilterExpression{scenario: rmq.SUB_ALL}))
	check(err)
	check(consumer.Start())
	receive := func(count int) {
		for count > 0 {
			messages, err := consumer.Receive(ctx, 16, 10*time.Minute)
			if err != nil { // no message, or the broker is restarting
				emit("retry", event{"error": err.Error()})
				time.Sleep(100 * time.Millisecond)
			}
			for _, m := range messages {
				check(consumer.Ack(ctx, m))
				got(m)
				count--
			}
		}
	}
	send()
	before, _ := strconv.Atoi(options["before"])
	receive(10 + before)
	emit("ready", event{})
	receive(1)
	check(consumer.GracefulStop())
}

func push() {
	consumed := make(chan bool, 100)
	consumer, err := rmq.NewPushConsumer(config(), rmq.WithPushAwaitDuration(5*time.Second),
		rmq.WithPushSubscriptionExpressions(map[string]*rmq.FilterExpression{scenario: rmq.SUB_ALL}),
		rmq.WithPushMessageListener(&rmq.FuncMessageListener{Consume: func(m *rmq.MessageView) rmq.ConsumerResult {
			got(m)
			consumed <- true
			return rmq.SUCCESS
		}}))
	check(err)
	check(consumer.Start())
	send()
	for range 10 {
		<-consumed
	}
	check(consumer.GracefulStop())
}

// steady sends until the harness ends the process.
func steady() {
	producer, err := rmq.NewProducer(config(), rmq.WithTopics(scenario))
	check(err)
	check(producer.Start())
	for ; ; time.Sleep(50 * time.Millisecond) {
		if _, err := producer.Send(ctx, &rmq.Message{Topic: scenario, Body: []byte("go")}); err != nil {
			emit("retry", event{"error": err.Error()})
		} else {
			emit("sent", event{"at": time.Now().UnixMilli()})
		}
	}
}

func main() {
	for _, argument := range os.Args[1:] {
		if name, value, ok := strings.Cut(argument, "="); ok {
			options[name] = value
			continue
		}
		rmq.EnableSsl = options["tls"] != "off"
		scenario = argument
		map[string]func(){"simple": simple, "push": push, "steady": steady}[scenario]()
		emit("done", event{})
	}
}
