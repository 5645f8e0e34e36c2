package wire

// Headers of the requests that a name server serves, and of their responses; see headers_broker.go.

// PutKVConfigRequestHeader is the header of PUT_KV_CONFIG (100).
type PutKVConfigRequestHeader struct {
	Namespace string `wire:"namespace,required"`
	Key       string `wire:"key,required"`
	Value     string `wire:"value,required"`
}

// KVConfigRequestHeader is the header of GET_KV_CONFIG (101) and DELETE_KV_CONFIG (102).
type KVConfigRequestHeader struct {
	Namespace string `wire:"namespace,required"`
	Key       string `wire:"key,required"`
}

// GetKVConfigResponseHeader is the response header of GET_KV_CONFIG (101).
type GetKVConfigResponseHeader struct {
	Value *string `wire:"value"`
}

// GetKVListByNamespaceRequestHeader is the header of GET_KVLIST_BY_NAMESPACE (219).
type GetKVListByNamespaceRequestHeader struct {
	Namespace string `wire:"namespace,required"`
}

// RegisterBrokerRequestHeader is the header of REGISTER_BROKER (103).
type RegisterBrokerRequestHeader struct {
	BrokerName             string `wire:"brokerName,required"`
	BrokerAddr             string `wire:"brokerAddr,required"`
	ClusterName            string `wire:"clusterName,required"`
	HAServerAddr           string `wire:"haServerAddr"`
	BrokerID               int64  `wire:"brokerId,required"` // 0 = master
	HeartbeatTimeoutMillis *int64 `wire:"heartbeatTimeoutMillis"`
	EnableActingMaster     *bool  `wire:"enableActingMaster"`
	Compressed             bool   `wire:"compressed"`
	BodyCRC32              int32  `wire:"bodyCrc32"` // of the body as sent; 0: do not check
	ZoneName               string `wire:"__ZONE_NAME,omitempty"`

	// These are peregrine's additions. With Complete, the body has all topics of a serving master
	// from the name From up to the name Before, which is left out. An empty bound means none. The
	// name server then drops that broker name's other routes in this range.
	Complete bool   `wire:"peregrineComplete,omitempty"`
	From     string `wire:"peregrineFrom,omitempty"`
	Before   string `wire:"peregrineBefore,omitempty"`
}

// RegisterBrokerResponseHeader is the response header of REGISTER_BROKER (103).
type RegisterBrokerResponseHeader struct {
	HAServerAddr *string `wire:"haServerAddr"`
	MasterAddr   *string `wire:"masterAddr"`
}

// UnregisterBrokerRequestHeader is the header of UNREGISTER_BROKER (104).
type UnregisterBrokerRequestHeader struct {
	BrokerName  string `wire:"brokerName,required"`
	BrokerAddr  string `wire:"brokerAddr,required"`
	ClusterName string `wire:"clusterName,required"`
	BrokerID    int64  `wire:"brokerId,required"`
}

// BrokerHeartbeatRequestHeader is the header of BROKER_HEARTBEAT (904). The misspelled "Mills" is
// part of the protocol.
type BrokerHeartbeatRequestHeader struct {
	ClusterName            string `wire:"clusterName,required"`
	BrokerAddr             string `wire:"brokerAddr,required"`
	BrokerName             string `wire:"brokerName"`
	BrokerID               *int64 `wire:"brokerId"`
	Epoch                  *int32 `wire:"epoch"`
	MaxOffset              *int64 `wire:"maxOffset"`
	ConfirmOffset          *int64 `wire:"confirmOffset"`
	HeartbeatTimeoutMillis *int64 `wire:"heartbeatTimeoutMills"`
	ElectionPriority       *int32 `wire:"electionPriority"`

	// The remaining fields are peregrine's additions, for its own controller.

	// SyncStateSetMin is the number of members that the set keeps if this broker is elected.
	SyncStateSetMin int32 `wire:"syncStateSetMin,omitempty"`
	// DLedgerMembers is the size of the DLedger group that the broker is configured as, or 0. The
	// first election waits for as many replicas, and then needs no operator.
	DLedgerMembers int32 `wire:"dledgerMembers,omitempty"`
	// Consumed is the sum of the consumer offsets with which a DLedger member has started.
	Consumed int64 `wire:"consumed,omitempty"`
	// Replicas is the size that the broker expects of its group. The first election waits for as
	// many.
	Replicas int32 `wire:"replicas,omitempty"`
	// DiskFault is set while the broker's disk is full or hangs.
	DiskFault bool `wire:"diskFault,omitempty"`
	// CutOff is set by a slave that cannot reach its master's HA port, and by a master with fewer
	// than minInSyncReplicas in sync.
	CutOff bool `wire:"cutOff,omitempty"`
	// FollowsCatalog is set by a broker that would follow the catalog as the master.
	FollowsCatalog bool `wire:"followsCatalog,omitempty"`
	// HandedOverEpoch is the master epoch in which the broker has stopped serving for a successor,
	// or 0. It is absent if the broker does not know MasterHeader.HandOver.
	HandedOverEpoch *int32 `wire:"handedOverEpoch"`
	// Incomplete is set while the broker lacks state that only a snapshot can bring.
	Incomplete bool `wire:"incomplete,omitempty"`
	// Leaving is LeavingNot or one of the constants beside it.
	Leaving int32 `wire:"leaving,omitempty"`
}

// QueryDataVersionRequestHeader is the header of QUERY_DATA_VERSION (322); its body is a
// DataVersion.
type QueryDataVersionRequestHeader struct {
	BrokerName  string `wire:"brokerName"`
	BrokerAddr  string `wire:"brokerAddr,required"`
	ClusterName string `wire:"clusterName,required"`
	BrokerID    int64  `wire:"brokerId"`
}

// QueryDataVersionResponseHeader is the response header of QUERY_DATA_VERSION (322).
type QueryDataVersionResponseHeader struct {
	Changed bool `wire:"changed,required"`
}

// GetRouteInfoRequestHeader is the header of GET_ROUTEINFO_BY_TOPIC (105).
type GetRouteInfoRequestHeader struct {
	Topic                  string `wire:"topic,required"`
	AcceptStandardJSONOnly *bool  `wire:"acceptStandardJsonOnly"`
	// Relayed is peregrine's addition. A name server that asks another one for a client sets it.
	Relayed bool `wire:"relayed,omitempty"`
	// NoCreate is peregrine's addition. Our tools set it, so that looking at a missing topic does
	// not make a development broker create it.
	NoCreate bool `wire:"noCreate,omitempty"`
}

// BrokerNameRequestHeader is the header of WIPE_WRITE_PERM_OF_BROKER (205) and
// ADD_WRITE_PERM_OF_BROKER (327).
type BrokerNameRequestHeader struct {
	BrokerName string `wire:"brokerName,required"`
}

// WipeWritePermOfBrokerResponseHeader is the response header of WIPE_WRITE_PERM_OF_BROKER (205).
type WipeWritePermOfBrokerResponseHeader struct {
	WipeTopicCount int32 `wire:"wipeTopicCount,required"`
}

// AddWritePermOfBrokerResponseHeader is the response header of ADD_WRITE_PERM_OF_BROKER (327).
type AddWritePermOfBrokerResponseHeader struct {
	AddTopicCount int32 `wire:"addTopicCount,required"`
}

// GetTopicsByClusterRequestHeader is the header of GET_TOPICS_BY_CLUSTER (224).
type GetTopicsByClusterRequestHeader struct {
	Cluster string `wire:"cluster,required"`
}

// DeleteTopicFromNamesrvRequestHeader is the header of DELETE_TOPIC_IN_NAMESRV (216).
type DeleteTopicFromNamesrvRequestHeader struct {
	Topic       string  `wire:"topic,required"`
	ClusterName *string `wire:"clusterName"`
}

// GetBrokerMemberGroupRequestHeader is the header of GET_BROKER_MEMBER_GROUP (901).
type GetBrokerMemberGroupRequestHeader struct {
	ClusterName string `wire:"clusterName"`
	BrokerName  string `wire:"brokerName,required"`
}
