package clients

import (
	"sync/atomic"
	"time"

	"peregrine/wire"
)

// ConnID identifies a client connection of any protocol. IDs are never reused; zero means none.
type ConnID uint64

var lastConnID atomic.Uint64

// NewConnID returns an ID that is unique in this process.
func NewConnID() ConnID { return ConnID(lastConnID.Add(1)) }

// Peer delivers broker-initiated events to a client; each protocol implements it. The methods do
// not block, are safe for concurrent use and borrow their arguments until they return.
type Peer interface {
	// ConsumersChanged asks the client to rebalance a group. Delivery is best effort.
	ConsumersChanged(group string)
	// CheckTransaction asks a producer for the outcome of a transaction. record is the message in
	// commit log format. It reports whether the request could be queued.
	CheckTransaction(h *wire.CheckTransactionStateRequestHeader, record []byte) bool
	// Close disconnects the client.
	Close(reason string)
}

// Callee is a Peer of another protocol that translates the Remoting requests with which
// administrators call a client.
type Callee interface {
	// Call does not wait for the client, and borrows body until it returns. It calls done exactly
	// once, on any goroutine and possibly before it returns.
	Call(code wire.RequestCode, header any, body []byte, timeout time.Duration, done func(wire.Reply))
}
