package gateway

import (
	"net/netip"

	"peregrine/broker/front/frontend"
	"peregrine/wire"
)

// Without access control, a client with a public address is refused, or may only produce and
// consume; see allowlist.Networks. Its address is judged when it connects, so the requests of a
// trusted client cost only a look at conn.public.
//
// The node to which the client has connected decides, because that node has the address that the
// operator has given to the clients. A separate proxy often has no such setting, and does not know
// whether the brokers have access control. It then names the client's address in its greeting, and
// the master decides.

// judgeAddress sets c.public. Call it again after a PROXY header.
func (c *conn) judgeAddress() {
	c.public = c.loop.gateway.o.Security.Networks.Stranger(c.net.Remote.Addr(), c.net.Source.Addr())
}

// isUnwelcome reports whether this node would not let the client produce and consume.
//
// hot: 0 allocs.
func (c *conn) isUnwelcome() bool {
	return c.public.IsValid() && !c.loop.gateway.o.Security.Networks.ServesPublic()
}

// checkPublic returns the error for a request that the client's address does not allow, or nil.
//
// hot: 0 allocs unless it refuses.
func (c *conn) checkPublic(request string, isForClients bool) error {
	if !c.public.IsValid() || c.net.Node {
		return nil
	}
	leavesItToMaster := c.loop.gateway.o.BrokerName == "" && c.client.Port != frontend.PortNamesrv
	if isForClients && (leavesItToMaster || !c.isUnwelcome()) {
		return nil
	}
	// Check judges the address again. A listed host name may have been resolved only after the
	// client has connected, and a master may trust other networks than the proxy.
	err := c.loop.gateway.o.Security.Networks.Check(c.public, request)
	if err == nil {
		c.public = netip.Addr{}
	} else {
		c.net.Penalize()
	}
	return err
}

// refusePublic is checkPublic for Remoting, and sends the error.
//
// hot: 0 allocs unless it refuses.
func (c *conn) refusePublic(cmd *wire.Command, isForClients bool) (refused bool) {
	err := c.checkPublic(cmd.Row().Name, isForClients)
	if err != nil && !cmd.IsResponse() {
		c.reject(cmd, wire.ResponseNoPermission, err.Error())
	}
	return err != nil
}

// isForClients reports whether producers or consumers send cmd.
func isForClients(cmd *wire.Command) bool {
	return cmd.IsResponse() || cmd.Row().Has(wire.ForClients|wire.ClientLookup)
}
