package frontend

import (
	"time"

	"peregrine/internal/shrink"
)

// SlowReaderTimeout is how long a pull or a pop waits for its client to read earlier responses.
const SlowReaderTimeout = 30 * time.Second

// RetainedFrameMax is the largest frame that scratch space may keep reachable after its request.
const RetainedFrameMax = 4 << 10

// SmallJobBytes is the largest Request.Bytes of which a connection may queue one even over the
// budget.
const SmallJobBytes = 4<<10 - jobBytes

// Overload.
const (
	// The acceptable backlogs of the stages; see overload.go. Every delivery to a consumer waits
	// behind the backlog of dispatch, so that backlog is kept to a few milliseconds of work.
	dispatchBacklogBytes = 4 << 20
	// gateBacklogBytes applies once a send has waited gateWaitMax for a sync or for replicas.
	gateBacklogBytes = 1 << 20
	gateWaitMax      = 50 * time.Millisecond

	// weighedLoadMin is the load from which the bytes of each sender are counted. rejectedLoad is
	// the load from which the heaviest senders wait for the disk however long it takes, or are
	// rejected if it hangs. overload.go defines the load.
	weighedLoadMin = 0.25
	rejectedLoad   = 4
	// senderBytesMin is the amount of recent bytes below which a sender is not slowed. Such a
	// sender needs only one read in each slowedMax, so a pause would not reduce what it sends.
	senderBytesMin = 64 << 10

	// diskHangMin is for how long a sync must make no progress before the disk counts as hanging.
	diskHangMin = 2 * time.Second
	// slowedMax is how long, in ms, a sender is left unread, unless it awaits the disk. Clients
	// wait 3 s.
	slowedMax           = 1000
	slowedCheckInterval = time.Millisecond
	resumedAtOnceMax    = 16
)

const (
	// delayedBytes estimates the memory of a delayedResponse besides its text. A loop keeps up to
	// freeDelayedMax small ones for reuse.
	delayedBytes   = 512
	freeDelayedMax = 4096

	// syncDelayMax is how long a loop may put off a sync in order to read other connections first.
	syncDelayMax = 500 * time.Microsecond

	// gatedBytes estimates the memory of a gatedSend besides its response.
	gatedBytes = 96

	// deadlinesAtOnceMax lets a loop serve others while thousands of one client's pulls time out.
	deadlinesAtOnceMax = 512

	// smallSendRecords is the largest number of records in one iteration for which the sender is
	// taken to care more about latency than about throughput.
	smallSendRecords = 4

	// ackBytes estimates the memory of a POP ack, and of a request.
	ackBytes = 64

	// jobsMax bounds the queue of each connection. Further requests get SYSTEM_BUSY. A job is
	// charged jobBytes besides what it declares.
	jobsMax  = 4096
	jobBytes = 384

	// inputCheckInterval is how often a connection that is left unread for its jobs is looked at.
	inputCheckInterval = 10 * time.Millisecond

	// parkedJobsMax bounds the jobs that wait for tiered storage. The tier's own queue is twice as
	// long.
	parkedJobsMax = 2048

	// jobsPostedMax is the size of a connection's responses after which its jobs wait until the
	// loop confirms that the client reads.
	jobsPostedMax = 256 << 10

	// unsentBytesMax is the size of the results of pulls and pops that a lane's workers have read
	// and the loops have yet to write, at which those workers pause. Reading is faster than
	// sending, so the results would otherwise pile up in memory. The limit is lower with a small
	// outbound budget, which must have room for all these results; see netio.Conn.ResponseBytesMax.
	unsentBytesMax = 8 << 20

	// brokerWorkersAuto is the default number of workers in LaneBroker. One that creates a topic
	// blocks on the disk, so there are more workers than a small machine has CPUs.
	brokerWorkersAuto = 8

	// coldReadBytesMax bounds the memory of the pulls that wait for a cold reader. After an outage,
	// each queue of each group can have such a pull. Further pulls get SYSTEM_BUSY.
	coldReadBytesMax = 16 << 20

	// coldJobsMax bounds the pulls that wait for the tier in the same way. At least as many pulls
	// may wait for a cold reader; see Request.readCost.
	coldJobsMax = 1024

	// coldReadersAuto is the highest default number of cold readers in a lane.
	coldReadersAuto = 4

	// goroutineBytes estimates the memory of a goroutine that waits.
	goroutineBytes = 16 << 10

	// NamesrvWorkers is the number of workers in each of the name server's lanes.
	NamesrvWorkers = 2

	// StuckAfter is how long one request may take before the health checks fail. It is far
	// above the timeouts of clients, because a failed liveness check restarts the process.
	StuckAfter = 30 * time.Second

	// logInterval is the minimum time between two log lines about one condition.
	logInterval = 10 * time.Second
)

// The simulation lowers these.
var (
	// batchRecordsMax is the batch size at which a loop commits before the end of its iteration.
	batchRecordsMax = shrink.Limit("frontend.batchRecordsMax", 1024, 1)

	// inlineRecordsMax is the most records of an iteration that its loop dispatches itself.
	inlineRecordsMax = shrink.Limit("frontend.inlineRecordsMax", 64, 1)

	// resultInTurnBytes is the size above which the result of a worker waits for the turn of its
	// connection. The scheduler counts a connection as busy from this size on.
	resultInTurnBytes = shrink.Limit("frontend.resultInTurnBytes", 16<<10, 256)

	// unreservedResultBytesMax is the largest result that a worker reads for a pop without a
	// reservation; see netio.Conn.Reserve.
	unreservedResultBytesMax = shrink.Limit("frontend.unreservedResultBytesMax", 1<<20, 1024)

	// batchAcksMax is how many POP acks of different requests share a log record.
	batchAcksMax = shrink.Limit("frontend.batchAcksMax", 1024, 1)
)
