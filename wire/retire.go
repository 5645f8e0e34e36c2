package wire

// These are peregrine's own requests, for "peregrine cluster retire".
const (
	// RequestSetRetirement changes the Retirement of a broker name, on all its replicas.
	RequestSetRetirement RequestCode = 29082
	// RequestGetBacklog returns a Backlog.
	RequestGetBacklog RequestCode = 29083
)

// Retirement is how far a broker name has left its cluster. The values are stored.
type Retirement string

// The stages of a retirement.
const (
	InService Retirement = ""
	// Retiring makes the routes read-only. Sends still succeed, since clients keep their routes.
	Retiring Retirement = "retiring"
	// Retired takes all permissions from the routes, and refuses sends.
	Retired Retirement = "retired"
)

// RetirementAttribute holds the stage, in the system topic that is named after the broker.
const RetirementAttribute = "peregrine.retirement"

// Restrict returns what a route may show of a permission at this stage.
func (r Retirement) Restrict(perm int32) int32 {
	switch r {
	case Retiring:
		return perm & PermRead
	case Retired:
		return 0
	}
	return perm
}

// SetRetirementRequestHeader is the header of SET_RETIREMENT.
type SetRetirementRequestHeader struct {
	// BrokerName must be that of the receiver, whose address may have been another's.
	BrokerName string `wire:"brokerName,required"`
	Stage      string `wire:"stage,omitempty"` // a Retirement
}

// Backlog is what consumers would miss if a broker name were removed. It is standard JSON.
//
// It is not taken at one instant, so it can miss a message that moves meanwhile, as from a timer to
// its topic. Such a move raises Stored in the next Backlog.
type Backlog struct {
	Stored int64           `json:"stored"` // the sum of the next offsets of all queues with messages
	Items  []BacklogItem   `json:"items"`
	Topics []RetainedTopic `json:"topics"`
}

// BacklogItem is a number of messages that wait for the same thing.
type BacklogItem struct {
	Kind  string `json:"kind"`
	Topic string `json:"topic,omitempty"`
	Group string `json:"group,omitempty"` // empty if no group has read the messages
	Count int64  `json:"count"`
}

// The kinds of a BacklogItem.
const (
	BacklogUnread       = "unread"
	BacklogInFlight     = "in flight"
	BacklogRetries      = "retries"
	BacklogDeadLetters  = "dead letters"
	BacklogLite         = "lite"
	BacklogCompacted    = "compacted"
	BacklogDelayed      = "delayed"
	BacklogTimers       = "timers"
	BacklogTransactions = "transactions"
	BacklogUnconfirmed  = "unconfirmed"
)

// RetainedTopic is a topic that has messages, with the groups that have offsets in it.
type RetainedTopic struct {
	Topic    string   `json:"topic"`
	Messages int64    `json:"messages"`
	Groups   []string `json:"groups"`
}
