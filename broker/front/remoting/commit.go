package remoting

import (
	"time"

	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/wire"
)

// commitHeader has the fields of wire.EndTransactionRequestHeader that the usual commit needs. The
// others are pointers, whose decoding would allocate.
type commitHeader struct {
	ProducerGroup        string `wire:"producerGroup,required"`
	TranStateTableOffset int64  `wire:"tranStateTableOffset,required"`
	CommitLogOffset      int64  `wire:"commitLogOffset,required"`
	CommitOrRollback     int32  `wire:"commitOrRollback,required"`
	MsgID                string `wire:"msgId"`
}

// tryCommit serves an admitted END_TRANSACTION on the event loop, or returns false without any
// effect. A control worker would cost a commit two changes of thread.
//
// hot: see transaction.Service.TryCommit.
func (c *conn) tryCommit(cmd *wire.Command) bool {
	s := c.server
	// Only a one-way commit can run on the loop, because a response may have to wait for replicas.
	// Also, a commit must not overtake an earlier request of its connection that is with a worker,
	// which could be the rollback of the same transaction.
	needsWorker := !cmd.IsOneway() || cmd.HasDeadline() || c.HasJobs()
	if needsWorker || !s.isMaster() {
		return false
	}
	began := time.Now()
	var call *acl.Call
	if s.access != nil {
		call = &c.loop.call
	}
	decoded := &c.loop.commitHeader
	// The decoded strings alias the read buffer, so do not keep them after this request.
	defer func() { *decoded = commitHeader{} }()
	if wire.BorrowHeader(cmd, decoded) != nil {
		return false
	}
	h := wire.EndTransactionRequestHeader{ProducerGroup: decoded.ProducerGroup, TranStateTableOffset: decoded.TranStateTableOffset,
		CommitLogOffset: decoded.CommitLogOffset, CommitOrRollback: decoded.CommitOrRollback, MsgID: decoded.MsgID}
	if !s.o.Transactions.TryCommit(&h, call.MayPublish, &c.loop.commit) {
		return false
	}
	c.Loop.NoteAppend()
	s.countCall(wire.RequestEndTransaction, stats.Call{Oneway: true}, time.Since(began))
	return true
}
