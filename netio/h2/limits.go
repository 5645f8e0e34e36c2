package h2

import (
	"cmp"
	"time"
)

// Protocol is the ALPN name of HTTP/2.
const Protocol = "h2"

// Options configures the connections of a Loop. Zero fields take their defaults. Times are checked
// every netio.Limits.SweepInterval, and a connection without streams ends after its IdleTimeout.
type Options struct {
	// Headers lists the metadata that Stream.Header can return, in lower case.
	Headers []string
	// MessageBytes limits a request message. A larger one ends its call with ResourceExhausted.
	// Default 16 MiB.
	MessageBytes int
	// Streams limits the concurrent streams of a connection. Default 4,096. It is lowered to one
	// per 128 KiB of netio's inbound budget, but not below 100.
	Streams int
	// RequireTrust limits a connection to 100 streams and to about 250 calls between two sweeps,
	// until Conn.Trust. Until then, an open stream does not keep the connection from being idle.
	RequireTrust bool
	// A connection that has been silent for PingInterval is pinged, and closed if it stays silent
	// for PingTimeout, unless Conn.Ping has been used on it. Defaults 30 s and 20 s.
	PingInterval, PingTimeout time.Duration
}

func (o Options) withDefaults() Options {
	o.MessageBytes = cmp.Or(o.MessageBytes, 16<<20)
	o.Streams = cmp.Or(o.Streams, 4096)
	o.PingInterval = cmp.Or(o.PingInterval, 30*time.Second)
	o.PingTimeout = cmp.Or(o.PingTimeout, 20*time.Second)
	return o
}

// The initial values of RFC 9113, which we do not change, and its maximums.
const (
	frameBytesMax   = 16 << 10
	tableBytes      = 4 << 10
	initialWindow   = 1<<16 - 1
	windowMax       = 1<<31 - 1
	streamIDMax     = 1<<31 - 1
	frameSettingMax = 1<<24 - 1
)

const (
	// untrustedStreams is what clients assume before they have seen our settings, so that no first
	// burst of calls is refused. They queue the rest until Conn.Trust raises the limit.
	untrustedStreams = 100
	// headerListBytes limits the decoded headers of a request, which otherwise gets status 431.
	headerListBytes = 16 << 10
	// headerBlockBytes limits the encoded headers. A block cannot be skipped, because it changes
	// the HPACK table, so a larger one ends the connection.
	headerBlockBytes = 64 << 10
	// statusBytesMax limits an encoded grpc-message. Clients accept 8 KiB of trailers.
	statusBytesMax = 4 << 10

	// connWindow does not bound memory, because it is refilled as data arrives.
	connWindow = 8 << 20
	// grantBytesMax limits the large messages that a connection is receiving, as does an eighth of
	// the inbound budget.
	grantBytesMax = 16 << 20
	// queuedSoftBytes is how much may wait for windows before all streams count as backed up.
	queuedSoftBytes = 4 << 20
	// probeBytes is half of the smallest window that clients start with; see Conn.receivePing.
	probeBytes = 32 << 10
	// chunkBytes is the largest buffer in a stream's queue of output.
	chunkBytes = 64 << 10
	// gatherGrowth is the ratio of a new buffer's capacity to the bytes received.
	gatherGrowth = 8

	// streamBytes estimates the memory of a Stream and its entry in the table, and headerBytes that
	// of each entry of Options.Headers.
	streamBytes, headerBytes = 384, 16
	// chargeSlackBytes is how far a ledger's figure may exceed the truth between sweeps, besides a
	// quarter, so that ordinary calls do not take the ledger's lock.
	chargeSlackBytes = 8 << 10
	// chargeDelayBytes is how far it may fall short until a read has been processed.
	chargeDelayBytes = 64 << 10
	// spareStreamsMax limits the unused streams that a loop keeps.
	spareStreamsMax = 1024
	// resetsKept is the number of streams that are remembered after we have reset them.
	resetsKept = 8

	// prefaceTimeout includes the PROXY header and the TLS handshake.
	prefaceTimeout = 10 * time.Second
	// goAwayTimeout is how long a client may take to confirm a GOAWAY.
	goAwayTimeout = 5 * time.Second
)

// The allowance, in frames.
const (
	// allowanceMax lets a client cancel all its streams several times between two sweeps.
	allowanceMax = 16 << 10
	// A client may answer each message with a ping and window updates, and more for a large one.
	earnedPerMessage, bytesPerEarned = 4, 256
	// streamsPerSpent is the number of streams that a new window setting may visit for one frame.
	streamsPerSpent = 32
	// blockCost is paid for headers that expand to more than the HPACK table explains, and for all
	// headers until Conn.Trust.
	blockCost = 64
)
