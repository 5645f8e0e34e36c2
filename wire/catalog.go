package wire

// These requests are peregrine's own. Their bodies are in package internal/catalog.
const (
	// RequestControllerReadCatalog takes a Query and returns a Page.
	RequestControllerReadCatalog RequestCode = 29100
	// RequestControllerChangeCatalog takes a Change. SYSTEM_BUSY means that it may succeed if it is
	// planned again, and SERVICE_NOT_AVAILABLE that the broker name cannot join yet.
	RequestControllerChangeCatalog RequestCode = 29101
	// RequestGetCatalogStatus returns a Status.
	RequestGetCatalogStatus RequestCode = 29102
	// RequestCompareWithCatalog returns a Comparison.
	RequestCompareWithCatalog RequestCode = 29103
	// RequestAdoptIntoCatalog takes a list of keys, and gives all brokers the receiver's version of
	// those objects.
	RequestAdoptIntoCatalog RequestCode = 29104
)

// ScopeHeader is peregrine's addition to UPDATE_BROKER_CONFIG and to the deletions of a topic and
// of a group. Apache RocketMQ's tools send the same request whether they mean one broker or all,
// so without it no other broker name loses messages or offsets.
type ScopeHeader struct {
	// Cluster extends the request to all broker names that follow the catalog.
	Cluster bool `wire:"peregrineCluster,omitempty"`
}

// IsForCluster returns ScopeHeader.Cluster.
func (c *Command) IsForCluster() bool {
	var h ScopeHeader
	return DecodeHeader(c, &h) == nil && h.Cluster
}

// UnsetHeader is ScopeHeader and a further addition to UPDATE_BROKER_CONFIG, which then has no
// body. A broker that does not know the addition changes nothing, and responds without a remark.
type UnsetHeader struct {
	Cluster bool `wire:"peregrineCluster,omitempty"`
	// Keys are the settings to remove from the catalog, separated by commas.
	Keys string `wire:"peregrineUnset,omitempty"`
}

// DeleteTopicRequestHeader is TopicRequestHeader and ScopeHeader, for DELETE_TOPIC_IN_BROKER.
type DeleteTopicRequestHeader struct {
	Topic   string `wire:"topic,required"`
	Cluster bool   `wire:"peregrineCluster,omitempty"`
}

// DepartedHeader is peregrine's addition to GET_BROKER_CLUSTER_INFO. With any value in the request,
// that in the response is a JSON object with the broker names that have left, by cluster.
type DepartedHeader struct {
	Departed string `wire:"peregrineDeparted,omitempty"`
	// RejectedMasters is a JSON object in the response. By broker name, it has an address that has
	// lately tried to register as the master without being elected.
	RejectedMasters string `wire:"peregrineRejectedMasters,omitempty"`
	// CutOff is set in the response if the name server's node has lost touch with the controllers.
	// Its routes may then be outdated although they look complete, because a registration lasts for
	// two minutes.
	CutOff bool `wire:"peregrineCutOff,omitempty"`
}
