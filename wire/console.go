package wire

import "peregrine/internal/message"

// These are peregrine's own requests, for the web console and the command line.
const (
	// RequestGetConsoleView returns one node's part of a view of the console, as JSON. It has
	// only what the user may see.
	RequestGetConsoleView RequestCode = 29050
	// RequestListTimers returns a PendingList of timer messages, by due time.
	RequestListTimers RequestCode = 29051
	// RequestListTransactions returns a PendingList of open transactions.
	RequestListTransactions RequestCode = 29052
	// RequestViewPending returns the record of a pending timer or of an open transaction, or
	// QUERY_NOT_FOUND.
	RequestViewPending RequestCode = 29053
	// RequestEndPending cancels a pending timer, or ends an open transaction.
	RequestEndPending RequestCode = 29054
)

// PortConsole is the ForwardConnectionBody.Port of a user of the web console.
const PortConsole = "console"

// ConsoleViewRequestHeader is the header of GET_CONSOLE_VIEW.
type ConsoleViewRequestHeader struct {
	View  string `wire:"view,required"`
	Query string `wire:"query,omitempty"` // as in a URL
}

// PendingMax is the most messages in a PendingList, and PendingWithKeyMax the most if the request
// has a key. Releases up to 0.7.0 accept only PendingMax.
const PendingMax, PendingWithKeyMax = 1000, 10_000

// ListPendingRequestHeader is the header of LIST_TIMERS and LIST_TRANSACTIONS.
type ListPendingRequestHeader struct {
	Topic  string `wire:"topic,omitempty"` // without it, all topics on which the user has Get
	MaxNum int32  `wire:"maxNum,required"` // from 1 to PendingMax or PendingWithKeyMax
	Key    string `wire:"key,omitempty"`   // only the messages with this id or key
	// Delayed makes a list of timers include the messages that have a delay level.
	Delayed bool `wire:"delayed,omitempty"`
}

// PendingMessageRequestHeader is the header of VIEW_PENDING_MESSAGE.
type PendingMessageRequestHeader struct {
	Topic string `wire:"topic,required"` // to which the message was sent
	MsgID string `wire:"msgId,required"` // its UNIQ_KEY
}

// EndPendingRequestHeader is the header of END_PENDING_MESSAGE.
type EndPendingRequestHeader struct {
	Topic  string `wire:"topic,required"`
	MsgID  string `wire:"msgId,required"`
	Action string `wire:"action,required"`
}

// The values of EndPendingRequestHeader.Action.
const (
	CancelTimer         = "cancel"
	CommitTransaction   = "commit"
	RollBackTransaction = "rollback"
)

// PendingList has messages that consumers cannot see yet. It is standard JSON.
type PendingList struct {
	Messages []PendingMessage `json:"messages"`
	More     bool             `json:"more"` // a limit has ended the list
	Key      string           `json:"-"`    // of the request
	// ByID makes Key match only an id. The search then ends at the first match, and sets Record in
	// place of Messages.
	ByID   bool   `json:"-"`
	Record []byte `json:"-"`
}

// PendingMessage describes a timer, a delayed or a half message, without its content.
type PendingMessage struct {
	Topic string `json:"topic"`
	ID    string `json:"id"`
	// Time is in Unix milliseconds: when a timer is due, or when a half message was born.
	Time          int64  `json:"time"`
	ProducerGroup string `json:"producerGroup,omitempty"` // of a transaction
	Level         int32  `json:"level,omitempty"`         // of a delayed message
	// Stored is when the broker stored a timer or a delayed message, in Unix milliseconds. A timer
	// has it only if the request has a key, because its record is not read otherwise.
	Stored int64 `json:"stored,omitempty"`
}

// Wants reports whether a message with these properties has l.Key, if that is set.
func (l *PendingList) Wants(properties []byte) bool {
	id, _ := message.GetProperty(properties, message.PropertyUniqKey)
	if l.ByID {
		return l.Key == string(id)
	}
	return l.Key == "" || l.Key == string(id) || message.HasKey(properties, l.Key)
}

// Add appends a message unless the list has count already, and reports whether it did. It copies
// the start of each text, whose length the producer has chosen.
func (l *PendingList) Add(count int, topic, id, group []byte, time int64) bool {
	const textBytesMax = 255
	if len(l.Messages) >= count {
		l.More = true
		return false
	}
	clip := func(text []byte) string { return string(text[:min(len(text), textBytesMax)]) }
	l.Messages = append(l.Messages, PendingMessage{Topic: clip(topic), ID: clip(id), Time: time, ProducerGroup: clip(group)})
	return true
}

// RemarkHidden is the remark of a successful response that leaves out what its user may not see.
// Apache RocketMQ never sends it.
const RemarkHidden = "the topics and groups on which this user lacks the permission Get are left out"
