// Command members runs push consumers and a producer of the gRPC SDK for Go.
// interop/clients/members_full_test.go describes its input and output.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
)

func main() {
	running := map[string]rmq.PushConsumer{}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		var err error
		if words := strings.Split(input.Text(), " "); words[0] == "stop" {
			err = running[words[1]].GracefulStop()
		} else if words[0] == "send" {
			err = send(words[2], words[3], words[4])
		} else {
			running[words[1]], err = start(words[1], words[2], words[3], words[4], words[5])
		}
		if err != nil {
			fmt.Println("failed", err)
		} else {
			fmt.Println("ok", input.Text())
		}
	}
}

// producer is nil until a start has succeeded.
var producer rmq.Producer

func send(topic, body, dueSeconds string) error {
	if producer == nil {
		p, err := rmq.NewProducer(&rmq.Config{Endpoint: os.Args[2], Credentials: &credentials.SessionCredentials{}}, rmq.WithTopics(topic))
		if err != nil {
			return err
		}
		if err := p.Start(); err != nil {
			return err
		}
		producer = p
	}
	due, err := strconv.ParseInt(dueSeconds, 10, 64)
	if err != nil {
		return err
	}
	m := &rmq.Message{Topic: topic, Body: []byte(body)}
	if due > 0 {
		m.SetDelayTimestamp(time.Unix(due, 0))
	}
	_, err = producer.Send(context.Background(), m)
	return err
}

func start(member, group, topic, tags, namespace string) (rmq.PushConsumer, error) {
	listen := func(m *rmq.MessageView) rmq.ConsumerResult {
		fmt.Println("got", group, member, topic, string(m.GetBody()))
		return rmq.SUCCESS
	}
	config := &rmq.Config{Endpoint: os.Args[2], NameSpace: namespace, ConsumerGroup: group, Credentials: &credentials.SessionCredentials{}}
	c, err := rmq.NewPushConsumer(config, rmq.WithPushAwaitDuration(5*time.Second),
		rmq.WithPushSubscriptionExpressions(map[string]*rmq.FilterExpression{topic: rmq.NewFilterExpression(tags)}),
		rmq.WithPushMessageListener(&rmq.FuncMessageListener{Consume: listen}))
	if err != nil {
		return nil, err
	}
	return c, c.Start()
}
