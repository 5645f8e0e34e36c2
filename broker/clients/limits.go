package clients

import (
	"time"

	"peregrine/internal/message"
)

const (
	// expiredAfter is the default of channelExpiredTimeout, in ms.
	expiredAfter message.Millis = 120_000
	// ScanEvery is how often Scan should be called.
	ScanEvery = 10 * time.Second
	// RegistrationsMax bounds the (connection, group) pairs of consumers and producers together.
	// Each costs about 300 bytes, and clients choose the names. Above the limit, heartbeats succeed
	// but register nothing new.
	RegistrationsMax = 1_000_000
	// GroupsPerConnectionMax bounds the groups of one connection. A client rarely has more than a
	// few dozen.
	GroupsPerConnectionMax = 4096
	// TopicsPerGroupMax bounds the subscriptions of one group.
	TopicsPerGroupMax = 10_000
	// ClientIDBytesMax is the length to which client ids are truncated.
	ClientIDBytesMax = 1024
	// warnEvery is the time between two warnings about the same group.
	warnEvery message.Millis = 60_000
)
