package wire

// Bits of PullMessageHeader.SysFlag (org.apache.rocketmq.common.sysflag.PullSysFlag).
const (
	PullSysFlagCommitOffset int32 = 0x1  // commit CommitOffset for the group
	PullSysFlagSuspend      int32 = 0x2  // the request may be held
	PullSysFlagSubscription int32 = 0x4  // filter by this request's expression, not the heartbeat's
	PullSysFlagLitePull     int32 = 0x10 // the request is from a lite pull consumer
)

// PullMessageHeader is the header of PULL_MESSAGE and LITE_PULL_MESSAGE (PullMessageRequestHeader).
// The []byte fields alias the Command's memory.
type PullMessageHeader struct {
	ConsumerGroup        []byte
	Topic                []byte
	QueueID              int32
	QueueOffset          int64 // first offset wanted, in messages
	MaxMsgNums           int32
	SysFlag              int32
	CommitOffset         int64 // used only with PullSysFlagCommitOffset; -1 when absent
	SuspendTimeoutMillis int64
	Subscription         []byte // filter expression, nil when absent
	SubVersion           int64
	ExpressionType       []byte // TAG when absent
	BrokerName           []byte
	Physical             bool  // see LogicalField; it is not encoded
	IsFromGoClient       bool  // see Command.IsFromGoClient; it is not encoded
	IsFromOldJava        bool  // the client is older than VersionCorrectsOffsets; it is not encoded
	MaxMsgBytes          int32 // sent by 5.x, not used by brokers
	RequestSource        int32 // -1 client, 0 and up a proxy
}

const (
	seenPullGroup = 1 << iota
	seenPullTopic
	seenPullQueueID
	seenPullQueueOffset
	seenPullMaxMsgNums
	seenPullSysFlag
	pullRequired = 1<<iota - 1
)

var pullFieldNames = [...]string{"consumerGroup", "topic", "queueId", "queueOffset", "maxMsgNums", "sysFlag"}

// Decode reads the header of codes 11 and 361. The error is a *HeaderError.
//
// hot: 0 allocs without error.
func (h *PullMessageHeader) Decode(c *Command) error {
	*h = PullMessageHeader{IsFromGoClient: c.IsFromGoClient(), CommitOffset: -1, RequestSource: -1}
	h.IsFromOldJava = c.Language == LanguageJava && c.Version < VersionCorrectsOffsets
	seen := 0
	for i := range c.ext.table {
		e := &c.ext.table[i]
		value := e.value
		ok := true
		reason := ReasonInt32
		switch string(e.key) {
		case "consumerGroup":
			h.ConsumerGroup = value
			seen |= seenPullGroup
		case "topic":
			h.Topic = value
			seen |= seenPullTopic
		case "queueId":
			h.QueueID, ok = parseInt32(value)
			seen |= seenPullQueueID
		case "queueOffset":
			h.QueueOffset, ok = parseInt64(value)
			reason = ReasonInt64
			seen |= seenPullQueueOffset
		case "maxMsgNums":
			h.MaxMsgNums, ok = parseInt32(value)
			seen |= seenPullMaxMsgNums
		case "sysFlag":
			h.SysFlag, ok = parseInt32(value)
			seen |= seenPullSysFlag
		case "commitOffset":
			if len(value) > 0 { // an empty value must not commit 0
				h.CommitOffset, ok = parseInt64(value)
			}
			reason = ReasonInt64
		case "suspendTimeoutMillis":
			h.SuspendTimeoutMillis, ok = optionalInt64(value)
			reason = ReasonInt64
		case "subscription":
			h.Subscription = value
		case "subVersion":
			h.SubVersion, ok = optionalInt64(value)
			reason = ReasonInt64
		case "expressionType":
			h.ExpressionType = value
		case LogicalField:
			h.Physical = string(value) == "false"
		case "bname":
			h.BrokerName = value
		case "maxMsgBytes":
			h.MaxMsgBytes, _, ok = optionalInt32(value)
		case "requestSource":
			var has bool
			h.RequestSource, has, ok = optionalInt32(value)
			if !has {
				h.RequestSource = -1
			}
		}
		if !ok {
			return fieldInvalid(string(e.key), reason, value)
		}
	}
	if seen != pullRequired {
		for i, name := range pullFieldNames {
			if seen&(1<<i) == 0 {
				return fieldMissing(name)
			}
		}
	}
	return nil
}
