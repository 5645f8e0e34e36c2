package generator

import (
	"cmp"
	"fmt"

	"peregrine/bench/requests"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	"google.golang.org/protobuf/proto"

	"peregrine/bench/workload"
	"peregrine/internal/message"
	"peregrine/wire"
)

// This file has what the clients do for ordered, delayed and transactional streams.

// topicAttributes has the attributes of a new topic. The gRPC SDKs send a message only to a topic
// of its type.
var topicAttributes = map[workload.Kind]*string{
	workload.Ordered:       new("+message.type=FIFO"),
	workload.Delayed:       new("+message.type=DELAY"),
	workload.Transactional: new("+message.type=TRANSACTION"),
}

// keepsOrder reports whether a group is expected to get the messages of one connection and queue in
// the order in which they were sent.
func (o *Options) keepsOrder() bool {
	return o.Kind == workload.Ordered || (o.Kind == workload.Normal && !o.Pops())
}

// commit ends the transaction of a half message with a one-way request, like the Java client. frame
// is the response a. It does nothing for another response, or if the send has failed.
func (c *conn) commit(o *Options, a requests.Response, frame []byte) error {
	req := c.table.find(a.Opaque)
	if req == nil || a.Code != 0 {
		return nil
	}
	var stored wire.SendMessageResponseHeader
	frame, _, _ = wire.SplitFrame(frame) // the caller has split it before
	cmd := &c.reader.Cmd
	if err := cmp.Or(c.reader.Dec.Decode(frame, cmd), wire.BorrowHeader(cmd, &stored)); err != nil {
		return fmt.Errorf("invalid send response: %w", err)
	}
	_, position, err := message.ParseOffsetMsgID([]byte(stored.MsgID))
	if err != nil {
		return fmt.Errorf("invalid send response: %w", err)
	}
	h := wire.EndTransactionRequestHeader{Topic: new(c.target.topicOf(int(req.queue))), ProducerGroup: o.Group,
		TranStateTableOffset: stored.QueueOffset, CommitLogOffset: int64(position), CommitOrRollback: message.SysFlagTransactionCommit,
		MsgID: *cmp.Or(stored.TransactionID, &stored.MsgID), TransactionID: stored.TransactionID}
	from := len(c.tx)
	c.tx = wire.AppendRequest(c.tx, o.Encoding, wire.RequestEndTransaction, opaqueUntracked, wire.FlagOneway, wire.LanguageGo,
		wire.Version, &h, nil)
	c.seal(from)
	return nil
}

// callCommit is commit for gRPC. encoded is the response to the call send.
func (c *conn) callCommit(send *call, encoded []byte) error {
	var stored pb.SendMessageResponse
	err := proto.Unmarshal(encoded, &stored)
	req := c.table.find(send.opaque)
	if err != nil || req == nil || stored.Status.GetCode() != pb.Code_OK {
		return err
	}
	for _, entry := range stored.Entries {
		c.h2.start(&call{method: methodCommit, opaque: opaqueUntracked, timeout: callTimeout}, &pb.EndTransactionRequest{
			Topic: &pb.Resource{Name: c.target.topicOf(int(req.queue))}, MessageId: entry.MessageId,
			TransactionId: entry.TransactionId, Resolution: pb.TransactionResolution_COMMIT})
	}
	return nil
}
