package relay

import (
	"peregrine/broker/tables/clients"
	"peregrine/netio"
	"peregrine/wire"
)

// peer implements clients.Peer for a Remoting connection.
type peer struct {
	table *Table
	ref   netio.ConnRef
}

// Peer returns the peer of a connection.
func (t *Table) Peer(ref netio.ConnRef) clients.Peer { return peer{t, ref} }

// Oneway sends a request that has no response, and reports whether it could be queued. A peer of
// another protocol is unreachable.
func (t *Table) Oneway(to clients.Peer, code wire.RequestCode, header any, body []byte) bool {
	p, ok := to.(peer)
	if !ok {
		return false
	}
	frame := wire.AppendRequest(nil, wire.EncodingJSON, code, t.opaque.Add(1), wire.FlagOneway, wire.LanguageJava,
		wire.Version, header, body)
	return t.pusher.Push(p.ref, frame)
}

func (p peer) ConsumersChanged(group string) {
	p.table.Oneway(p, wire.RequestNotifyConsumerIDsChanged, wire.ConsumerGroupRequestHeader{ConsumerGroup: group}, nil)
}

func (p peer) CheckTransaction(h *wire.CheckTransactionStateRequestHeader, record []byte) bool {
	return p.table.Oneway(p, wire.RequestCheckTransactionState, h, record)
}

func (p peer) Close(reason string) { p.table.pusher.Close(p.ref, reason) }
