package grpc

import (
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"

	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/wire"
)

// These steps have an effect only in development mode; see topics.Table.CreateOnFirstUse.

func (m *sentMessage) neededType() string {
	return topics.NeededType(len(m.liteTopic) > 0, m.hasPriority)
}

// adoptType gives the topic of a send the type that its messages need. It may block.
func (c *call) adoptType(messages []sentMessage) error {
	for i := range messages {
		if kind := messages[i].neededType(); kind != "" {
			return c.conn.server.Topics.AdoptType(c.sent.topic.Name(), kind).OrNil()
		}
	}
	return nil
}

// bindOnFirstUse creates the missing group of a lite consumer, and makes its topic a parent.
func (s *Server) bindOnFirstUse(settings *pb.Settings) error {
	cfg := s.Config.Get()
	sub := settings.GetSubscription()
	createsOnFirstUse := cfg.Dev && !cfg.Authenticates()
	if !createsOnFirstUse || !isLiteClient(settings) || len(sub.Subscriptions) == 0 {
		return nil
	}
	parent, name, err := s.checkConsumer(resourceOf(sub.Subscriptions[0].Topic), resourceOf(sub.Group))
	if err != nil {
		return err
	}
	if rejection := s.Topics.AdoptType(parent, "LITE"); rejection != nil {
		return rejection.OrNil()
	}
	if s.Groups.Find(name) != nil || !s.Groups.AutoCreates(name) {
		return nil
	}
	group := wire.NewSubscriptionGroupConfig(name)
	group.ConsumeMessageOrderly = true
	group.Attributes = map[string]string{"+lite.bind.topic": parent}
	return s.Groups.Update(account.None, group).OrNil()
}

// devPollingMax is how long a receive waits if stopsQuickly.
const devPollingMax = 500 * time.Millisecond

// stopsQuickly reports whether r is of a push consumer in development mode. Such a consumer waits
// for its open receives when it stops, which would add a long poll to each test.
func (r *receiver) stopsQuickly() bool { return !r.isSimple && r.call.conn.server.Config.Get().Dev }
