package processor

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"peregrine/broker/tables/names"
	"peregrine/broker/tables/offsets"
	"peregrine/wire"
)

// deletionsMax bounds the names of one request. Each takes several syncs on a control worker.
const deletionsMax = 1000

// deleteTopicList serves DELETE_TOPIC_IN_BROKER_LIST (5002; AdminBrokerProcessor.deleteTopicList of
// 5.5.1).
func (s *service) deleteTopicList(r *Request) wire.Reply {
	var body struct {
		TopicList []string `json:"topicList"`
	}
	if err := wire.DecodeBody(r.Cmd.Body, &body); err != nil && len(r.Cmd.Body) > 0 {
		return wire.ReplyOf(err)
	}
	check := func(name string) *wire.Error {
		return cmp.Or(r.Access.AuthorizeNames(nil, name), s.Topics.CheckDeletable(name))
	}
	return deleteEach(r, "topicList", body.TopicList, check, func(name string) wire.Reply {
		return s.deleteNamedTopic(r, wire.TopicRequestHeader{Topic: name})
	})
}

// deleteGroupList serves DELETE_SUBSCRIPTION_GROUP_LIST (5003;
// AdminBrokerProcessor.deleteSubscriptionGroupList of 5.5.1).
func (s *service) deleteGroupList(r *Request) wire.Reply {
	var body struct {
		GroupNameList []string `json:"groupNameList"`
		CleanOffset   bool     `json:"cleanOffset"`
	}
	if err := wire.DecodeBody(r.Cmd.Body, &body); err != nil && len(r.Cmd.Body) > 0 {
		return wire.ReplyOf(err)
	}
	if body.CleanOffset && slices.Contains(body.GroupNameList, offsets.TransactionGroup) {
		return reservedOffsets
	}
	check := func(name string) *wire.Error {
		if strings.TrimSpace(name) == "" {
			return wire.NewError(wire.ResponseInvalidParameter, "groupNameList has a blank name")
		}
		return r.Access.AuthorizeNames(&name)
	}
	return deleteEach(r, "groupNameList", body.GroupNameList, check, func(name string) wire.Reply {
		return s.deleteGroup(r, wire.DeleteSubscriptionGroupRequestHeader{GroupName: name, CleanOffset: body.CleanOffset})
	})
}

// deleteEach deletes nothing unless all names pass check. It then stops at the first failure, or
// when the connection closes, which keeps a long list from holding up a shutdown.
func deleteEach(r *Request, field string, list []string, check func(string) *wire.Error, remove func(string) wire.Reply) wire.Reply {
	if len(list) == 0 || len(list) > deletionsMax {
		return failure(wire.ResponseInvalidParameter, fmt.Sprintf("%s must have 1 to %d names", field, deletionsMax))
	}
	list = names.LastOfEach(list, func(name string) string { return name })
	for _, name := range list {
		if rejection := check(name); rejection != nil {
			return rejection.Reply()
		}
	}
	for i, name := range list {
		if r.Context.Err() != nil {
			return failure(wire.ResponseSystemError, "the connection was closed")
		}
		if reply := remove(name); reply.Code != wire.ResponseSuccess {
			return failure(reply.Code, fmt.Sprintf("stopped at %s, after %d of %d: %s", names.Quote(name), i, len(list), reply.Remark))
		}
	}
	return success(nil, nil)
}
