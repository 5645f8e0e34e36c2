package processor

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"peregrine/broker/front/remoting/relay"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/quota"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Timeouts of calls to clients (AdminBrokerProcessor.callConsumer, Broker2Client.getConsumeStatus).
const (
	relayTimeout  = 10 * time.Second
	statusTimeout = 5 * time.Second
)

// statusClientsMax bounds the clients that consumerStatus calls.
const statusClientsMax = 1024

// runningInfo serves GET_CONSUMER_RUNNING_INFO (307). It forwards the consumer's report unchanged,
// and that report covers all topics of the group.
func (s *service) runningInfo(r *Request, h wire.GetConsumerRunningInfoRequestHeader) wire.Reply {
	hides := func(topic string) bool { return r.hides(h.ConsumerGroup, topic) }
	group := s.Clients.LookupGroup([]byte(h.ConsumerGroup))
	if group != nil && slices.ContainsFunc(slices.Collect(maps.Keys(group.Subscriptions())), hides) {
		return failure(wire.ResponseNoPermission, "no permission to see a member's report; that needs Get on all topics of the group")
	}
	return s.callConsumer(r, wire.RequestGetConsumerRunningInfo, h.ConsumerGroup, h.ClientID, h, nil)
}

// consumeDirectly serves CONSUME_MESSAGE_DIRECTLY (309). It makes a consumer process one message
// regardless of its offsets.
func (s *service) consumeDirectly(r *Request, h wire.ConsumeMessageDirectlyRequestHeader) wire.Reply {
	h.BrokerName = s.Config.Get().BrokerName
	if topic := s.Topics.Find(h.Topic); topic != nil {
		h.TopicSysFlag = &topic.Config().TopicSysFlag
	}
	if group := s.Groups.Find(h.ConsumerGroup); group != nil {
		h.GroupSysFlag = &group.Config().GroupSysFlag
	}
	body := r.Cmd.Body
	needs := []acl.Resource{acl.Group([]byte(h.ConsumerGroup))}
	if h.MsgID != "" {
		_, at, err := message.ParseOffsetMsgID([]byte(h.MsgID))
		if err != nil {
			return failure(wire.ResponseSystemError, "msgId: "+err.Error())
		}
		var v message.View
		if body, err = s.readMessage(at, &v); err != nil {
			r.awaits(err)
			return failure(wire.ResponseSystemError, "no message for msgId "+names.Quote(h.MsgID)+": "+err.Error())
		}
		if err := authorizeReading(r, &v); err != nil {
			return err.Reply()
		}
		if !v.HasOffsetMsgID(h.MsgID) {
			return failure(wire.ResponseSystemError, "the offset holds another message than msgId names")
		}
		needs = append(needs, resourceOf(&v))
		meters := s.Quotas.Find(quota.Consume, r.Access.Account(), "")
		delay, rejection := meters.Admit(1, len(body))
		if rejection != nil {
			return rejection.Reply()
		}
		r.Delay = delay
	}
	return s.callConsumer(r, wire.RequestConsumeMessageDirectly, h.ConsumerGroup, h.ClientID, h, body, needs...)
}

// callableVersionMin is the oldest client version that accepts calls (V3_1_8_SNAPSHOT).
const callableVersionMin = 62

// callConsumer calls a member of a group and forwards its response
// (AdminBrokerProcessor.callConsumer). The member itself must be allowed to consume needs: a tool
// that resends a dead letter takes the message id from the letter, which a tenant can forge.
func (s *service) callConsumer(
	r *Request, code wire.RequestCode, group, clientID string, header any, body []byte, needs ...acl.Resource,
) wire.Reply {
	client, ok := s.Clients.FindConsumer(group, clientID)
	switch {
	case !ok:
		return failure(wire.ResponseSystemError, fmt.Sprintf("The Consumer <%s> <%s> not online",
			names.Quote(group), names.Quote(clientID)))
	case slices.ContainsFunc(needs, func(need acl.Resource) bool { return !client.Access.MayConsume(need) }):
		return failure(wire.ResponseNoPermission, "the user of the consumer <"+names.Quote(clientID)+"> may not consume this message")
	case client.Version < callableVersionMin:
		return failure(wire.ResponseSystemError, fmt.Sprintf("The Consumer <%s> Version <%d> too low to finish, "+
			"please upgrade it to V3_1_8_SNAPSHOT", names.Quote(clientID), client.Version))
	}
	later := r.Later()
	s.Relay.Call(r.Access.Account(), client.Peer, code, header, body, relayTimeout, func(a *relay.Response, err error) {
		switch {
		case errors.Is(err, relay.ErrTimeout):
			later(failure(wire.ResponseConsumeMsgTimeout, fmt.Sprintf("consumer <%s> <%s> Timeout: %s",
				names.Quote(group), names.Quote(clientID), err)))
		case err != nil:
			later(failure(wire.ResponseSystemError, fmt.Sprintf("invoke consumer <%s> <%s> Exception: %s",
				names.Quote(group), names.Quote(clientID), err)))
		default:
			later(wire.Reply{Code: a.Code, Remark: a.Remark, Body: a.Body})
		}
	})
	return Pending
}

// consumerStatus serves INVOKE_BROKER_TO_GET_CONSUMER_STATUS (223; Broker2Client.getConsumeStatus).
// It collects the local offsets of a group's members by client id, omitting those that do not
// respond.
func (s *service) consumerStatus(r *Request, h wire.GetConsumerStatusRequestHeader) wire.Reply {
	members := s.Clients.Consumers(h.Group)
	if len(members) == 0 {
		return failure(wire.ResponseSystemError, "No Any Consumer online in the consumer group: ["+names.Quote(h.Group)+"]")
	}
	var called []clients.Client
	for i := range members {
		if members[i].Version < wire.VersionResetOffsetPush {
			return failure(wire.ResponseSystemError, fmt.Sprintf("the client does not support this feature. version=%d",
				members[i].Version))
		}
		if h.ClientAddr == "" || h.ClientAddr == members[i].ID {
			called = append(called, members[i])
		}
	}
	called = called[:min(len(called), statusClientsMax)]
	body := wire.ConsumerStatusBody{ConsumerTable: map[string]map[wire.MessageQueue]int64{},
		MessageQueueTable: map[wire.MessageQueue]int64{}}
	if len(called) == 0 {
		return success(nil, wire.EncodeBody(body))
	}
	later := r.Later()
	var mu sync.Mutex // guards body and left
	left := len(called)
	header := wire.GetConsumerStatusRequestHeader{Topic: h.Topic, Group: h.Group}
	for _, client := range called {
		const code = wire.RequestGetConsumerStatusFromClient
		s.Relay.Call(r.Access.Account(), client.Peer, code, header, nil, statusTimeout, func(a *relay.Response, err error) {
			mu.Lock()
			defer mu.Unlock()
			if err == nil && a.Code == wire.ResponseSuccess {
				if table, err := clientOffsets(a.Body); err == nil {
					body.ConsumerTable[client.ID] = table
				}
			}
			if left--; left == 0 {
				later(success(nil, wire.EncodeBody(body)))
			}
		})
	}
	return Pending
}

// clientOffsets decodes a response to GET_CONSUMER_STATUS_FROM_CLIENT, a map keyed by queue.
func clientOffsets(body []byte) (map[wire.MessageQueue]int64, error) {
	var raw struct {
		MessageQueueTable map[string]int64 `json:"messageQueueTable"`
	}
	if err := wire.DecodeBody(body, &raw); err != nil {
		return nil, err
	}
	table := make(map[wire.MessageQueue]int64, len(raw.MessageQueueTable))
	for key, offset := range raw.MessageQueueTable {
		var mq wire.MessageQueue
		if err := json.Unmarshal([]byte(key), &mq); err != nil {
			return nil, err
		}
		table[mq] = offset
	}
	return table, nil
}
