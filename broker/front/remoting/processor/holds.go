package processor

import (
	"fmt"

	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/names"
	"peregrine/wire"
)

// unsubscribeGroup serves UNSUBSCRIBE_GROUP.
func (s *service) unsubscribeGroup(r *Request, h wire.TopicGroupRequestHeader) wire.Reply {
	if s.Groups.Find(h.Group) == nil {
		return failure(wire.ResponseSubscriptionGroupNotExist, "Group "+names.Quote(h.Group)+" does not exist")
	}
	if s.Progress.HasMember(h.Group, h.Topic) {
		return failure(wire.ResponseInvalidParameter, fmt.Sprintf("a member of group %s still consumes topic %s; stop that member first",
			names.Quote(h.Group), names.Quote(h.Topic)))
	}
	if s.Offsets.Of(h.Group, h.Topic) == nil {
		return failure(wire.ResponseQueryNotFound,
			fmt.Sprintf("group %s has no offsets in topic %s", names.Quote(h.Group), names.Quote(h.Topic)))
	}
	s.Offsets.EndActivity(h.Group, h.Topic)
	rejection := s.State.FlushSynced(statelog.Offsets)
	return s.replyToChange(r, rejection, "group unsubscribed by an administrator", "topic", names.Quote(h.Topic), "group", h.Group)
}

// groupHolds returns the value of wire.GroupHoldsKey, or "" if retention keeps nothing for a group.
func (s *service) groupHolds() string {
	var holds []wire.GroupHold
	for _, h := range s.Store.Retention().Holds {
		if h.Group != "" {
			activeAt := int64(s.Offsets.ActiveAt(h.Group, h.Topic))
			holds = append(holds, wire.GroupHold{Group: h.Group, Topic: h.Topic, Bytes: h.Bytes, ActiveAt: activeAt})
		}
	}
	if len(holds) == 0 {
		return ""
	}
	return string(wire.EncodeBody(holds))
}
