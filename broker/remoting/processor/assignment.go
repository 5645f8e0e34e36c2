package processor

import (
	"slices"
	"strings"

	"peregrine/broker/names"
	"peregrine/broker/pop"
	"peregrine/broker/topics"
	"peregrine/wire"
)

// assignment is common.message.MessageQueueAssignment.
type assignment struct {
	MessageQueue wire.MessageQueue `json:"messageQueue"`
	Mode         string            `json:"mode"`
}

// queryAssignment serves QUERY_ASSIGNMENT (400; QueryAssignmentProcessor.queryAssignment). It
// assigns queues to clients that leave rebalancing to the broker. If there is no assignment, it
// succeeds without a list.
func (s *service) queryAssignment(r *Request) wire.Reply {
	var q struct {
		Topic         *string `json:"topic"`
		ConsumerGroup *string `json:"consumerGroup"`
		ClientID      string  `json:"clientId"`
		StrategyName  string  `json:"strategyName"`
		MessageModel  string  `json:"messageModel"`
	}
	if err := wire.DecodeBody(r.Cmd.Body, &q); err != nil {
		return wire.ReplyOf(err)
	}
	clustering := q.MessageModel == "CLUSTERING"
	switch {
	case q.Topic == nil:
		return failure(wire.ResponseSystemError, "topic is missing in the body")
	case clustering && q.ConsumerGroup == nil:
		return failure(wire.ResponseSystemError, "consumerGroup is missing in the body")
	case !clustering && q.MessageModel != "BROADCASTING" && q.MessageModel != "LITE_SELECTIVE":
		return failure(wire.ResponseSystemError, "messageModel is missing in the body or unknown: "+names.Quote(q.MessageModel))
	}
	var body struct {
		MessageQueueAssignments *[]assignment `json:"messageQueueAssignments,omitempty"`
	}
	topic := s.Topics.Find(*q.Topic)
	if topic == nil || q.MessageModel == "LITE_SELECTIVE" {
		return success(nil, wire.EncodeBody(body))
	}
	queues := 0
	if config := topic.Config(); config.Perm&wire.PermRead != 0 {
		if isTooWide(config) {
			return tooWide
		}
		queues = int(min(config.ReadQueueNums, topics.QueueNumsMax))
	}
	mode := s.requestMode(q.ConsumerGroup, *q.Topic)
	list := []assignment{}
	add := func(first, end, step int) {
		for id := first; id < end; id += step {
			list = append(list, assignment{s.messageQueue(*q.Topic, int32(id)), mode.Mode})
		}
	}
	if !clustering {
		add(0, queues, 1)
	} else {
		members := s.Clients.ConsumerIDs(*q.ConsumerGroup)
		first, end, step, ok := shareOf(q.StrategyName, q.ClientID, members, queues)
		switch at, shared := slices.Index(members, q.ClientID), int(mode.PopShareQueueNum); { // allocate4Pop
		case !ok:
			return success(nil, wire.EncodeBody(body))
		case mode.Mode == "POP" && (shared <= 0 || shared >= len(members)-1):
			add(int(pop.AnyQueue), 0, 1)
		case mode.Mode != "POP" || at < 0:
			add(first, end, step)
		case len(members) > queues:
			add(at%queues, at%queues+1, 1)
		default:
			for i := range shared + 1 {
				add(shareAt(q.StrategyName, (at+i)%len(members), len(members), queues))
			}
		}
	}
	body.MessageQueueAssignments = &list
	return success(nil, wire.EncodeBody(body))
}

// requestMode returns how a group, which may be nil, reads a topic.
func (s *service) requestMode(group *string, topic string) pop.Mode {
	if group != nil {
		if mode, ok := s.Pops.Modes().Get(*group, topic); ok {
			return mode
		}
	}
	if strings.HasPrefix(topic, topics.RetryPrefix) {
		return pop.Mode{Mode: "PULL"}
	}
	c := s.Config.Get()
	return pop.Mode{Mode: c.DefaultMessageRequestMode, PopShareQueueNum: int32(c.DefaultPopShareQueueNum)}
}

// setRequestMode serves SET_MESSAGE_REQUEST_MODE (401;
// QueryAssignmentProcessor.setMessageRequestMode). Clients follow with their next assignment.
func (s *service) setRequestMode(r *Request) wire.Reply {
	mode := pop.Mode{Mode: "PULL"}
	if err := wire.DecodeBody(r.Cmd.Body, &mode); err != nil {
		return wire.ReplyOf(err)
	}
	switch {
	case mode.Mode != "PULL" && mode.Mode != "POP":
		return failure(wire.ResponseSystemError, "mode must be PULL or POP, not "+names.Quote(mode.Mode))
	case strings.HasPrefix(mode.Topic, topics.RetryPrefix):
		return failure(wire.ResponseNoPermission, "retry topic is not allowed to set mode")
	case s.Topics.Find(mode.Topic) == nil:
		return failure(wire.ResponseTopicNotExist, "topic["+names.Quote(mode.Topic)+"] not exist")
	case s.Groups.LookupOrCreate(mode.ConsumerGroup) == nil:
		return failure(wire.ResponseSubscriptionGroupNotExist, "subscription group does not exist")
	}
	rejection := s.Pops.Modes().Set(mode)
	if rejection == nil {
		s.Logger.Info("request mode set by an administrator", "topic", mode.Topic, "group", mode.ConsumerGroup, "mode", mode.Mode,
			"remote", r.Remote)
	}
	return replyOf(rejection)
}

// allRequestModes serves GET_ALL_MESSAGE_REQUEST_MODE (402).
func (s *service) allRequestModes(*Request) wire.Reply { return success(nil, s.Pops.Modes().Body()) }

// shareOf returns a member's queue ids: every step-th one in [first, end). ok is false if there is
// nothing to assign or the strategy is unknown (AllocateMessageQueueAveragely,
// AllocateMessageQueueAveragelyByCircle). It sorts members.
func shareOf(strategy, client string, members []string, queues int) (first, end, step int, ok bool) {
	if client == "" || len(members) == 0 || queues <= 0 || strategy != "AVG" && strategy != "AVG_BY_CIRCLE" {
		return 0, 0, 1, false
	}
	slices.Sort(members)
	at := slices.Index(members, client)
	if at < 0 {
		return 0, 0, 1, true
	}
	first, end, step = shareAt(strategy, at, len(members), queues)
	return first, end, step, true
}

// shareAt is shareOf for the member at an index of the sorted list.
func shareAt(strategy string, at, members, queues int) (first, end, step int) {
	if strategy == "AVG_BY_CIRCLE" {
		return at, queues, members
	}
	each, more := queues/members, queues%members
	share := func(at int) int { return at*each + min(at, more) } // the first ones get one more
	return share(at), share(at + 1), 1
}
