package delay

import (
	"time"

	"peregrine/internal/shrink"
)

const (
	// unitsPerRead is the size of a level's cursor buffer.
	unitsPerRead = 64

	// bufferKeepBytes is the largest record buffer that an idle level keeps.
	bufferKeepBytes = 64 << 10

	// retryPauseMin and retryPauseMax bound the backoff after a failed delivery. Apache uses 100
	// ms.
	retryPauseMin = 100 * time.Millisecond
	retryPauseMax = 2 * time.Second

	// clockCheckInterval caps a level's sleep, so that it notices changes of the wall clock.
	clockCheckInterval = 5 * time.Second

	// levelsInFileMax bounds the levels in delayOffset.json.
	levelsInFileMax = 1 << 12
)

// The simulation lowers these.
var (
	// batchMax is how many messages a level delivers before it yields, so that a large backlog does
	// not starve the event loops.
	batchMax = shrink.Limit("delay.batchMax", unitsPerRead, 1)
)
