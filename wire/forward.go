package wire

import (
	"encoding/json"
	"net/netip"
)

// RequestForwardConnection is peregrine's own request, from a node to a master. After its success,
// the connection carries the requests of one client of that node; see package broker/front/gateway.
const RequestForwardConnection RequestCode = 29020

// ForwardConnectionBody is the body of FORWARD_CONNECTION. The request has no header fields,
// because a signature does not cover their names or boundaries.
type ForwardConnectionBody struct {
	BrokerName string `json:"brokerName"` // whose master is meant
	// Port is where the client has connected: "broker", "fast", "grpc" or PortConsole. Without it,
	// the request only asks whether a client would be accepted.
	Port string `json:"port,omitempty"`
	// Source is the client's address for access control, and Remote the one that it has claimed in
	// a PROXY header, or else the same.
	Source netip.AddrPort `json:"source,omitzero"`
	Remote netip.AddrPort `json:"remote,omitzero"`
	// Public is set if the client has a public address that the node does not admit by its own
	// settings. The master then decides by that address.
	Public netip.Addr `json:"public,omitzero"`
	// Proxied means that the client reaches all brokers through this connection.
	Proxied bool `json:"proxied,omitempty"`
	// Authenticate means that the node has access control on, which it leaves to the master.
	Authenticate bool `json:"authenticate,omitempty"`
	// User is the name that this broker name has accepted on an earlier link of the client. It
	// grants nothing. The master ends the link when that user is gone.
	User string `json:"user,omitempty"`
	// Producers has the settings of a separate proxy for its gRPC clients, or is nil.
	Producers *ProducerRules `json:"producers,omitempty"`
}

// ProducerRules are the limits and the retry policy of gRPC producers (ProxyConfig). A proxy leaves
// a field to the broker with a negative value.
type ProducerRules struct {
	BodyBytes     int `json:"bodyBytes"`
	PropertyBytes int `json:"propertyBytes"`
	Properties    int `json:"properties"`
	GroupBytes    int `json:"groupBytes"` // a message group is shorter; 0 for no limit

	Attempts             int   `json:"attempts"`
	BackoffInitialMillis int64 `json:"backoffInitialMillis"`
	BackoffMaxMillis     int64 `json:"backoffMaxMillis"`
	BackoffMultiplier    int   `json:"backoffMultiplier"`
}

// Encode returns the body as standard JSON, with the addresses as text.
func (b ForwardConnectionBody) Encode() []byte {
	encoded, _ := json.Marshal(b) // no field can fail
	return encoded
}
