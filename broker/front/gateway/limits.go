package gateway

import (
	"time"

	"peregrine/wire"
)

// Waiting for a master.
const (
	// holdMax is how long requests wait for a master. Clients allow 3 s for a send and its retries,
	// so after that time requests fail at once, until there is a master again.
	holdMax = 2 * time.Second
	// waitMax bounds the total wait of a request that waits first for a name server, and then for a
	// master.
	waitMax = 2500 * time.Millisecond
	// changeWaitMax is how long a change without a deadline may wait in a socket or be held. It is
	// the default timeout of Remoting clients.
	changeWaitMax = 3 * time.Second
	// deadlineMargin ends the wait of a gRPC call before its deadline, so that the error arrives.
	deadlineMargin = 100 * time.Millisecond
	// yieldMax is how long a handover waits for the requests in flight. The controller allows
	// 1.5 s, which must also cover the slaves' catching up.
	yieldMax       = 700 * time.Millisecond
	reviewInterval = 10 * time.Millisecond

	// A master is asked whether it serves every probeInterval, but during the first electionMax of
	// an outage every searchInterval.
	probeInterval  = 500 * time.Millisecond
	searchInterval = 20 * time.Millisecond
	electionMax    = 10 * time.Second
	// cutOffMin is how long a replica keeps its gRPC clients without a master. An election is
	// shorter.
	cutOffMin = 4 * time.Second
	// refusedInterval applies to a master that denies or does not know FORWARD_CONNECTION.
	refusedInterval = 5 * time.Second
	// peerTimeout bounds a probe, the opening of a link, and the wait for a link's last responses.
	// A request to a master that has gone silent thus fails within probeInterval plus peerTimeout,
	// which is below the 3 s that clients allow.
	peerTimeout = 2 * time.Second
	// openingMax is how many links to one master may be opening at a time. The other links wait
	// for their turn. Thousands of dials at once would overflow the master's listen backlog, or
	// time out together and be repeated.
	openingMax = 100
	// A link that has failed is opened again after redialMin, doubling up to redialMax.
	redialMin, redialMax = 10 * time.Millisecond, time.Second
	// silenceMax closes a link without input. Each end pings at each of netio's sweeps, every 10 s.
	silenceMax = 35 * time.Second
)

// Leaving.
const (
	// routeAgeMax is how long clients use a route: they refresh it every 30 s.
	routeAgeMax = 35 * time.Second
	// heartbeatGapMax is the time within which a Remoting client sends its next heartbeat. Their
	// interval is 30 s.
	heartbeatGapMax = 35 * time.Second
	// balancerDelay is the time for a load balancer to notice that this node is not ready. A
	// connection must also be that old before it is sent away. A client follows GO_AWAY only once
	// per request, so the request would fail if its new connection were sent away too.
	balancerDelay = 5 * time.Second
	// slowReaderMax is how long a client that does not read delays the replacement of the broker.
	slowReaderMax = 250 * time.Millisecond
	// quietMin is the time without messages after which the clients count as gone.
	quietMin = 3 * time.Second
	// closeDelayMax is how long a shutdown waits for gRPC clients to close their connections.
	closeDelayMax = time.Second
)

// Sizes.
const (
	// heartbeatAgeMax is how long the gateway repeats a client's last heartbeat to new masters.
	// Without a limit, a frozen client would be registered again and again.
	heartbeatAgeMax = 65 * time.Second
	// pendingMax is the number of unanswered Remoting requests at which a link is replaced.
	pendingMax = 1 << 17
	// Memory for those requests is charged for pendingStep requests at a time, at pendingBytes
	// each.
	pendingStep, pendingBytes = 128, 24
	// linkCallsMax bounds the open calls of one link. It is twice the number of streams that HTTP/2
	// admits, since a call can outlast its client's stream.
	linkCallsMax = 1 << 13
	// askedMax bounds the requests of masters that a client has yet to answer.
	askedMax = 1 << 12
	// linkUnsentMax bounds the bytes of requests that wait in a link because the master has not
	// read them. A quarter of the outbound budget applies instead if that is less.
	linkUnsentMax = 32 << 20
	// smallFramesBytes is the room that a link waits for if its next frame is smaller. It must
	// exceed the 16 KiB that netio.Conn.Fits always admits.
	smallFramesBytes = 32 << 10
	// payloadMax fits into a frame of a link, and responseBytesMax into several.
	payloadMax       = wire.MaxFrameSize - 4 - frameHeaderBytes
	responseBytesMax = 4 * payloadMax
	// offsetQueryBytesMax bounds link.offsetQuery. A signed query with the longest names fits.
	offsetQueryBytesMax = 2 << 10
	// greetingBytesMax bounds the body of FORWARD_CONNECTION. The longest username fits, escaped.
	greetingBytesMax = 4 << 10
	// These estimate the memory of a held request and of a forwarded call, besides their content.
	requestBytes, callBytes = 96, 512
)

// Routes.
const (
	// viewGap is the least time between two requests for the list of brokers.
	viewGap = 100 * time.Millisecond
	// viewWaitMax is how long a send without a message group waits for the first list of brokers.
	viewWaitMax = time.Second
	// A cached route that is used when older than routeFresh is fetched again in the background.
	// Requests use the old route meanwhile, unless it is older than routeStale.
	routeFresh, routeStale = time.Second, 10 * time.Second
	routesMax              = 1 << 14
	fetchesMax             = 64
	topicBytesMax          = 255
)

// revokedGrace is how long a connection stays open after its user was deleted or disabled. It
// equals the clients' timeout, so that the requests under way still get a response that says why
// they fail. An administrator who deletes their own user also still gets the response.
const revokedGrace = 3 * time.Second
