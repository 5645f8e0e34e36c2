package produce

import "time"

const (
	// batchElementsMax bounds the messages of one batch send; its bytes are bounded by
	// maxMessageSize.
	batchElementsMax = 65536

	// growthBytesMax bounds what is added to the properties of a stored message; see growth.
	growthBytesMax = 1024

	// messagesKeepMax is the largest capacity for records that survives Reset.
	messagesKeepMax = 4096

	// arenaKeepBytes is the largest arena that survives Reset.
	arenaKeepBytes = 1 << 20
)

// overloadPause is how long a consumer is slowed after a send-back while sends are refused.
const overloadPause = 100 * time.Millisecond
