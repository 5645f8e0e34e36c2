package lite

import (
	"time"

	"peregrine/internal/shrink"
)

const (
	// quotaDefault is the default of lite.sub.client.quota. An SDK enforces the quota itself, and
	// the broker allows quotaSlack more, as Apache RocketMQ's proxy does.
	quotaDefault = 2000
	quotaSlack   = 300
	// unackedMax is the number of unacknowledged messages above which a client gets no more.
	unackedMax = 100
	// clientIDBytesMax is the limit of a name in a heartbeat.
	clientIDBytesMax = 1024

	// pageQueues is how many queues are listed at a time. A wildcard group keeps up to three pages
	// of ready channels, and finds the others by listing the parent's queues.
	pageQueues = 256
	// entryNamesMax bounds the lite topics in one entry of the state log.
	entryNamesMax = 64
	// deletionQueues is how many lite topics share one change of the offset table.
	deletionQueues = 8192
	// alarmMax bounds a timer, because that does not follow a step of the clock.
	alarmMax = time.Minute

	// Estimates of memory, without names.
	memberBytes       = 1536
	subscriptionBytes = 320 // with its channel
	batchBytes        = 768 // with its channel, timer and attempt id
	deliveryBytes     = 64
	wildcardBytes     = 3 * pageQueues * 512
)

// The simulation lowers these.
var (
	// stepsMax bounds the channels and pages that one search examines.
	stepsMax = shrink.Limit("lite.stepsMax", 64, 2)
)
