package clients

import (
	"slices"
	"strings"
)

// A request names its client in REPLY_TO_CLIENT, and the responder copies that into the reply,
// which may go to any broker. Any user can claim any client id. So the broker that stores a request
// adds the user to that property, and no broker has to remember whose id it was.

const userSeparator = "#user="

// ReplyAddress returns the REPLY_TO_CLIENT that reaches only a client of user. One that names a
// user already is returned unchanged, since a service may pass on the request of another.
func ReplyAddress(replyTo, user string) string {
	if strings.Contains(replyTo, userSeparator) {
		return replyTo
	}
	return replyTo + userSeparator + user
}

// FindProducer returns the producer for a client id or a result of ReplyAddress
// (ProducerManager.findChannel). For a bare id, it finds none while several users claim it.
func (r *Registry) FindProducer(replyTo string) (Client, bool) {
	id, user, namesUser := strings.Cut(replyTo, userSeparator)
	r.change.Lock()
	defer r.change.Unlock()
	claimants := r.producerIDs[id]
	hasOneUser := !slices.ContainsFunc(claimants, func(c *Client) bool { return !c.isSameClient(claimants[0]) })
	for _, c := range slices.Backward(claimants) {
		// If only one user claims the id, the client matches when the address names no user. It
		// also matches when this broker has no access control, although another broker of the
		// cluster may have added a user to the address.
		needsNoUser := hasOneUser && (!namesUser || c.Access == nil)
		if needsNoUser || (namesUser && c.Access.Username() == user) {
			return *c, true
		}
	}
	return Client{}, false
}

// indexProducer makes c the connection that gets the replies for its id and user. The client's
// other connections stay in the index, and get the replies once c has left. The caller holds
// change.
func (r *Registry) indexProducer(c *Client) {
	isReplaced := func(other *Client) bool { return other.Conn == c.Conn && c.isSameClient(other) }
	r.producerIDs[c.ID] = append(slices.DeleteFunc(r.producerIDs[c.ID], isReplaced), c)
}

// unindexProducer ends the replies to the id of c on its connection. The caller holds change.
func (r *Registry) unindexProducer(c *Client) {
	r.producerIDs[c.ID] = slices.DeleteFunc(r.producerIDs[c.ID], func(other *Client) bool { return other.Conn == c.Conn })
	if len(r.producerIDs[c.ID]) == 0 {
		delete(r.producerIDs, c.ID)
	}
}

func (c *Client) isSameClient(other *Client) bool { return c.claim() == other.claim() }
