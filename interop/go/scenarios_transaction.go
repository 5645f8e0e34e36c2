package main

import (
	"context"
	"fmt"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// listener ends each transaction as its tag specifies, either immediately or when checked.
type listener struct{ *session }

func (l listener) ExecuteLocalTransaction(m *primitive.Message) primitive.LocalTransactionState {
	switch m.GetTags() {
	case "commit":
		return primitive.CommitMessageState
	case "rollback":
		return primitive.RollbackMessageState
	}
	return primitive.UnkonwnState
}

func (l listener) CheckLocalTransaction(m *primitive.MessageExt) primitive.LocalTransactionState {
	l.event("checked", fields{"topic": m.Topic, "tags": m.GetTags(),
		"id": m.GetProperty(primitive.PropertyUniqueClientMessageIdKeyIndex), "sha": digest(m.Body)})
	return primitive.CommitMessageState
}

// transaction commits a third of its transactions, rolls back a third and commits the rest when
// checked.
func transaction(s *session) error {
	count, topic := s.number("transactions", 300), s.topic("t")
	if err := s.createTopic(topic, 4); err != nil {
		return err
	}
	if _, err := s.consumer("A", s.group("g"), topic, "*"); err != nil {
		return err
	}
	p, err := rocketmq.NewTransactionProducer(listener{s}, producer.WithNameServer(s.servers()),
		producer.WithGroupName("G-transactions-"+s.run()),
		producer.WithInstanceName("transactions-"+s.run()), producer.WithSendMsgTimeout(sendTimeout))
	if err != nil {
		return err
	}
	if err := p.Start(); err != nil {
		return err
	}
	s.closers = append(s.closers, func() { _ = p.Shutdown() })
	for i := range count {
		tag := [...]string{"commit", "rollback", "check"}[i%3]
		m := s.message(topic, tag, i, 64+i)
		m.Flag = 0 // Apache drops the flag when it copies a half message
		r, err := p.SendMessageInTransaction(context.Background(), m)
		if err != nil {
			return fmt.Errorf("transaction %d: %w", i, err)
		}
		s.sent(tag, m, r.SendResult)
	}
	s.awaitArrivals(count / 3 * 2)
	s.awaitQuiet()
	return nil
}
