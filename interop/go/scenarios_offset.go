package main

import (
	"context"
	"errors"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// fill fills both queues of a topic with messages from..to.
func (s *session) fill(p rocketmq.Producer, topic, tag string, from, to int) error {
	for i := from; i < to; i++ {
		for queue := range 2 {
			m := s.message(topic, tag, 2*i+queue, 64)
			m.Queue = &primitive.MessageQueue{QueueId: queue}
			r, err := p.SendSync(context.Background(), m)
			if err != nil {
				return err
			}
			s.sent("sync", m, r)
		}
		time.Sleep(2 * time.Millisecond) // store times must differ
	}
	return nil
}

// where starts new groups on an existing topic. ConsumeFromTimestamp has a resolution of one
// second.
func where(s *session) error {
	topic := s.topic("t")
	if err := s.createTopic(topic, 2); err != nil {
		return err
	}
	p, err := s.producer(producer.WithQueueSelector(chosenQueue{}))
	if err != nil {
		return err
	}
	begin, err := s.fillOld(p, topic, 0)
	if err != nil {
		return err
	}
	return s.newGroups(p, topic, begin)
}

// fillOld sends "early" messages up to offset 20 and then five "late" ones, and returns a time
// between the two.
func (s *session) fillOld(p rocketmq.Producer, topic string, from int) (begin string, err error) {
	if err := s.fill(p, topic, "early", from, 20); err != nil {
		return "", err
	}
	time.Sleep(1100 * time.Millisecond)
	begin = time.Now().Format("20060102150405")
	return begin, s.fill(p, topic, "late", 20, 25)
}

// trimmed is like where, but first pauses while the harness expires the oldest messages.
func trimmed(s *session) error {
	topic := s.topic("t")
	for name, queues := range map[string]int{topic: 2, s.topic("filler"): 1} {
		if err := s.createTopic(name, queues); err != nil {
			return err
		}
	}
	p, err := s.producer(producer.WithQueueSelector(chosenQueue{}), producer.WithCompressMsgBodyOverHowmuch(1<<30))
	if err != nil {
		return err
	}
	if err := s.fill(p, topic, "gone", 0, 10); err != nil {
		return err
	}
	for range 48 {
		m := primitive.NewMessage(s.topic("filler"), make([]byte, 64<<10))
		m.Queue = &primitive.MessageQueue{QueueId: 0}
		if _, err := p.SendSync(context.Background(), m); err != nil {
			return err
		}
	}
	begin, err := s.fillOld(p, topic, 10)
	if err != nil {
		return err
	}
	if err := s.pauseForRestart(); err != nil {
		return err
	}
	return s.newGroups(p, topic, begin)
}

func (s *session) newGroups(p rocketmq.Producer, topic, begin string) error {
	for name, from := range map[string]consumer.ConsumeFromWhere{"FIRST": consumer.ConsumeFromFirstOffset,
		"LAST":      consumer.ConsumeFromLastOffset,
		"TIMESTAMP": consumer.ConsumeFromTimestamp} {
		if _, err := s.consumer(name, s.group(name), topic, "*", consumer.WithConsumeFromWhere(from),
			consumer.WithConsumeTimestamp(begin)); err != nil {
			return err
		}
	}
	// A consumer determines its start offset when it is assigned a queue.
	until(waitTimeout, func() bool {
		return len(s.share("FIRST")) == 2 && len(s.share("LAST")) == 2 && len(s.share("TIMESTAMP")) == 2
	})
	s.awaitQuiet()
	if err := s.fill(p, topic, "new", 25, 30); err != nil {
		return err
	}
	s.awaitTagged("new", 3*2*5)
	s.awaitQuiet()
	return nil
}

// reset has the harness rewind a group while its consumers are running. Each has one queue: when
// the client commits the new offset of a queue, it forgets those of its others
// (remoteBrokerOffsetStore.persist), so two resets at once can lose one.
func reset(s *session) error {
	topic, group := s.topic("t"), s.group("g")
	if err := s.createTopic(topic, 2); err != nil {
		return err
	}
	p, err := s.producer(producer.WithQueueSelector(chosenQueue{}))
	if err != nil {
		return err
	}
	for _, name := range []string{"A", "B"} {
		if _, err := s.consumer(name, group, topic, "*"); err != nil {
			return err
		}
	}
	if until(rebalanceTime, func() bool { return len(s.share("A")) == 1 && len(s.share("B")) == 1 }) < 0 {
		return errors.New("the consumers did not get one queue each")
	}
	s.awaitQuiet()
	if err := s.fill(p, topic, "early", 0, 20); err != nil {
		return err
	}
	time.Sleep(50 * time.Millisecond)
	begin := time.Now().UnixMilli()
	time.Sleep(50 * time.Millisecond)
	if err := s.fill(p, topic, "late", 20, 25); err != nil {
		return err
	}
	s.awaitArrivals(2 * 25)
	s.awaitQuiet()
	s.event("phase", fields{"name": "reset", "topic": topic, "group": group, "t": begin})
	s.awaitDeliveries(2*25 + 2*5)
	// New messages must still arrive exactly once.
	if err := s.fill(p, topic, "new", 25, 30); err != nil {
		return err
	}
	s.awaitArrivals(2 * 30)
	s.awaitQuiet()
	return nil
}
