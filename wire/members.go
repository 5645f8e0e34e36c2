package wire

// peregrine's requests that change the members of a group of controllers. The leader takes at most
// one step for each, so the sender repeats it until the response names nothing pending.
// CONTROLLER_INVALID_REQUEST refuses the change.
const (
	RequestAddController    RequestCode = 29062
	RequestRemoveController RequestCode = 29063
)

// ControllerMemberRequestHeader is the header of ADD_CONTROLLER and REMOVE_CONTROLLER.
type ControllerMemberRequestHeader struct {
	ID   string `wire:"controllerId,required"`
	Addr string `wire:"controllerAddress,omitempty"` // host:port; only for ADD_CONTROLLER
}

// ControllerMemberResponseHeader is the response to both.
type ControllerMemberResponseHeader struct {
	Pending string `wire:"pending,omitempty"` // what the change waits for; empty once it is committed
	Peers   string `wire:"peers"`             // the members, in the form of controllerDLegerPeers
}
