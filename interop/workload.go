package interop

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"peregrine/internal/message"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// This file has the client's steps that the workloads of the soak and failover tests share.

// TopicHeader returns the header that creates a readable and writable topic.
func TopicHeader(topic string, queues int32) *wire.CreateTopicRequestHeader {
	return &wire.CreateTopicRequestHeader{Topic: topic, DefaultTopic: "TBW102", ReadQueueNums: queues, WriteQueueNums: queues,
		Perm: 6, TopicFilterType: wire.TopicFilterSingleTag}
}

// SendResult is the response to an acknowledged send.
type SendResult struct {
	wire.SendMessageResponseHeader
	CommitLogOffset int64 // from the message id
}

// SendMessage sends one message. Any response but SEND_OK is an error that HasCode recognizes.
func SendMessage(ctx context.Context, c *wireclient.Client, h *wire.SendMessageHeader, body []byte) (sent SendResult, _ error) {
	cmd, err := c.Do(ctx, wireclient.Send(h, body))
	if err != nil {
		return sent, err
	}
	err = cmp.Or(wireclient.Check(wire.RequestSendMessageV2, cmd), wire.DecodeHeader(cmd, &sent.SendMessageResponseHeader))
	if err != nil {
		return sent, err
	}
	_, phy, err := message.ParseOffsetMsgID([]byte(sent.MsgID))
	sent.CommitLogOffset = int64(phy)
	return sent, err
}

// EndHeader returns the header that ends the transaction of a half message. decision is one of
// message.SysFlagTransactionCommit, Rollback and NotType.
func (r SendResult) EndHeader(group, uniqueKey string, decision int32) wire.EndTransactionRequestHeader {
	return wire.EndTransactionRequestHeader{ProducerGroup: group, MsgID: uniqueKey, TranStateTableOffset: r.QueueOffset,
		CommitLogOffset: r.CommitLogOffset, CommitOrRollback: decision}
}

// PopResult is the response to a pop.
type PopResult struct {
	wire.PopMessageResponseHeader
	Messages     []message.View
	group, topic string
}

// PopMessages pops once. A poll that times out has no messages, and is no error.
func PopMessages(ctx context.Context, c *wireclient.Client, h wire.PopMessageRequestHeader) (*PopResult, error) {
	result := &PopResult{group: h.ConsumerGroup, topic: h.Topic}
	cmd, err := c.Call(ctx, wire.RequestPopMessage, h, nil)
	if HasCode(err, wire.ResponsePollingTimeout) {
		return result, nil
	} else if err != nil {
		return nil, err
	}
	if err := wire.DecodeHeader(cmd, &result.PopMessageResponseHeader); err != nil {
		return nil, err
	}
	for body := cmd.Body; len(body) > 0; {
		var v message.View
		if err := message.ParseView(body, &v); err != nil {
			return nil, err
		}
		result.Messages = append(result.Messages, v)
		body = body[v.Size:]
	}
	return result, nil
}

// AckHeader returns the header that acknowledges one of the messages. The handle has the format of
// ExtraInfoUtil. A retried message brings its own.
func (r *PopResult) AckHeader(brokerName string, v *message.View) wire.AckMessageRequestHeader {
	ack := wire.AckMessageRequestHeader{ConsumerGroup: r.group, Topic: r.topic, QueueID: int32(v.QueueID), Offset: int64(v.QueueOffset),
		ExtraInfo: fmt.Sprintf("%d %d %d %d 0 %s %d %[1]d", v.QueueOffset, r.PopTime, r.InvisibleTime, r.ReviveQID, brokerName, v.QueueID)}
	if handle, ok := message.GetProperty(v.Properties, message.PropertyPopCK); ok {
		ack.ExtraInfo = string(handle)
		ack.Topic = wire.PopRetryTopic(r.group, r.topic, wire.PopRetryMarker(ack.ExtraInfo))
	}
	return ack
}

// HasCode reports whether err is a response with this code.
func HasCode(err error, code wire.ResponseCode) bool {
	e, ok := errors.AsType[*wireclient.ResponseError](err)
	return ok && e.Code == code
}
