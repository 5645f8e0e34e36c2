package tlsconfig

import (
	"context"
	"net"
	"sync/atomic"

	"peregrine/internal/account"
)

// Incoming is an accepted socket of a port that has room for few. Pass it to Peers.Accept or
// Server.Negotiate, so that Evict knows how far its handshake has come.
type Incoming struct {
	net.Conn
	address account.ID
	// named is set once its ClientHello has named an identity. That proves nothing, but the name
	// is unknown to a stranger who cannot read the traffic.
	named atomic.Bool
}

// NewIncoming wraps an accepted socket.
func NewIncoming(socket net.Conn) *Incoming {
	return &Incoming{Conn: socket, address: account.Address(ipOf(socket.RemoteAddr()))}
}

type incomingKey struct{}

// contextOf returns the context for a handshake on socket, in which noteNamed finds it.
func contextOf(socket net.Conn) context.Context {
	return context.WithValue(context.Background(), incomingKey{}, socket)
}

func noteNamed(ctx context.Context) {
	if in, ok := ctx.Value(incomingKey{}).(*Incoming); ok {
		in.named.Store(true)
	}
}

// Evict chooses which of conns, the oldest first, must make room, by account.Ranking.Victim. Those
// that have named an identity stay unless they are the majority, so that a flood does not interrupt
// a node's handshake even if it comes from that node's host. It returns nil for none.
func Evict[T any](conns []*T, socketOf func(*T) *Incoming) (victim *T) {
	if len(conns) == 0 {
		return nil
	}
	var named, others account.Ranking[*T]
	items := make([]account.Item[*T], len(conns))
	for i, conn := range conns {
		items[i].Value = conn
		if in := socketOf(conn); in.named.Load() {
			named.Add(in.address, &items[i])
		} else {
			others.Add(in.address, &items[i])
		}
	}
	if named.Len() > others.Len() {
		return named.Victim()
	}
	return others.Victim()
}
