package remoting

import (
	"errors"

	"peregrine/broker/acl"
	"peregrine/internal/message"
	"peregrine/netio"
	"peregrine/wire"
)

var errUntrustedProxy = errors.New("PROXY header from a peer that is not in peregrine.trustedProxies")

// proxied runs when a PROXY header has named the client. With access control, only a trusted peer
// may send one.
func (s *Server) proxied(c *netio.Conn) {
	c.State.(*connState).host = message.HostOf(c.Remote)
	if s.access != nil && c.Remote != c.Source {
		_ = s.access.RejectProxy(c.Source, c.Remote)
		c.CloseAfterIteration(errUntrustedProxy)
	}
}

// admit authorizes a send or pull on its event loop, or responds with the denial. It keeps the
// principal for a pull that has to wait.
//
// hot: 0 allocs on success.
func (s *Server) admit(ls *loopState, c *netio.Conn, cmd *wire.Command) bool {
	call, err := s.access.Remoting(&ls.verifier, cmd, c.Source)
	if err != nil {
		ls.reject(c, cmd, err)
	}
	ls.pullRequest.principal = call.Principal
	ls.call = call
	ls.codec.access = &ls.call
	return err == nil
}

// reauthorize checks a pull that has waited against the current users and policies.
//
// hot: 0 allocs on success.
func (r *pullRequest) reauthorize(c *netio.Conn) *wire.Error {
	call, err := r.principal.Resume(c.Source)
	group, topic := r.Names()
	if err == nil {
		err = call.Authorize(acl.Topic(topic))
	}
	if err == nil {
		err = call.Authorize(acl.Group(group))
	}
	return err
}

// authorize admits a request on a control worker. The call is nil without access control.
func (s *Server) authorize(w *controlWorker, q *controlQueue, cmd *wire.Command) (*acl.Call, *wire.Error) {
	if s.access == nil {
		return nil, nil
	}
	call, err := s.access.Remoting(&w.verifier, cmd, q.source)
	return &call, err
}
