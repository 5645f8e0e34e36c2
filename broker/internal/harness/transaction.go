package harness

import (
	"peregrine/internal/message"
	"peregrine/wire"
)

// QuickChecks shortens the check intervals.
var QuickChecks = []string{"transactionTimeOut=300", "transactionCheckInterval=200", "transactionOpBatchInterval=100"}

// Transactional is a client that sends half messages and responds to checks.
type Transactional struct{ *Client }

// Begin sends a half message and returns the header that ends its transaction.
func (c Transactional) Begin(topic string, queueID int32, body string, more string) *wire.EndTransactionRequestHeader {
	c.T.Helper()
	h := SendHeader(topic, queueID, "UNIQ_KEY\x01KEY"+body+"\x02TRAN_MSG\x01true\x02PGROUP\x01PG\x02"+more)
	h.SysFlag = message.SysFlagTransactionPrepared
	cmd := c.MustSend(h, []byte(body))
	var response wire.SendMessageResponseHeader
	if err := wire.DecodeHeader(cmd, &response); err != nil {
		c.T.Fatal(err)
	}
	_, at, err := message.ParseOffsetMsgID([]byte(response.MsgID))
	if err != nil || response.QueueID != queueID || response.TransactionID == nil || *response.TransactionID != "KEY"+body {
		c.T.Fatalf("response to a half message: %+v, %v", response, err)
	}
	return &wire.EndTransactionRequestHeader{ProducerGroup: "PG", TranStateTableOffset: response.QueueOffset,
		CommitLogOffset: int64(at), MsgID: "KEY" + body}
}

// End ends a transaction one-way, as the Java client does.
func (c Transactional) End(h *wire.EndTransactionRequestHeader, state int32) {
	c.T.Helper()
	h.CommitOrRollback = state
	c.Write(wire.AppendRequest(nil, c.Encoding, wire.RequestEndTransaction, c.Next(), wire.FlagOneway, wire.LanguageJava,
		wire.Version, h, nil))
}

func (c Transactional) Join() {
	c.T.Helper()
	if cmd := c.Call(wire.RequestHeartBeat, nil,
		[]byte(`{"clientID":"tx","producerDataSet":[{"groupName":"PG"}],"consumerDataSet":[]}`)); cmd.Code != 0 {
		c.T.Fatalf("heartbeat: %d %s", cmd.Code, cmd.Remark)
	}
}

// RespondToChecks responds to n checks with the state that decide returns.
func (c Transactional) RespondToChecks(n int, decide func(body string) int32) {
	c.T.Helper()
	for range n {
		cmd := c.Receive()
		var h wire.CheckTransactionStateRequestHeader
		var v message.View
		if err := wire.DecodeHeader(cmd, &h); err != nil || wire.RequestCode(cmd.Code) != wire.RequestCheckTransactionState {
			c.T.Fatalf("no check: %d, %v", cmd.Code, err)
		}
		if err := message.ParseView(cmd.Body, &v); err != nil {
			c.T.Fatal(err)
		}
		yes := true
		c.End(&wire.EndTransactionRequestHeader{ProducerGroup: "PG", TranStateTableOffset: h.TranStateTableOffset,
			CommitLogOffset: h.CommitLogOffset, MsgID: *h.MsgID,
			FromTransactionCheck: &yes}, decide(string(v.Body)))
	}
}
