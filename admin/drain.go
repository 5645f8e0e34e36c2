package admin

import (
	"context"

	"peregrine/wire"
)

// RequestDrain begins or undoes the drain of a node, unless on is nil, and returns its state.
func (c *Client) RequestDrain(ctx context.Context, b Server, on *bool) (status wire.DrainBrokerResponseHeader, err error) {
	err = c.getHeader(ctx, b, wire.RequestDrainBroker, wire.DrainBrokerRequestHeader{Drain: on}, &status)
	return status, err
}
