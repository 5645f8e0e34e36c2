package produce

const (
	// batchElementsMax bounds the messages of one batch send; its bytes are bounded by
	// maxMessageSize.
	batchElementsMax = 65536

	// arenaKeepBytes is the largest arena that survives Reset.
	arenaKeepBytes = 1 << 20
)
