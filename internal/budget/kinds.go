package budget

import "math"

// Kind says what a charge is for.
type Kind uint8

// The kinds in the ledger of requests.
const (
	Inbound Kind = iota
	Outbound
	ColdResponses
	Jobs
	HeldPulls
	HeldPops
	GatedSends
	DelayedSends
	ClientCalls
	WaitingCalls
	CompressedChecks
	AwaitingMaster
	ForwardedCalls
	KeptHeartbeats
	firstOfState
)

// The kinds in the ledger of state.
const (
	Caches Kind = firstOfState + iota
	Topics
	Groups
	Offsets
	LightOffsets
	SlaveOffsets
	PullPositions
	Statistics
	Modes
	Locks
	Registrations
	Routes
	Queues
	LightQueues
	Deliveries
	LiteConsumers
	Transactions
	Sessions
	HalfOffsets
	Idempotence
	Charts
	Diagnoses
	kindCount
)

// The sizes of the kinds whose metric counts items.
const (
	SessionBytes    = 2 << 10
	HalfOffsetBytes = 64
)

// row describes a Kind.
type row struct {
	metric string // its label in peregrine_account_held and peregrine_memory_limit_used_ratio
	name   string // for errors and log lines

	// copies is how often the ledger counts each byte, if more than once. A table is copied
	// whenever it is saved or listed, and a request when it is decoded.
	copies int64
	// ceiling replaces defaultCeiling.
	ceiling int64
	// divisor gives the kind at most that fraction of its ledger, in place of half. It is for state
	// that counts in no account's share, of which one tenant could fill one kind after the other,
	// and for the kinds with a multiple.
	divisor int64
	// multiple lets the kind hold that many times what remains free, in place of once. It is for
	// the tables that grow together: each group also has a retry topic and offsets.
	multiple int64
	// itemBytes is set if the metric counts items.
	itemBytes int64
	// evicts is set if a newcomer cannot be refused, and the largest holder gives way instead. One
	// account may then fill the kind, which takes nothing from its share of the others.
	evicts bool
	// ifFull says what goes wrong while the kind is full, if that can happen without an error that
	// a client sees. "peregrine health" then fails with this text.
	ifFull string
}

// defaultCeiling bounds a kind on a large machine. More would make queues longer and files slower
// to save, with memory that serves consumers better as page cache.
const defaultCeiling = 256 << 20

// noCeiling is for the kinds of which a large machine is meant to hold millions.
const noCeiling = math.MaxInt64

var kinds = [kindCount]row{
	Inbound:          {metric: "inbound_bytes", name: "the partially received frames", ceiling: 512 << 20, evicts: true},
	Outbound:         {metric: "outbound_bytes", name: "the unsent responses", evicts: true},
	ColdResponses:    {metric: "outbound_bytes", name: "the responses that are being read from disk"},
	Jobs:             {metric: "control_bytes", name: "the requests that wait for a worker", copies: 4},
	HeldPulls:        {metric: "held_pull_bytes", name: "the held pulls"},
	HeldPops:         {metric: "held_pop_bytes", name: "the held pops"},
	GatedSends:       {metric: "waiting_send_bytes", name: "the sends that wait for a sync or a slave", copies: 4},
	DelayedSends:     {metric: "delayed_send_bytes", name: "the responses that a quota delays"},
	ClientCalls:      {metric: "client_call_bytes", name: "the pending calls to clients"},
	WaitingCalls:     {metric: "grpc_waiting_bytes", name: "the requests that wait for the tier or another server"},
	CompressedChecks: {metric: "grpc_check_bytes", name: "the checks of compressed half messages"},
	AwaitingMaster:   {metric: "forward_held_bytes", name: "the requests that wait for a master or a route"},
	ForwardedCalls:   {metric: "forwarded_call_bytes", name: "the forwarded requests"},
	KeptHeartbeats:   {metric: "kept_heartbeat_bytes", name: "the heartbeats that are kept for the next master"},

	Caches: {name: "the store's caches", ceiling: noCeiling},
	Topics: {metric: "topic_bytes", name: "the topics and their queues", copies: 2, divisor: 4, multiple: 3,
		ifFull: "failed messages of a new group cannot be retried"},
	Groups: {metric: "group_bytes", name: "the subscription groups", copies: 2, divisor: 4, multiple: 3,
		ifFull: "new consumer groups cannot start"},
	Offsets: {metric: "offset_bytes", name: "the consumer offsets", copies: 2, divisor: 4, multiple: 3,
		ifFull: "new groups cannot keep their progress"},
	LightOffsets: {metric: "light_offset_bytes", name: "the offsets of light queues and groups", copies: 2, ceiling: noCeiling,
		ifFull: "new consumers of light queues cannot keep their progress"},
	SlaveOffsets: {metric: "offset_bytes", name: "the offsets that a slave keeps for its master", copies: 2,
		ifFull: "progress that consumers commit on this slave is not passed on"},
	PullPositions: {metric: "pull_position_bytes", name: "the pull positions",
		ifFull: "some groups show no messages in flight"},
	Statistics: {metric: "statistic_bytes", name: "the statistics",
		ifFull: "the messages of some topics and groups are not counted"},
	Modes: {metric: "mode_bytes", name: "the request modes", copies: 4},
	Locks: {metric: "lock_bytes", name: "the queue locks", copies: 4,
		ifFull: "orderly consumers do not get further queues"},
	Registrations: {metric: "registration_bytes", name: "the client registrations", divisor: 16, evicts: true},
	Routes: {metric: "route_bytes", name: "the routes of other brokers", divisor: 8, ceiling: 512 << 20, evicts: true,
		ifFull: "clients do not find some topics of other brokers"},
	Queues:        {metric: "queue_bytes", name: "the queues in memory", divisor: 16},
	LightQueues:   {metric: "light_queue_bytes", name: "the light message queues", ceiling: noCeiling},
	Deliveries:    {metric: "pop_delivery_bytes", name: "the unacknowledged POP messages", copies: 2},
	LiteConsumers: {metric: "lite_bytes", name: "the memory for consumers of lite topics", ceiling: noCeiling},
	Transactions:  {metric: "transaction_bytes", name: "the open transactions", divisor: 32},
	Sessions:      {metric: "grpc_sessions", name: "the gRPC sessions", itemBytes: SessionBytes, divisor: 32, evicts: true},
	HalfOffsets:   {metric: "grpc_transactions", name: "the gRPC transactions", itemBytes: HalfOffsetBytes, divisor: 32, evicts: true},
	Idempotence: {metric: "idempotence_bytes", name: "the messages that idempotent topics remember", divisor: 8, evicts: true,
		ifFull: "a repeated send can be stored twice within idempotence.window"},
	Charts:    {metric: "chart_bytes", name: "the history of the console's charts", divisor: 16, ceiling: 64 << 20},
	Diagnoses: {metric: "diagnosis_bytes", name: "the samples for the diagnosis of groups", divisor: 16},
}

// String returns the name of the kind in a sentence, as in "the queue locks".
func (k Kind) String() string { return kinds[k].name }
