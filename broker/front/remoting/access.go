package remoting

import (
	"peregrine/broker/front/frontend"
	"peregrine/broker/tables/acl"
	"peregrine/wire"
)

// identify checks a signature on a connection that has no user yet, or responds with the denial. A
// worker would check it too, but only after a user's first request had waited among strangers.
func (c *conn) identify(cmd *wire.Command) bool {
	id, err := c.server.access.Identify(&c.loop.verifier, cmd, c.Net.Source)
	if err == nil && !id.IsAddress() {
		err = c.Authenticated(id)
	}
	if err != nil {
		c.deny(cmd, err)
	}
	return err == nil
}

func (c *conn) deny(cmd *wire.Command, err *wire.Error) {
	c.reject(cmd, err)
	if acl.IsUnauthenticated(err) {
		c.Net.Penalize()
	}
}

// admit authorizes a request on its event loop, or responds with the denial. It leaves the call in
// the loop's state, for a request that has to wait or that names further resources.
//
// hot: 0 allocs on success.
func (c *conn) admit(cmd *wire.Command) bool {
	ls := c.loop
	call, err := c.authenticate(&ls.verifier, cmd)
	if err != nil {
		c.deny(cmd, err)
	}
	ls.call = call
	ls.codec.access = &ls.call
	return err == nil
}

// authorize admits a request on a control worker. The call is nil without access control.
func (c *conn) authorize(w *workerState, cmd *wire.Command) (*acl.Call, *wire.Error) {
	if c.server.access == nil {
		return nil, nil
	}
	call, err := c.authenticate(&w.verifier, cmd)
	if acl.IsUnauthenticated(err) {
		c.loop.Post(frontend.TaskFunc(c.Net.Penalize))
	}
	return &call, err
}

// authenticate judges a request.
//
// hot: 0 allocs on success.
func (c *conn) authenticate(v *acl.Verifier, cmd *wire.Command) (acl.Call, *wire.Error) {
	if c.Net.Node {
		return c.server.access.Node(cmd, c.Net.Source)
	}
	v.Established = c.Net.Account()
	return c.server.access.Remoting(v, cmd, c.Net.Source)
}
