package wire

// RequestGetSnapshot is peregrine's own request, from a slave to its master. Apache RocketMQ leaves
// this range unused. The response body is the next part of a stream; see package store/snapshot.
const RequestGetSnapshot RequestCode = 29010

// GetSnapshotRequestHeader is the header of GET_SNAPSHOT. Sequence counts the requests of the
// connection, and 0 begins a snapshot.
type GetSnapshotRequestHeader struct {
	Sequence int64 `wire:"sequence"`
	// BaseTime, in GET_BACKUP_SNAPSHOT, asks for the base snapshot that READ_LOG has named, in
	// place of the present state.
	BaseTime int64 `wire:"baseTime,omitempty"`
}

// GetSnapshotResponseHeader is the response header of GET_SNAPSHOT. An empty body without Last
// means that the next part is not ready yet.
type GetSnapshotResponseHeader struct {
	Last bool `wire:"last"`
}

// ExchangeHAInfoResponseHeader is the response header of EXCHANGE_BROKER_HA_INFO (906). Only a
// master fills it in.
type ExchangeHAInfoResponseHeader struct {
	MasterHAAddress *string `wire:"masterHaAddress"`
	MasterAddress   *string `wire:"masterAddress"`
}

// HARuntimeInfo is the response body of GET_BROKER_HA_STATUS (body.HARuntimeInfo).
type HARuntimeInfo struct {
	HAClientRuntimeInfo      HAClientRuntimeInfo       `json:"haClientRuntimeInfo"`
	HAConnectionInfo         []HAConnectionRuntimeInfo `json:"haConnectionInfo"`
	InSyncSlaveNums          int32                     `json:"inSyncSlaveNums"`
	Master                   bool                      `json:"master"`
	MasterCommitLogMaxOffset int64                     `json:"masterCommitLogMaxOffset"`

	// SlowSlaves is peregrine's addition: the broker ids that a master keeps out of the
	// SyncStateSet because they are much slower than its members.
	SlowSlaves []int64 `json:"slowSlaves,omitempty"`
}

// HAConnectionRuntimeInfo is a master's view of one slave. Diff is its lag in bytes.
type HAConnectionRuntimeInfo struct {
	Addr                    string `json:"addr"`
	Diff                    int64  `json:"diff"`
	InSync                  bool   `json:"inSync"`
	SlaveAckOffset          int64  `json:"slaveAckOffset"`
	TransferFromWhere       int64  `json:"transferFromWhere"`
	TransferredByteInSecond int64  `json:"transferredByteInSecond"`
}

// HAClientRuntimeInfo is a slave's view of its connection. It is empty on a master.
type HAClientRuntimeInfo struct {
	LastReadTimestamp       int64  `json:"lastReadTimestamp,omitempty"`
	LastWriteTimestamp      int64  `json:"lastWriteTimestamp,omitempty"`
	MasterAddr              string `json:"masterAddr,omitempty"` // of the HA port
	MaxOffset               int64  `json:"maxOffset,omitempty"`
	TransferredByteInSecond int64  `json:"transferredByteInSecond,omitempty"`
	// Error, which only peregrine sends, says why the slave is not following.
	Error string `json:"peregrineError,omitempty"`
}
