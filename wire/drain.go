package wire

// RequestDrainBroker is peregrine's own request, from an administrator. It concerns the process
// that receives it, whatever its role.
const RequestDrainBroker RequestCode = 29030

// DrainBrokerRequestHeader is the header of DRAIN_BROKER.
type DrainBrokerRequestHeader struct {
	// Drain begins a drain or, if false, undoes it. Without it, only the state is returned.
	Drain *bool `wire:"drain"`
}

// DrainBrokerResponseHeader is the response header of DRAIN_BROKER.
type DrainBrokerResponseHeader struct {
	State  string `wire:"state,required"`
	Reason string `wire:"reason,omitempty"` // what the node waits for, or has given up waiting for
}

// The states of a drain.
const (
	DrainOff     = "serving"
	DrainRunning = "draining"
	DrainBlocked = "blocked" // the other replicas cannot do without this one
	DrainDone    = "drained"
)

// The values of Leaving in a heartbeat. A lower one makes a better master.
const (
	LeavingNot     int32 = iota
	LeavingDrained       // an administrator has drained the broker
	LeavingToStop        // it has got a signal to stop
)
