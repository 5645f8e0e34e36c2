package main

import (
	"context"
	"fmt"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// delay mixes undelayed messages with levels 1 to 3 (1, 5 and 10 s). The tag records the level.
func delay(s *session) error {
	topic := s.topic("t")
	if err := s.createTopic(topic, 4); err != nil {
		return err
	}
	p, err := s.producer()
	if err != nil {
		return err
	}
	if _, err := s.consumer("A", s.group("g"), topic, "*"); err != nil {
		return err
	}
	for i := range 40 {
		m := s.message(topic, fmt.Sprint("level", i%4), i, 64+i)
		if i%4 > 0 {
			m.WithDelayTimeLevel(i % 4)
		}
		r, err := p.SendSync(context.Background(), m)
		if err != nil {
			return err
		}
		s.sent("sync", m, r)
	}
	s.awaitArrivals(40)
	s.awaitQuiet()
	return nil
}

// retryTopic creates a group's retry topic in advance, because the client refreshes routes only
// every 30 s.
func (s *session) retryTopic(group string) error { return s.createTopic("%RETRY%"+group, 1) }

// retry fails the first two deliveries of messages tagged "fails".
func retry(s *session) error {
	topic, group := s.topic("t"), s.group("g")
	if err := s.createTopic(topic, 4); err != nil {
		return err
	}
	if err := s.retryTopic(group); err != nil {
		return err
	}
	p, err := s.producer()
	if err != nil {
		return err
	}
	for i := range 60 {
		tag := "works"
		if i%6 == 0 {
			tag = "fails"
		}
		if err := s.sendMany(p, topic, tag, i, i+1); err != nil {
			return err
		}
	}
	listen := func(ctx context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		if c, known := primitive.GetConcurrentlyCtx(ctx); known {
			c.DelayLevelWhenNextConsume = 1
		}
		m := messages[0] // the default batch size is 1
		s.got("A", m)
		if m.GetTags() == "fails" && m.ReconsumeTimes < 2 {
			return consumer.ConsumeRetryLater, nil
		}
		return consumer.ConsumeSuccess, nil
	}
	if _, err := s.pushConsumer("A", group, topic, "*", listen); err != nil {
		return err
	}
	s.awaitDeliveries(60 + 2*10)
	s.awaitQuiet()
	return nil
}

// deadLetter fails every delivery and allows one retry. The last failure requests a one-minute
// delay, which the dead letter must ignore.
func deadLetter(s *session) error {
	topic, group := s.topic("t"), s.group("g")
	if err := s.retryTopic(group); err != nil {
		return err
	}
	p, err := s.producer()
	if err != nil {
		return err
	}
	if err := s.sendMany(p, topic, "t", 0, 8); err != nil {
		return err
	}
	listen := func(ctx context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		m := messages[0]
		if c, known := primitive.GetConcurrentlyCtx(ctx); known && m.ReconsumeTimes == 0 {
			c.DelayLevelWhenNextConsume = 1
		} else if known {
			c.DelayLevelWhenNextConsume = 5
		}
		s.got("A", m)
		return consumer.ConsumeRetryLater, nil
	}
	if _, err := s.pushConsumer("A", group, topic, "*", listen, consumer.WithMaxReconsumeTimes(1)); err != nil {
		return err
	}
	s.awaitDeliveries(16)
	s.awaitQuiet() // the dead-letter topic exists only after a send-back
	if _, err := s.consumer("D", s.group("dead"), "%DLQ%"+group, "*"); err != nil {
		return err
	}
	s.awaitDeliveries(24)
	s.awaitQuiet()
	return nil
}

// orderly shares four queues between two members, then has A leave under load. Every tenth message
// suspends its queue twice.
func orderly(s *session) error {
	topic, group := s.topic("t"), s.group("g")
	if err := s.createTopic(topic, 4); err != nil {
		return err
	}
	p, err := s.producer(producer.WithQueueSelector(chosenQueue{}))
	if err != nil {
		return err
	}
	member := func(name string) func(context.Context, ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		return func(ctx context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
			m := messages[0]
			s.got(name, m)
			time.Sleep(5 * time.Millisecond)
			status, result := "SUCCESS", consumer.ConsumeSuccess
			if m.Flag%10 == 0 && m.ReconsumeTimes < 2 {
				status, result = "SUSPEND", consumer.SuspendCurrentQueueAMoment
			}
			if c, known := primitive.GetOrderlyCtx(ctx); known {
				c.SuspendCurrentQueueTimeMillis = 100
			}
			s.event("finished", fields{"by": name, "q": m.Queue.QueueId, "o": m.QueueOffset, "status": status,
				"at": time.Now().UnixMilli()})
			return result, nil
		}
	}
	// Wait for both members: a queue that this client loses in a rebalance stays locked for a
	// minute.
	s.waitForMembers(2)
	a, err := s.pushConsumer("A", group, topic, "*", member("A"), consumer.WithConsumerOrder(true))
	if err != nil {
		return err
	}
	if _, err := s.pushConsumer("B", group, topic, "*", member("B"), consumer.WithConsumerOrder(true)); err != nil {
		return err
	}
	s.assigned("both", until(waitTimeout, func() bool { return len(s.share("A")) == 2 && len(s.share("B")) == 2 }), "A", "B")
	send := func(from, to int) error {
		for i := from; i < to; i++ {
			m := s.message(topic, "t", i, 64)
			m.Queue = &primitive.MessageQueue{QueueId: i % 4}
			r, err := p.SendSync(context.Background(), m)
			if err != nil {
				return err
			}
			s.sent("sync", m, r)
		}
		return nil
	}
	if err := send(0, 80); err != nil {
		return err
	}
	s.awaitArrivals(80)
	s.awaitQuiet()

	s.event("phase", fields{"name": "busy"})
	s.waitForMembers(1)
	left := make(chan error, 1)
	for i := range 10 {
		if err := send(80+8*i, 88+8*i); err != nil {
			return err
		}
		if i == 4 {
			go func() { left <- a.Shutdown() }()
		}
		time.Sleep(20 * time.Millisecond)
	}
	if err := <-left; err != nil {
		return err
	}
	s.assigned("after A left", until(waitTimeout, func() bool { return len(s.share("B")) == 4 }), "B")
	if err := send(160, 200); err != nil {
		return err
	}
	until(waitTimeout, func() bool { return s.differentIDs() >= 200 })
	s.awaitQuiet()
	return nil
}

// requestReply sends a single request, eight concurrent ones from two producers, and one that gets
// no reply.
func requestReply(s *session) error {
	const noReplyTimeout, heartbeat = 3 * time.Second, 30 * time.Second
	topic := s.topic("t")
	if err := s.createTopic(topic, 4); err != nil {
		return err
	}
	replier, err := s.producer()
	if err != nil {
		return err
	}
	listen := func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, m := range messages {
			s.got("A", m)
			if m.GetTags() == "silent" {
				continue
			}
			replyMsg, err := consumer.CreateReplyMessage(m, nil)
			if err != nil {
				s.event("failed", fields{"error": "reply: " + err.Error()})
				continue
			}
			replyMsg.Body = []byte("reply to " + digest(m.Body)) // CreateReplyMessage drops the body
			r, err := replier.SendSync(context.Background(), replyMsg)
			if err != nil || r.Status != primitive.SendOK {
				s.event("failed", fields{"error": fmt.Sprint("reply: ", r, err)})
				continue
			}
			s.event("reply-sent", fields{"flag": m.Flag, "status": "SEND_OK"})
		}
		return consumer.ConsumeSuccess, nil
	}
	if _, err := s.pushConsumer("A", s.group("g"), topic, "*", listen); err != nil {
		return err
	}
	ask := func(p rocketmq.Producer, tag string, number int) {
		m := s.message(topic, tag, number, 100+number)
		limit := sendTimeout
		if tag == "silent" {
			limit = noReplyTimeout
		}
		s.event("request", fields{"name": tag, "flag": number, "n": len(m.Body), "sha": digest(m.Body)})
		start := time.Now()
		replyMsg, err := p.Request(context.Background(), limit, m)
		switch {
		case err == nil:
			s.event("reply", fields{"flag": number, "remark": string(replyMsg.Body)})
		case tag == "silent":
			s.event("reply-timeout", fields{"flag": number, "ms": time.Since(start).Milliseconds(), "limit": noReplyTimeout.Milliseconds(),
				"remark": err.Error()})
		default:
			s.event("failed", fields{"error": fmt.Sprint("request ", number, ": ", err)})
		}
	}
	var requesters []rocketmq.Producer
	for range 2 {
		p, err := s.producer()
		if err != nil {
			return err
		}
		requesters = append(requesters, p)
	}
	for _, p := range requesters {
		if err := s.sendMany(p, s.topic("other"), "t", 0, 1); err != nil {
			return err
		}
	}
	// The producer sends heartbeats only to brokers it already knows, 1 s after startup and then
	// every 30 s.
	time.Sleep(heartbeat + 2*time.Second)
	ask(requesters[0], "alone", 0)
	done := make(chan struct{})
	for i := 1; i <= 8; i++ {
		go func() {
			ask(requesters[i%2], "at once", i)
			done <- struct{}{}
		}()
	}
	for range 8 {
		<-done
	}
	ask(requesters[0], "silent", 9)
	s.awaitArrivals(10)
	s.awaitQuiet()
	return nil
}
