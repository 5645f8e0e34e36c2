package timer

import (
	"context"
	"time"

	"peregrine/internal/loop"
	"peregrine/internal/message"
)

// RecoverToRead takes the place of Start in a store from a backup that is only read. It returns
// when the pending timers are those of the end of the log. It delivers none of them.
func (s *Service) RecoverToRead(ctx context.Context) error {
	s.Follow()
	defer s.Stop()
	err := s.follower.CatchUp()
	for q := s.queue(); err == nil && q != nil && s.copier.position() < q.Max(); {
		if !loop.Sleep(ctx, time.Millisecond) {
			return ctx.Err()
		}
	}
	return err
}

// EachPending visits the records of all pending timers of a topic, by their due times. Call it only
// after RecoverToRead.
func (s *Service) EachPending(topic string, visit func(*message.View) error) error {
	var k key
	var record []byte
	var v message.View
	for l := s.newListing(); ; {
		r, head, err := l.head()
		if head == nil {
			return err
		}
		k = append(k[:0], head.key()...)
		isWanted := k.kind() == kindTimer && string(k.topic()) == topic
		if isWanted {
			if record, err = recordOf(r, head, record); err != nil {
				return err
			}
		}
		l.removeHead(r)
		if !s.isPending(l, k) || !isWanted {
			continue
		}
		if err := message.ParseView(record, &v); err != nil {
			return err
		}
		if err := visit(&v); err != nil {
			return err
		}
	}
}
