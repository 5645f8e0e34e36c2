package locks

import "peregrine/internal/message"

const (
	// LiveTime is the lifetime of a lock after its last renewal, in ms
	// (rocketmq.broker.rebalance.lockMaxLiveTime). Clients renew every 20 s and trust a lock for 30
	// s.
	LiveTime message.Millis = 60_000
	// LocksMax bounds the locks of all groups. Each costs about 400 bytes, and clients choose the
	// names. Further locks are denied.
	LocksMax = 200_000
	// NameBytesMax bounds each name in a request.
	NameBytesMax = 1024
)
