package controller

import (
	"time"

	"peregrine/internal/catalog"
)

// Limits of the replicated state. All controllers of a group must agree on them.
const (
	groupsMax        = 1024
	groupReplicasMax = 32
	replicasMax      = 4096 // in all groups
	electionsMax     = 10   // that a group remembers
	// idGapMax bounds how far above the next free id a broker may apply.
	idGapMax = 1 << 16
	// firstEpochMax bounds the epoch that a new group takes over from a broker's log.
	firstEpochMax = 1 << 30
)

// Limits on untrusted input.
const (
	nameBytesMax    = 127
	addressBytesMax = 300 // also of a check code
	frameBytesMax   = 64 << 10
	helloBytesMax   = 32 << 10 // also of a list of members
	surveyedMax     = 64       // past and present members that an empty controller follows up
	// raftBytesMax bounds one Raft request. The largest is a snapshot.
	raftBytesMax = 16<<20 + catalog.BytesMax
	// brokerFrameBytesMax replaces frameBytesMax for a registered broker. appendEntriesMax keeps
	// a Raft request with such entries below raftBytesMax.
	brokerFrameBytesMax = frameBytesMax + catalog.BatchBytesMax
	appendEntriesMax    = 32
	// raftCounterMax keeps terms and indexes far from an overflow.
	raftCounterMax = 1 << 62
	// peerConnectionsMax bounds the Raft connections from one peer, which needs about three.
	peerConnectionsMax = 8
	idleConnectionsMax = 3 // to one peer
	// connRequestsMax bounds the requests of one connection that wait for Raft, and listingsMax the
	// responses to 1006, which can be large.
	connRequestsMax = 8
	listingsMax     = 4
	// connBrokersMax bounds the brokers that send heartbeats on one connection.
	connBrokersMax   = 16
	notificationsMax = 64 // connections to brokers at a time
	brokerTimeoutMax = time.Hour
	// strangerIdleMax replaces idleMax until the first request, if peers are verified.
	strangerIdleMax = 10 * time.Second
	// idleMax is how long a connection without heartbeats may stay silent.
	idleMax = 2 * time.Minute
)

// Timing.
const (
	// raftTimeout is Raft's heartbeat, lease and election timeout. A frozen leader is replaced
	// after one to three times as long.
	raftTimeout = 500 * time.Millisecond
	// ioTimeout limits a request between controllers, and writing a response.
	ioTimeout = 2 * time.Second
	// writeHangMax is how long a write of the Raft log may take before the controller stops
	// leading.
	writeHangMax = 3 * time.Second
	// candidacyPause is how long a controller that could not store an entry leaves the lead to
	// others.
	candidacyPause = 6 * raftTimeout
	// retryGap is the pause between attempts to reach a peer.
	retryGap = 100 * time.Millisecond
	// campaignGap is the head start of each survivor over the next one when the leader has died.
	campaignGap = 250 * time.Millisecond
	// leaderProbeMax is how long a leader may be silent while sends wait for it. It must end well
	// before raftTimeout, because Raft postpones the campaign of one that is already a candidate.
	leaderProbeMax = 150 * time.Millisecond
	// tick is the resolution of heartbeat timeouts. At most tickMax of a late tick is counted.
	tick    = 100 * time.Millisecond
	tickMax = 2 * tick
	// defaultBrokerTimeout is Apache's controllerHeartBeatTimeoutMills.
	defaultBrokerTimeout = 10 * time.Second
	// electWait is how long 1002 waits for heartbeats. Apache's clients give up after 3 s.
	electWait = 2 * time.Second
	// handOverWait is how long an election waits for a living master to make way. With the
	// election, it must fit into those 3 s.
	handOverWait = 1500 * time.Millisecond
	// reliefGap is the least time between a handover of a group and one for a faulty master. Disks
	// that are all overloaded hang in turns.
	reliefGap = 10 * time.Second
	// rejoinMax is how long after a handover sends wait for the former master.
	// It must be at least reliefGap.
	rejoinMax = 30 * time.Second
	// catalogHold is how long a reader of the catalog waits for news. It gives up after 3 s.
	catalogHold = 2 * time.Second
	// applyWait is how long a follower may take to apply what the leader has committed.
	applyWait = 300 * time.Millisecond
	// outcomeWait is how long a deposed leader watches an election of its own. After that, the
	// polls of the brokers have told them.
	outcomeWait = 20 * time.Second
)

// usualReplicas is the most that added controllers make a new broker name expect.
const usualReplicas = 3

// closeWait is how long a change without a deadline waits to see whether its sender has gone.
const closeWait = 50 * time.Millisecond
