package console

import "time"

const (
	// requestsMax lists, node lists, overviews, searches and changes each are at work; others wait.
	requestsMax    = 2
	requestTimeMax = 40 * time.Second // for the wait and the work together; a change gets as much again
	writeTimeMax   = 10 * time.Second
	// A server has listTimeout for its part of a list, and commandTimeout for any other request.
	listTimeout, commandTimeout = 2 * time.Second, 5 * time.Second

	// Up to largeMax responses of more than largeBytes are sent at once; the others fail.
	largeBytes, largeMax = 512 << 10, 4

	nodesMax, nodesAtOnce = 256, 8
	partBytesMax          = 4 << 20 // of another node's part of a list
	memoryPerByteMax      = 4       // of an array in it; names of one letter take that much
	gatheredMax           = 500_000 // items of all parts together

	stallsShownMax    = 5
	electionsShownMax = 20
	missingTimeMax    = time.Hour // for which a node without a controller is shown as down

	itemsDefault, itemsMax = 50, 500 // per page of a list
	liteTopicsMax          = 1000    // of each broker
	namesMax               = 20      // groups that are listed for one connection
	expressionBytesMax     = 1 << 10 // shown of a subscription's filter

	messagesMax  = 20       // per response
	bodyBytesMax = 64 << 10 // shown of a message's body
	readBytesMax = 16 << 20 // after reading and decompressing this much, a response ends
	inflatedMax  = 8 << 20  // a body that decompresses to more is shown as stored

	sizesTimeMax = 100 * time.Millisecond // for which one list of topics samples the sizes of messages

	stackBytesMax = 1 << 20 // shown of the stacks of a member

	changeBytesMax = 256 << 10
	redrivenMax    = 1000             // dead letters per change
	redriveTimeMax = 20 * time.Second // the next change continues

	sampleInterval, samplesMax = 2 * time.Second, 300

	// The charts of topics and groups show an hour.
	slotLength, slotsKept = 10 * time.Second, 360
	// Reading the offsets takes at most one part in readingShare of the time, unless that would
	// skip more than slotsSkippedMax slots.
	readingShare, slotsSkippedMax = 100, 6
	// These include the rounding of the allocator, and the entry in the map.
	trendBaseBytes, ringBytes = 256, 1536
)
