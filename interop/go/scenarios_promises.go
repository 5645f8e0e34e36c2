package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// These scenarios are those of PromiseScenarios.java.

func replicated(s *session) error {
	p, err := s.producer()
	if err != nil {
		return err
	}
	if err := s.sendMany(p, "replicated", "before", 0, 1); err != nil {
		return err
	}
	if err := s.pauseForRestart(); err != nil {
		return err
	}
	return s.sendMany(p, "replicated", "after", 1, 2)
}

// topicAndProducer creates the scenario's topic with one queue.
func (s *session) topicAndProducer() (string, rocketmq.Producer, error) {
	if err := s.createTopic(s.topic("t"), 1); err != nil {
		return "", nil, err
	}
	p, err := s.producer()
	return s.topic("t"), p, err
}

func intact(s *session) error {
	topic, p, err := s.topicAndProducer()
	if err != nil {
		return err
	}
	for i := range 3 {
		m := primitive.NewMessage(topic, fmt.Append(nil, "pay 10", i)).WithTag(fmt.Sprint("m", i))
		if _, err := p.SendSync(context.Background(), m); err != nil {
			return err
		}
	}
	if err := s.pauseForRestart(); err != nil {
		return err
	}
	if _, err := s.consumer("A", s.group("g"), topic, "*"); err != nil {
		return err
	}
	s.awaitTagged("m2", 1)
	s.awaitQuiet()
	return nil
}

// postponed has only the steps that need no received message, and a batch with a delay level, which
// the Java client would refuse itself.
func postponed(s *session) error {
	topic, p, err := s.topicAndProducer()
	if err != nil {
		return err
	}
	if _, err := s.consumer("A", s.group("g"), topic, "*"); err != nil {
		return err
	}
	vendor := primitive.NewMessage(topic, []byte("m")).WithTag("5000")
	vendor.WithProperty("__STARTDELIVERTIME", fmt.Sprint(time.Now().UnixMilli()+5000))
	if _, err := p.SendSync(context.Background(), vendor); err != nil {
		return err
	}
	prompt := primitive.NewMessage(topic, []byte("m")).WithTag("0")
	delayed := primitive.NewMessage(topic, []byte("m")).WithTag("5000").WithDelayTimeLevel(2)
	if _, err := p.SendSync(context.Background(), prompt, delayed); err != nil {
		return err
	}
	s.awaitDeliveries(3)
	return nil
}

// lateListener answers "unknown" to 17 checks, and then commits.
type lateListener struct{ checks atomic.Int32 }

func (*lateListener) ExecuteLocalTransaction(*primitive.Message) primitive.LocalTransactionState {
	return primitive.UnkonwnState
}

func (l *lateListener) CheckLocalTransaction(*primitive.MessageExt) primitive.LocalTransactionState {
	if l.checks.Add(1) > 17 {
		return primitive.CommitMessageState
	}
	return primitive.UnkonwnState
}

func lateCommit(s *session) error {
	topic := s.topic("t")
	if err := s.createTopic(topic, 1); err != nil {
		return err
	}
	if _, err := s.consumer("A", s.group("g"), topic, "*"); err != nil {
		return err
	}
	p, err := rocketmq.NewTransactionProducer(&lateListener{}, producer.WithNameServer(s.servers()),
		producer.WithGroupName(s.group("late")), producer.WithInstanceName("late-"+s.run()), producer.WithSendMsgTimeout(sendTimeout))
	if err != nil {
		return err
	}
	if err := p.Start(); err != nil {
		return err
	}
	s.closers = append(s.closers, func() { _ = p.Shutdown() })
	if _, err := p.SendMessageInTransaction(context.Background(), primitive.NewMessage(topic, []byte("m")).WithTag("late")); err != nil {
		return err
	}
	s.awaitArrivals(1)
	s.awaitQuiet()
	return nil
}
