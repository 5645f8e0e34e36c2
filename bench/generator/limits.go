package generator

import "time"

// Limits of a run. Flags that exceed them are rejected.
const (
	connectionsMax  = 10_000
	threadsMax      = 64
	queuesMax       = 65_536
	queuesPolledMax = 64 // the offsets of more queues are read with one request
	propertiesMax   = 100
	batchMax        = 4096
	keyBytesMax     = 255
	inflightPerMax  = 1 << 17 // pending requests per connection
	inflightSumMax  = 1 << 21 // pending requests in total
	streamsMax      = 1 << 24 // pairs of a connection and a queue, each with its own sequence numbers
	RateMax         = 50_000_000
	targetsMax      = 64      // brokers of one topic
	unackedMax      = 1 << 16 // unacknowledged messages tracked per connection and queue
	groupsMax       = 1000
	consumersMax    = 1 << 16 // connections of all groups
	cursorsMax      = 1 << 22 // pairs of a group and a queue
	popBatchMax     = 32
	backlogMax      = 1_000_000_000
	delayLevelMax   = 18
	pullBatchMax    = 1024
	longpollHoldMax = 15 * time.Second
	receiveHoldMax  = 20 * time.Second
	backlogPollTime = 5 * time.Second // the shortest hold that a gRPC server allows
	DurationMax     = 24 * time.Hour
)

// A spike is a latency of more than measure.SpikeMin, and of more than spikeFactor times the
// median.
const (
	spikeFactor = 5
	spikesMax   = 5 // in a report
	// waitMax bounds a worker's wait for its sockets. Without a deadline, a worker could not tell
	// whether it was waiting for the broker or was itself not running.
	waitMax            = 5 * time.Millisecond
	stallRecordedAfter = 100 * time.Millisecond // a broker records a stall about 50 ms after its end
)

const (
	ReadBufferBytes = 256 << 10 // per connection; grows for a larger response
	writeSoftBytes  = 1 << 20   // unsent bytes of one connection above which no further frame is composed

	connectTimeout   = 3 * time.Second
	greetingTimeout  = 15 * time.Second // a cold JVM takes seconds for its first gRPC call
	routeWaitMax     = time.Minute      // see errNoRoute
	heartbeatGap     = 10 * time.Second
	otherWorkersGap  = time.Millisecond // between two looks at what the other workers have done
	ReconnectPause   = 100 * time.Millisecond
	fillStep         = 500 * time.Millisecond // duration of the first run that fills a backlog
	fillInflight     = 128                    // requests in flight per connection while filling
	pullPause        = 100 * time.Millisecond // backoff after a failed or empty pull
	quietMin         = time.Second            // how long to wait for unacknowledged messages
	controlTimeout   = 5 * time.Second        // per request on a control connection
	changeTimeout    = time.Minute            // deleting a topic syncs a directory per queue
	drainMax         = 3 * time.Hour          // limit of Options.Drain
	DispatchLagMax   = time.Second            // a rate is valid only if dispatch catches up this fast
	dispatchWaitMax  = 60 * time.Second       // how long to wait for dispatch at all
	dispatchPollGap  = 2 * time.Millisecond   // between offset polls
	lateGeneratorMax = 500 * time.Microsecond // p99 generator lag that causes a warning
	LateGeneratorBad = 5 * time.Millisecond   // lag that fails the run if it dominates the latency
	lagWindows       = 4                      // how many times its messages in flight a closed loop may be ahead of the consumers
	targetRateShare  = 0.99                   // fraction of its target rate that an open loop must reach
)
