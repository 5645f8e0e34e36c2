package remoting

import (
	"time"

	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/wire"
)

// tryCommit serves an admitted END_TRANSACTION on the event loop, or returns false without any
// effect. A control worker would cost a commit two changes of thread.
func (c *conn) tryCommit(cmd *wire.Command) bool {
	s := c.server
	// A response may have to wait for replicas. And a commit must not overtake an earlier request
	// of its connection, which could be the rollback of the same transaction.
	needsWorker := !cmd.IsOneway() || cmd.HasDeadline() || c.HasJobs()
	if needsWorker || !s.isMaster() {
		return false
	}
	began := time.Now()
	var call *acl.Call
	if s.access != nil {
		call = &c.loop.call
	}
	var h wire.EndTransactionRequestHeader
	if wire.DecodeHeader(cmd, &h) != nil || !s.transactions.TryCommit(&h, call.MayPublish) {
		return false
	}
	c.Loop.NoteAppend()
	s.countCall(wire.RequestEndTransaction, stats.Call{Oneway: true}, time.Since(began))
	return true
}
