package wire

import "slices"

// SupportedCode is one row of the table of request codes. It has all that decides how a request
// reaches the function that serves it. The gateway, the event loops, the workers and access control
// read the row, and keep no lists of codes.
type SupportedCode struct {
	Code RequestCode
	Name string // RocketMQ's constant
	// Need is the permission that the request needs if access control is on: actions, of which one
	// is enough, and the resources, all of which must allow it, as in "Sub/Get topic group?".
	//
	// A resource is "cluster", or a header field. A field with "group" in its name holds a group,
	// any other a topic; with "?" it may be absent. "body", "record" and "handle" stand for the
	// resources that the processor finds there and must pass to Request.Access.
	//
	// Requests that need only Create, Update or Delete go to the audit log, unless "quiet" follows.
	// Three needs are single words: "open" (no signature), "user" (any) and "super".
	Need string

	ServedBy ServedBy
	RunsOn   RunsOn
	Charges  Charges
	Traits   Traits

	// RecordField is the header field with the log offset of the only record that the processor
	// reads, or "". If that record is not in memory, the request counts as ReadsOldRecords.
	RecordField string

	// Header is the zero value of the request header type, or nil. SendMessageHeader and
	// PullMessageHeader have their own decoders; the others use DecodeHeader.
	Header any
	// Response is the zero value of the response header type, or nil.
	Response any
}

// ServedBy says who serves a request. It is 0 for a code that is not supported.
type ServedBy uint8

const (
	// ByThisNode is for the settings and the status of the broker that gets the request, and for
	// its copy of the tables.
	ByThisNode ServedBy = 1 + iota
	// ByAnyReplica is like ByThisNode, but the master steps in while this node reopens its store.
	ByAnyReplica
	// ByReadableReplica is a slave with slaveReadEnable, and otherwise like ByMasterIfReachable.
	ByReadableReplica
	// ByMasterIfReachable makes a slave forward the request, or serve it if it finds no master.
	ByMasterIfReachable
	// ByMaster makes a slave forward the request, or reject it if it finds no master.
	ByMaster
	// ByAllBrokers is for the registration of a client. The master responds, and each other broker
	// that serves the connection gets a copy, because its pulls need the subscriptions.
	ByAllBrokers

	// ByNamesrv is the name server.
	ByNamesrv
	// ByController is the controller. It decodes its own headers and derives the permission from
	// the traits, so its rows have neither.
	ByController
	// ByClient is a producer or a consumer, to which the broker sends the request.
	ByClient
)

// IsBroker reports whether the request is served on the ports of a broker.
func (s ServedBy) IsBroker() bool { return ByThisNode <= s && s <= ByAllBrokers }

// IsBrokerOrNamesrv reports whether the request comes through the gateway, and has a Need.
func (s ServedBy) IsBrokerOrNamesrv() bool { return s.IsBroker() || s == ByNamesrv }

// RunsOn says where a broker or a name server begins to serve a request.
type RunsOn uint8

const (
	// OnWorker is the default: a processor on a control worker, which may block.
	OnWorker RunsOn = iota
	// OnRouteWorker has workers of its own, so that no administration delays the routes.
	OnRouteWorker
	// OnReplyWorker is a control worker that passes a reply message to the client that awaits it.
	OnReplyWorker
)

// These paths begin on the event loop, and leave it only for a step that would block.
const (
	OnSendPath RunsOn = OnReplyWorker + 1 + iota
	OnPullPath
	OnPopPath
	OnAckPath
	OnInvisibleTimePath
	// OnCommitPath leaves all but the usual commit to a processor.
	OnCommitPath
)

// IsLoop reports whether the request begins on the event loop.
func (r RunsOn) IsLoop() bool { return r >= OnSendPath }

// Charges says what a processor's user pays for, besides the memory of the request and the time of
// the worker. Whatever stores or delivers a message charges that message itself.
type Charges uint8

const (
	// StateRecords refuses the request while its user has written too many state records.
	StateRecords Charges = 1 + iota
	// ReturnedMessages counts the records in the response to the user's quota for consuming.
	ReturnedMessages
)

// Traits is a set of further facts about a request.
type Traits uint16

const (
	// ForClients marks a request of producers or consumers. The proxy's port serves no others.
	ForClients Traits = 1 << iota
	// ClientLookup marks a request of administrators that some consumers send too, such as
	// "peregrine consume". It tells them no more than routes and pulls do, so a client that may
	// only produce and consume may send it. The proxy's port does not serve it.
	ClientLookup
	// ForNodesOnly marks a request that only a member of the cluster may make.
	ForNodesOnly
	// AdminChange marks what must not take effect after its sender has given up; see DeadlineField.
	AdminChange
	// MovesMessages marks a request that produces or consumes. A draining node waits for those.
	MovesMessages
	// Settles marks a processor that ends a delivery or a transaction, or that tells a consumer
	// where to resume. Clients do not repeat such a request, so busy workers slow its connection
	// and do not refuse it.
	Settles
	// DeletesQueues marks a request after which the pulls held on deleted queues must be woken.
	DeletesQueues
	// ListsTopics marks an open request that returns the names of topics. Clients need none of
	// them, so an operator can reserve them for users.
	ListsTopics
	// NeedsACL2 marks a request that is not supported while ACL 2.0 is off (AdminBrokerProcessor).
	NeedsACL2
	// NotOnVIPPort marks a request that the VIP port does not serve (BrokerController).
	NotOnVIPPort
	// AnyBroker marks a request about the clients. All brokers know those, so on the proxy's port
	// it need not name one.
	AnyBroker
	// BrokerInBody marks a request that names its broker in the body, and not in the header.
	BrokerInBody
	// LogicalQueue marks a request whose queue id is by default a logical one of a static topic.
	LogicalQueue
	// ShortFields marks a send whose fields have one-letter names (SendMessageRequestHeaderV2).
	ShortFields
	// ReadsOldRecords marks a processor that may wait for the disk to read messages or their store
	// times. It runs on a disk worker, so that a slow disk leaves the control workers free.
	ReadsOldRecords
	// SendsLog marks a request for up to maxBytes of the log. It waits on its loop until there is
	// room for its response, and then runs on a disk worker.
	SendsLog
)

// IsPeregrines reports whether the request is peregrine's own, which Apache RocketMQ never sends.
func (r *SupportedCode) IsPeregrines() bool { return 29000 <= r.Code && r.Code < 30000 }

// Has reports whether the request has a trait, or any of several traits.
func (r *SupportedCode) Has(trait Traits) bool { return r.Traits&trait != 0 }

// SupportedCodes returns all request codes that peregrine serves or sends, in ascending order.
// Other codes get REQUEST_CODE_NOT_SUPPORTED.
func SupportedCodes() []SupportedCode { return slices.Clone(supportedCodes) }

// Row returns the row of a code, which must not be changed. For a code that is not supported, all
// its fields are zero.
//
// hot: 0 allocs.
func (code RequestCode) Row() *SupportedCode {
	if uint(code) >= uint(len(rowNumbers)) || rowNumbers[code] == 0 {
		return &unsupportedRow
	}
	return &supportedCodes[rowNumbers[code]-1]
}

// Row returns the row of a request; see RequestCode.Row. It has no meaning for a response.
//
// hot: 0 allocs.
func (c *Command) Row() *SupportedCode { return RequestCode(c.Code).Row() }

// unsupportedRow is read-only.
var unsupportedRow SupportedCode

// rowNumbers is read-only. It has the position of each code in supportedCodes, counted from 1.
// Every request looks up its row several times, so this is indexed by the code. The codes lie in a
// few clusters, and the pages between those are never written.
var rowNumbers = numberRows()

func numberRows() []uint16 {
	last := supportedCodes[len(supportedCodes)-1].Code
	numbers := make([]uint16, last+1)
	for i, row := range supportedCodes {
		numbers[row.Code] = uint16(i + 1)
	}
	return numbers
}
