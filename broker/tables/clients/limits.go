package clients

import "peregrine/internal/message"

const (
	// expiredAfter is the default of channelExpiredTimeout, in ms.
	expiredAfter message.Millis = 120_000
	// These estimate the memory, without text, of a connection's membership in a group, a consumer
	// group, a subscription and one of its tags.
	memberBytes       = 700
	groupBytes        = 800
	subscriptionBytes = 256
	tagBytes          = 32
	// NameBytesMax bounds the names and modes in a heartbeat.
	NameBytesMax = 1024
	// declarationBytesMax is how much of a member's subscriptions is kept for warnings.
	declarationBytesMax = 200
	// GroupsPerConnectionMax bounds the groups of one connection. A client rarely has more than a
	// few dozen.
	GroupsPerConnectionMax = 4096
	// TopicsPerGroupMax bounds the subscriptions of one group.
	TopicsPerGroupMax = 10_000
	// ClientIDBytesMax is the length to which client ids are truncated.
	ClientIDBytesMax = 1024
	// warnEvery is the time between two warnings about the same group.
	warnEvery message.Millis = 60_000
	// A group with more than promptMembersMax members has a pause between two notifications. The
	// pause begins at pausePerMember for each member, and doubles up to pauseMax while the changes
	// go on. A change after a quiet time is announced at once.
	promptMembersMax                        = 8
	pausePerMember, pauseMax message.Millis = 1, 1000
)
