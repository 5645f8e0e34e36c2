package ha

import "time"

// Status is a snapshot of a broker's part in replication.
type Status struct {
	BrokerID int64  // as registered with name servers: 0 for a master, -1 without a role
	HAAddr   string // advertised
	Expected int    `metric:"replicas_expected" help:"the largest of totalReplicas, inSyncReplicas and minInSyncReplicas"`
	Epochs   []Epoch
	// Master is nil on a slave, and while the controller has yet to assign a role.
	Master *MasterStatus
	// Slave is valid if Master is nil.
	Slave FollowerStatus
	// Synced is when a slave fetched the metadata that it has applied last, or the zero time.
	Synced time.Time
}
