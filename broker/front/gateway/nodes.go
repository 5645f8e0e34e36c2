package gateway

import (
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
)

// refuseStranger closes the connection if the request is one that only a member of the cluster may
// make, and its sender is none. A user's signature is not enough for those: it can be captured, and
// there may be no users.
//
// hot: 0 allocs unless it refuses.
func (c *conn) refuseStranger(cmd *wire.Command) (refused bool) {
	g := c.loop.gateway
	peers := g.o.Security.Peers
	if !peers.Required() || c.net.Node || cmd.IsResponse() {
		return false
	}
	switch row := cmd.Row(); {
	case !row.Has(wire.ForNodesOnly):
	case row.Code == wire.RequestForwardConnection:
		refused = g.linksNeedNodes()
	case row.ServedBy == wire.ByNamesrv: // Apache's brokers register too, and have no identity
		refused = peers.HasIdentity() && !peers.IsApache(c.net.Source.Addr())
	case row.ServedBy.IsBroker():
		refused = true
	}
	if refused {
		g.o.Logger.Warn("refused a request that is only for nodes", "remote", c.net.Source, "code", cmd.Code, "err", tlsconfig.ErrNotNode)
		c.reject(cmd, wire.ResponseNoPermission, "the sender is "+tlsconfig.ErrNotNode.Error())
		c.net.CloseAfterIteration(tlsconfig.ErrNotNode)
	}
	return refused
}

// refuseReplay rejects a bound request unless it is new and was signed for this connection. A
// master relies on that for what arrives on a link, so it is done even without access control here.
//
// hot: 0 allocs for a request without a wire.Binding.
func (c *conn) refuseReplay(cmd *wire.Command) (refused bool) {
	err := c.challenge.Check(cmd)
	if err == nil {
		return false
	}
	c.reject(cmd, err.Code, err.Remark)
	if err == wire.ErrReplayed {
		c.loop.gateway.o.Logger.Warn("refused a replayed request", "remote", c.net.Source, "code", cmd.Code)
		c.net.Penalize()
	}
	return true
}

// linksNeedNodes reports whether both ends of a link must be verified nodes. It carries the
// signatures of a client, and vouches for its address.
func (g *Gateway) linksNeedNodes() bool {
	peers := g.o.Security.Peers
	return peers.Required() && (peers.HasIdentity() || g.o.Config.Authenticates())
}
