package broker

// SendClientsAway begins or ends asking clients to use another node. It is idempotent, and its
// effect lasts when the Broker is replaced.
func (b *Broker) SendClientsAway(on bool) { b.gateway.SendClientsAway(on) }

// ClientsHaveMoved reports whether no client depends on this node any more.
func (b *Broker) ClientsHaveMoved() bool { return b.gateway.ClientsHaveMoved() }
