package produce

const (
	// batchElementsMax bounds the messages of one batch send; its bytes are bounded by maxMessageSize.
	batchElementsMax = 65536

	// arenaKeepBytes is how much memory a loop keeps between turns for rewritten properties.
	arenaKeepBytes = 1 << 20
)
