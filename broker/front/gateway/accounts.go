package gateway

import (
	"peregrine/broker/front/frontend"
	"peregrine/internal/account"
	"peregrine/netio"
	"peregrine/netio/h2"
	"peregrine/wire"
)

// Trust implements frontend.Streams. A link passes the news on, since its other end may be a proxy,
// which knows no passwords.
//
// hot: 0 allocs after the first call.
func (c *conn) Trust() {
	in, id := c.inbound, c.net.Account()
	if c.transport != nil {
		c.transport.Trust()
	} else if in != nil && (!in.isTrusted || in.trusted != id) {
		in.isTrusted = true
		in.trusted = id
		writeFrame(c.net, frameTrust, 0, []byte(id.Username()))
	}
}

// trusted takes frameTrust. user is account.None if the request has needed none.
func (k *link) trusted(user account.ID) {
	k.client.Trust()
	if user != account.None {
		if k.client.net.Account().IsAddress() {
			k.client.hasForeignUser = true
			k.upstream.user = user.Username()
		}
		chargeTo(k.client.net, user)
		chargeTo(k.net, user)
	}
}

// chargeTo gives a connection its first user.
func chargeTo(nc *netio.Conn, id account.ID) {
	if nc.Account().IsAddress() && !id.IsAddress() {
		nc.SetAccount(id)
	}
}

// recognizeFrame looks for the user of a request that must wait. Every first request at a replica
// waits for a link, and must not be refused because strangers have used their share.
func (c *conn) recognizeFrame(frame []byte) {
	if l := c.loop; c.mayRecognize() {
		chargeTo(c.net, l.state.broker.Access.Recognize(&l.verifier, l.stored.again(frame), c.net.Source))
	}
}

// recognizeCall is recognizeFrame for gRPC.
//
// hot: 0 allocs once there is a user.
func (c *conn) recognizeCall(h *head) {
	if l := c.loop; c.mayRecognize() {
		authorization, dateTime := h.header(frontend.HeaderAuthorization), h.header(frontend.HeaderDateTime)
		chargeTo(c.net, l.state.broker.Access.RecognizeGRPC(&l.verifier, authorization, dateTime, c.net.Source))
	}
}

// refuseUnsigned rejects a request that lacks the credentials which it needs, so that it costs the
// master no link. Wrong ones are left to the master, which may have a newer user or password.
//
// hot: 0 allocs once there is a user.
func (c *conn) refuseUnsigned(cmd *wire.Command) (refused bool) {
	if !c.mayRecognize() {
		return false
	}
	err := c.loop.state.broker.Access.RefuseUnsigned(&c.loop.verifier, cmd, c.net.Source)
	if err != nil {
		c.reject(cmd, err.Code, err.Remark)
		c.net.Penalize()
	}
	return err != nil
}

// isUnsigned reports whether the broker of this process must judge a call before it is forwarded,
// for the reason of refuseUnsigned.
//
// hot: 0 allocs.
func (c *conn) isUnsigned(s *h2.Stream) bool {
	return c.mayRecognize() && c.loop.state.hasBroker() && s.Header(frontend.HeaderAuthorization) == ""
}

func (c *conn) mayRecognize() bool {
	b := c.loop.state.broker
	return c.net.Account().IsAddress() && b != nil && b.Access != nil
}

// busy returns failBusy with the account of c.
func (c *conn) busy() *failure {
	return &failure{failBusy.code, failBusy.status, frontend.ForAccount(wire.Busy(0, failBusy.text), c.net.Account()).Remark}
}
