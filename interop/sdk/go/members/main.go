// Command members runs push consumers of the gRPC SDK for Go. interop/clients/members_full_test.go
// describes its input and output.
package main

import (
	"bufio"
	"fmt"
	"os"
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
