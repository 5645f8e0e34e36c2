package stats

const (
	// itemBytes estimates the memory of an item with all its samples, without its key.
	itemBytes = 1600
	// scanStep is how many items a scan visits before it releases the table's lock.
	scanStep = 256
)
