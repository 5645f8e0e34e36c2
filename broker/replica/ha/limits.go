package ha

import (
	"time"

	"peregrine/internal/budget"
	"peregrine/internal/shrink"
)

const (
	// slavesMax bounds the slaves that a master serves. A connection counts once it has sent a
	// valid first report, which says where its log ends.
	slavesMax = 32
	// EpochsMax bounds the epochs in a file or a handshake.
	EpochsMax = 1 << 16
	// overlapBytes is how much of its own log a slave asks for again, to compare it.
	overlapBytes = 4 << 10

	// A slave's pause after a failure doubles from retryMin to retryMax.
	retryMin    = 20 * time.Millisecond
	retryMax    = time.Second
	dialTimeout = 3 * time.Second
	// forkInterval is how often a slave that has stopped following asks its master for a fork.
	forkInterval = 5 * time.Second

	// Until a SYNC_MASTER has had a slave, it asks a name server for one every registrationPoll.
	// A slave that is listed has connectWait to connect, which is a little more than Apache
	// RocketMQ's pause between two attempts.
	registrationPoll = 2 * time.Second
	connectWait      = 6 * time.Second

	// confirmDelay is how long a master waits for a packet with data to carry a new confirm offset
	// to a slave, before it sends a heartbeat for that.
	confirmDelay = 2 * time.Millisecond

	// probesPerLease is how often a master asks a slave during one lease whether it still follows,
	// but it asks at least every probeIntervalMax.
	probesPerLease   = 8
	probeIntervalMax = time.Second
	// A slave dials again when it has waited in vain for missedProbesMax probes, each for at least
	// probeWaitMin. That exceeds probeIntervalMax, in case its master has other settings.
	missedProbesMax = 5
	probeWaitMin    = probeIntervalMax / 4
	// reportSlack is how much later than haSendHeartbeatInterval an idle slave of Apache RocketMQ
	// may report. It looks at its clock once a second.
	reportSlack = 2 * time.Second

	// A slave may join the SyncStateSet if it lags by at most joinLag. Sends wait for it from then
	// on, so it is dropped again if it needs longer than that.
	joinLag = time.Second
	// joinInterval is the period of checks while the set is about to change.
	joinInterval = 20 * time.Millisecond
	// proposalTimeout bounds one request to the controller, and proposalPause follows a failed one.
	proposalTimeout = 3 * time.Second
	proposalPause   = 250 * time.Millisecond
)

// Slow slaves; see slow.go.
const (
	sampleInterval = 20 * time.Millisecond
	// A slave counts as much slower than another slave if it lags by slowFactor times as much, plus
	// slowMargin.
	slowFactor = 3
	slowMargin = 2 * sampleInterval
	// delayMax is for how long a slave may be much slower than the others before it is removed from
	// the SyncStateSet. One slow sync or a garbage collection takes less.
	delayMax = 160 * time.Millisecond
	// These are subtracted from pace.delay and pace.peak at a sample, so that old delays are
	// forgotten. Short delays of a slave therefore add up only if they take more than a tenth of
	// the time.
	delayDecay = sampleInterval / 10
	peakDecay  = sampleInterval / 4
	// A probation is the time for which a slow slave is kept out of the SyncStateSet. It doubles
	// with each removal, from probationMin to probationMax, and is forgotten after probationMemory.
	probationMin    = 3 * time.Second
	probationMax    = time.Minute
	probationMemory = 10 * time.Minute
)

// connectionsMax bounds all connections to the HA port, including those that have not yet shown to
// be slaves. In a flood of connections, old ones are closed for new ones, so this decides how much
// time a real slave has to send its TLS ClientHello.
func connectionsMax() int { return max(budget.Files().Other/4, slavesMax) }

// The simulation lowers these.
var (
	// bufferBytes is the most that a master writes, or a slave reads, in one system call.
	bufferBytes = shrink.Limit("ha.bufferBytes", 256<<10, 256)
)
