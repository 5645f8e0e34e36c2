package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// strategies runs two members with the circle strategy and two with consistent hashing.
func strategies(s *session) error {
	p, err := s.producer(producer.WithQueueSelector(producer.NewRoundRobinQueueSelector()))
	if err != nil {
		return err
	}
	s.waitFor = 2
	sent := 0
	// Hashing needs many queues, or a member might get none.
	for _, kind := range []struct {
		name     string
		queues   int
		strategy consumer.AllocateStrategy
		members  []string
	}{
		{"circle", 8, consumer.AllocateByAveragelyCircle, []string{"A", "B"}},
		{"hash", 32, consumer.AllocateByConsistentHash(10), []string{"C", "D"}},
	} {
		topic, group := s.topic(kind.name), s.group(kind.name)
		if err := s.createTopic(topic, kind.queues); err != nil {
			return err
		}
		for _, name := range kind.members {
			if _, err := s.consumer(name, group, topic, "*", consumer.WithStrategy(s.watch(name, topic, kind.strategy))); err != nil {
				return err
			}
		}
		first, second := kind.members[0], kind.members[1]
		ms := until(waitTimeout, func() bool {
			return len(s.share(first)) > 0 && len(s.share(second)) > 0 && len(s.share(first))+len(s.share(second)) == kind.queues
		})
		s.assigned(kind.name, ms, first, second)
		if err := s.sendMany(p, topic, kind.name, 0, 2*kind.queues); err != nil {
			return err
		}
		sent += 2 * kind.queues
		s.awaitArrivals(sent)
	}
	s.awaitQuiet()
	return nil
}

// stuck runs the push consumers in the option consumers until it is killed; see java/Stuck.java.
func stuck(s *session) error {
	for i, text := range strings.Split(s.options["consumers"], ",") {
		parts := strings.Split(text, ":")
		isOrderly, group, filter := parts[0] == "orderly", parts[1], parts[2]
		listen := func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
			switch body := string(messages[0].Body); {
			case body == "hang":
				select {}
			case body == "fail" && isOrderly:
				time.Sleep(time.Second) // the client would repeat it without a pause
				return consumer.SuspendCurrentQueueAMoment, nil
			case body == "fail":
				return consumer.ConsumeRetryLater, nil
			}
			return consumer.ConsumeSuccess, nil
		}
		_, err := s.pushConsumer(fmt.Sprint(group, i), group, group, filter, listen, consumer.WithConsumerOrder(isOrderly))
		if err != nil {
			return err
		}
	}
	s.event("ready", nil)
	<-s.gate
	return nil
}
