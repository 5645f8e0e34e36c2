package main

import (
	"context"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
)

func (s *session) differentIDs() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	ids := map[string]bool{}
	for key := range s.unique {
		ids[key[1:]] = true // strip the one-letter consumer name
	}
	return len(ids)
}

// survive keeps a producer and a consumer running across a broker restart.
func survive(s *session) error {
	topic := s.topic("t")
	p, err := s.producer()
	if err != nil {
		return err
	}
	if err := s.sendMany(p, topic, "early", 0, 50); err != nil {
		return err
	}
	if _, err := s.consumer("A", s.group("g"), topic, "*"); err != nil {
		return err
	}
	s.awaitArrivals(50)
	s.awaitQuiet()
	if err := s.pauseForRestart(); err != nil {
		return err
	}
	for i := 50; i < 100; i++ {
		m := s.message(topic, "late", i, 64+i)
		r, err := s.sendWithRetry(p, m)
		if err != nil {
			return err
		}
		s.sent("sync", m, r)
	}
	s.awaitArrivals(100)
	s.awaitQuiet()
	return nil
}

// before leaves 100 unread messages in one topic and 50 consumed ones in another.
func before(s *session) error {
	waiting, consumed := "waiting-"+s.run(), "consumed-"+s.run()
	p, err := s.producer()
	if err != nil {
		return err
	}
	if err := s.sendMany(p, waiting, "w", 0, 100); err != nil {
		return err
	}
	if err := s.sendMany(p, consumed, "c", 100, 150); err != nil {
		return err
	}
	c, err := s.consumer("before", "G-consumed-"+s.run(), consumed, "*")
	if err != nil {
		return err
	}
	s.awaitArrivals(50)
	s.awaitQuiet()
	return c.Shutdown()
}

// after runs in a new process after the restart. It expects all of the unread topic and only new
// messages of the other.
func after(s *session) error {
	waiting, consumed := "waiting-"+s.run(), "consumed-"+s.run()
	if _, err := s.consumer("waiting", "G-waiting-"+s.run(), waiting, "*"); err != nil {
		return err
	}
	if _, err := s.consumer("after", "G-consumed-"+s.run(), consumed, "*"); err != nil {
		return err
	}
	p, err := s.producer()
	if err != nil {
		return err
	}
	if err := s.sendMany(p, consumed, "c", 150, 170); err != nil {
		return err
	}
	s.awaitArrivals(100 + 20)
	s.awaitQuiet()
	return nil
}

// sendWithRetry resends a message until it is acknowledged.
func (s *session) sendWithRetry(p rocketmq.Producer, m *primitive.Message) (*primitive.SendResult, error) {
	end := time.Now().Add(waitTimeout)
	for failures := 1; ; failures++ {
		r, err := p.SendSync(context.Background(), m)
		if err == nil {
			return r, nil
		}
		if time.Now().After(end) {
			return nil, err
		}
		s.event("retry", fields{"failures": failures, "error": err.Error()})
		time.Sleep(250 * time.Millisecond)
	}
}

// cuts runs two consumers for each of the topics plain and fifo until the harness ends it.
func cuts(s *session) error {
	// A queue that the first orderly member lost to the second would stay locked for a minute.
	s.waitForMembers(2)
	for _, topic := range []string{"plain", "fifo"} {
		for _, member := range []string{topic + "A", topic + "B"} {
			listen := func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
				for _, m := range messages {
					from := time.Now().UnixMilli()
					if topic == "fifo" {
						time.Sleep(100 * time.Millisecond)
					}
					s.event("finished", fields{"by": member, "id": string(m.Body), "from": from, "at": time.Now().UnixMilli()})
				}
				return consumer.ConsumeSuccess, nil
			}
			if _, err := s.pushConsumer(member, topic, topic, "*", listen, consumer.WithConsumerOrder(topic == "fifo")); err != nil {
				return err
			}
		}
	}
	until(waitTimeout, func() bool { return len(s.share("fifoA")) > 0 && len(s.share("fifoB")) > 0 })
	s.waitForMembers(0)
	s.event("ready", nil)
	<-s.gate
	return nil
}
