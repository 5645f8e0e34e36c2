package locks

import "peregrine/internal/message"

const (
	// LiveTime is the default lifetime of a lock after its last renewal, in ms
	// (rocketmq.broker.rebalance.lockMaxLiveTime). Clients renew every 20 s and trust a lock for 30
	// s.
	LiveTime message.Millis = 60_000
	// lockBytes estimates the memory of a lock without its names.
	lockBytes = 500
	// unloggedMax bounds the changes that wait for the state log. No further lock is granted then.
	unloggedMax = 100_000
	// NameBytesMax bounds each name in a request.
	NameBytesMax = 1024
)
