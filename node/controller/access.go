package controller

import (
	"net/netip"

	"peregrine/internal/tlsconfig"
	"peregrine/wire"
)

// Authorizer checks the signature and the permissions of a request from an administrator. isChange
// is false if the request only reads. If the request is allowed, denial is nil, and the controller
// later calls done with the code of its response.
type Authorizer func(request *wire.Command, from netip.AddrPort, isChange bool) (done func(wire.ResponseCode), denial *wire.Error)

// senders says who may send a request: brokers, administrators or both. isChange says whether the
// request changes anything.
type senders struct{ brokers, administrators, isChange bool }

func sendersOf(request *wire.Command) senders {
	row := request.Row()
	switch {
	case row.ServedBy != wire.ByController || row.Has(wire.ForNodesOnly):
		// A heartbeat (BROKER_HEARTBEAT) is not marked ByController, so it also takes this case.
		return senders{brokers: true, isChange: true}
	case row.Code == wire.RequestControllerElectMaster:
		// A broker may ask for an election. Only an administrator may name the winner.
		var h wire.ElectMasterRequestHeader
		err := wire.DecodeHeader(request, &h)
		return senders{brokers: err == nil && !h.DesignateElect, administrators: true, isChange: true}
	case row.Has(wire.AdminChange):
		return senders{administrators: true, isChange: true}
	}
	return senders{brokers: true, administrators: true}
}

// authorize decides whether the connection may send the request. The results mean the same as those
// of an Authorizer.
func (c *Controller) authorize(from *conn, request *wire.Command) (done func(wire.ResponseCode), denial *wire.Error) {
	if err := c.checkAddress(from, request.Row().Name); err != nil {
		return nil, reject(wire.ResponseNoPermission, "%v", err)
	}
	peers := c.options.Security.Peers
	switch may := sendersOf(request); {
	case from.node || !peers.Required():
	case may.brokers && peers.IsApache(from.ip()) && !request.Row().IsPeregrines():
	case !may.administrators:
		return nil, reject(wire.ResponseNoPermission, "%s is %v", from.ip(), tlsconfig.ErrNotNode)
	case c.options.Authorize != nil:
		return c.options.Authorize(request, from.remote, may.isChange)
	case may.isChange:
		return nil, reject(wire.ResponseNoPermission, "without access control, only a node of the cluster may change the controller; "+
			"run peregrine controller with --as-node and a node's broker.conf, or set authenticationEnabled")
	}
	return func(wire.ResponseCode) {}, nil
}

// checkAddress refuses a peer with a public address, unless that peer has proved to be a node.
func (c *Controller) checkAddress(from *conn, request string) error {
	if from.node {
		return nil
	}
	return c.options.Security.Networks.Check(from.ip(), request)
}
