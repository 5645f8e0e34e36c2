package gateway

import (
	"time"

	"peregrine/broker/front/grpc"
	"peregrine/wire"
)

// A change whose sender has given up must have no effect. If this node was frozen, it may be
// minutes old, and delete a topic that has been created again. The master checks a
// wire.DeadlineField itself. But mqadmin sends none, and a gRPC call says only how long it may
// take, so each node on the way refuses what has waited too long there.

var failLate = unavailable(wire.ErrLate.Remark)

// refuseLate rejects a change that has just been read, if its sender may have given up.
//
// hot: 0 allocs for other requests.
func (c *conn) refuseLate(cmd *wire.Command) (refused bool) {
	if !cmd.Row().Has(wire.AdminChange) || cmd.IsResponse() {
		return false
	}
	return c.refuseAfter(cmd, c.net.Waited())
}

// refuseHeld is refuseLate for a frame that has been held.
func (c *conn) refuseHeld(r request) (refused bool) {
	cmd := c.loop.stored.again(r.frame)
	return cmd.Row().Has(wire.AdminChange) && c.refuseAfter(cmd, time.Since(r.arrived))
}

func (c *conn) refuseAfter(cmd *wire.Command, waited time.Duration) (refused bool) {
	isOld := waited > changeWaitMax && !cmd.HasDeadline()
	isAbandoned := !cmd.IsOneway() && c.net.PeerHasClosed()
	if !isOld && !isAbandoned {
		return false
	}
	c.loop.gateway.o.Logger.Warn("refused a change whose sender may have given up", "remote", c.net.Source, "code", cmd.Code)
	c.reject(cmd, failLate.code, failLate.text)
	return true
}

// isLate reports whether the timeout of a call, which is 0 if it has none, may have ended while its
// request waited in the socket.
//
// hot: 0 allocs.
func (c *conn) isLate(path string, timeout time.Duration) bool {
	return timeout > 0 && c.net.Waited() >= timeout && expires(grpc.KindOf(path))
}

// refuseLate ends a leg whose call has passed its deadline while it was held.
func (g *leg) refuseLate() {
	if a := g.call; !a.deadline.IsZero() && expires(a.kind) && !a.answered && time.Now().After(a.deadline) {
		g.lost(failLate)
	}
}

// expires reports whether a call must have no effect after its deadline. A late acknowledgement is
// still true, and saves a delivery.
func expires(kind grpc.Kind) bool {
	return kind == grpc.KindSubscription || (kind.MovesMessages() && kind != grpc.KindAck)
}
