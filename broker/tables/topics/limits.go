package topics

const (
	// NameBytesMax bounds the name of an ordinary topic
	// (Validators/TopicValidator.TOPIC_MAX_LENGTH, 5.5.0).
	NameBytesMax = 127
	// RetryNameBytesMax bounds `%RETRY%…` and `%DLQ%…` names, which hold a group name
	// (RETRY_OR_DLQ_TOPIC_MAX_LENGTH, 5.5.0).
	RetryNameBytesMax = 255
	// topicBytes and attributeBytes estimate the memory of a topic and an attribute without text.
	topicBytes, attributeBytes = 1000, 300
	// A tenant is charged queueBytes for each queue of a topic beyond the usual number, since a
	// queue stays in memory once it is used.
	usualQueues, queueBytes = 16, 1024
	// QueueNumsMax bounds the queues of a topic, each of which costs memory once it is used.
	// Updates above it are rejected. A larger value in topics.json is reduced, but not below the
	// queues that have messages.
	QueueNumsMax = 65_536
	// permMax is all bits of PermName (priority, read, write, inherit).
	permMax = 15
	// namesShownMax bounds the names in one log message.
	namesShownMax = 20
	// cachedQueuesMax bounds a topic's cache of queue handles, plus two entries per handle in it,
	// so that one high id takes no memory. Higher ids are looked up in the store.
	cachedQueuesMax = 4096
	// deletingMax bounds the deletions that have begun and are not finished.
	deletingMax = 100_000
	// listMax bounds the topics of one UPDATE_AND_CREATE_TOPIC_LIST.
	listMax = 100_000
	// pageMax bounds a page of GET_ALL_TOPIC_CONFIG (AdminBrokerProcessor).
	pageMax = 2000
)

// The limits of a static topic keep its mapping within one state record.
const (
	hostedQueuesMax = 1024
	scopeBytesMax   = 255
	// hostedQueueBytes is the memory of a logical queue, without the broker's name.
	hostedQueueBytes = 400
)

// copyMarginDivisor gives the part of the table's memory by which retry and dead letter topics may
// exceed it, or a user's share of it.
const copyMarginDivisor = 16
