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
	return ok && t.pusher.Push(p.ref, t.encodeOneway(code, header, body))
}

func (t *Table) encodeOneway(code wire.RequestCode, header any, body []byte) []byte {
	return wire.AppendRequest(nil, wire.EncodingJSON, code, t.opaque.Add(1), wire.FlagOneway, wire.LanguageJava, wire.Version, header, body)
}

// notification tells one connection that the members of one group have changed.
type notification struct {
	ref   netio.ConnRef
	group string
}

// ConsumersChanged queues a notification, unless an equal notification is still queued. The client
// asks for the members only after it has read a notification, so it will see this change too.
//
// Every member is notified of every change, so 1,000 members that join or leave together cause
// 500,000 calls. With a frame for each call, the event loop's mailbox would overflow, and the
// connections whose responses it drops would be closed.
func (p peer) ConsumersChanged(group string) {
	queued, key := &p.table.notifications, notification{p.ref, group}
	if _, isQueued := queued.LoadOrStore(key, nil); isQueued {
		return
	}
	dequeued := func() { queued.Delete(key) }
	frame := p.table.encodeOneway(wire.RequestNotifyConsumerIDsChanged, wire.ConsumerGroupRequestHeader{ConsumerGroup: group}, nil)
	if !p.table.pusher.PushUnlimited(p.ref, frame, dequeued) {
		dequeued()
	}
}

func (p peer) CheckTransaction(h *wire.CheckTransactionStateRequestHeader, record []byte) bool {
	return p.table.Oneway(p, wire.RequestCheckTransactionState, h, record)
}

func (p peer) Close(reason string) { p.table.pusher.Close(p.ref, reason) }
