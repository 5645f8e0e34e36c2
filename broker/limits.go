package broker

import "time"

// Limits of the broker's own queues and tables. Each has a metric and the answer that is named beside it.
const (

	// groupSeriesMax bounds the series of each metric by group, lagPairsMax the pairs of group and topic that a scrape looks
	// at: beyond it there are none. What is left out is counted in peregrine_group_series_left_out.
	groupSeriesMax = 1000
	lagPairsMax    = 100_000

	// lagAgesTime is how long one scrape may look for the ages of unconsumed messages; each may need two reads of the disk.
	lagAgesTime = 200 * time.Millisecond

	// lossRepeatInterval is how often a group that loses messages to retention is named in the log, lossLinesMax how many
	// groups are by one deletion.
	lossRepeatInterval = 10 * time.Minute
	lossLinesMax       = 20

	// scanInterval is how often silent clients and brokers are looked for (ClientHousekeepingService).
	scanInterval = 10 * time.Second

	// sampleInterval is how often the counters behind the rates of GET_BROKER_RUNTIME_INFO are sampled.
	sampleInterval = time.Second

	// reviveQueueNums is the number of queues of the revive topic (reviveQueueNum), which POP will use.
	reviveQueueNums = 8
)
