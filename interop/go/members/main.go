// Command members runs push consumers and a producer of the Go client.
// interop/clients/members_full_test.go describes its input and output.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
	"github.com/apache/rocketmq-client-go/v2/rlog"
)

func main() {
	rlog.SetLogLevel("warn")
	running := map[string]rocketmq.PushConsumer{}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		var err error
		if words := strings.Split(input.Text(), " "); words[0] == "stop" {
			err = running[words[1]].Shutdown()
		} else if words[0] == "send" {
			err = send(words[2], words[3], words[4])
		} else {
			running[words[1]], err = start(words[1], words[2], words[3], words[4])
		}
		if err != nil {
			fmt.Println("failed", err)
		} else {
			fmt.Println("ok", input.Text())
		}
	}
}

var startProducer = sync.OnceValues(func() (rocketmq.Producer, error) {
	p, err := rocketmq.NewProducer(producer.WithNameServer([]string{os.Args[1]}), producer.WithInstanceName("producer"))
	if err != nil {
		return nil, err
	}
	return p, p.Start()
})

func send(topic, body, dueSeconds string) error {
	p, err := startProducer()
	if err != nil {
		return err
	}
	m := primitive.NewMessage(topic, []byte(body))
	if dueSeconds != "0" {
		m.WithProperty("__STARTDELIVERTIME", dueSeconds+"000")
	}
	result, err := p.SendSync(context.Background(), m)
	if err == nil && result.Status != primitive.SendOK {
		return errors.New(result.String())
	}
	return err
}

func start(member, group, topic, tags string) (rocketmq.PushConsumer, error) {
	c, err := rocketmq.NewPushConsumer(consumer.WithNsResolver(primitive.NewPassthroughResolver([]string{os.Args[1]})),
		consumer.WithGroupName(group), consumer.WithInstance(member))
	if err != nil {
		return nil, err
	}
	listen := func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, m := range messages {
			fmt.Println("got", group, member, topic, string(m.Body))
		}
		return consumer.ConsumeSuccess, nil
	}
	if err := c.Subscribe(topic, consumer.MessageSelector{Type: consumer.TAG, Expression: tags}, listen); err != nil {
		return nil, err
	}
	return c, c.Start()
}
