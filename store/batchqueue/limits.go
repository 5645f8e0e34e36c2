package batchqueue

const (
	// chunkUnits is how many units are read or written at a time.
	chunkUnits = 2048
)
