package commitlog

import "time"

const (
	// The prefault window has the bytes that are appended in prefaultWindowTime, within these
	// bounds. Its pages are dirty, so each writeback of the kernel sends all of them to the disk,
	// and sends wait behind that: 4 ms for the smallest window on a volume of 125 MB/s, and 130 ms
	// for the largest. Populating 1 MiB takes about 0.5 ms.
	prefaultWindowBytesMin = 2 * prefaultEveryBytes
	prefaultWindowBytes    = 16 << 20
	prefaultWindowTime     = 30 * time.Millisecond
	// prefaultStepBytes is the size of one populate call, which bounds how long Unmap waits.
	prefaultStepBytes = 1 << 20
	// prefaultStripeBytes is what each of several workers takes at once. With adjacent steps they
	// would wait for each other's read-ahead, and two would be slower than one.
	prefaultStripeBytes = 4 << 20
	// PrefaultersMax is how many stripes fit in the window.
	PrefaultersMax = prefaultWindowBytes / prefaultStripeBytes
	// prefaultEveryBytes is how much is appended between refills of the window. Large refills stall
	// other work on the same CPU: 10 ms for 4 MiB on a virtual machine.
	prefaultEveryBytes = 256 << 10
	// readAheadFolios is how far the kernel may have read ahead, in folios of the largest size.
	readAheadFolios = 8
	// allocateStepBytes bounds one allocation, which holds the lock of the inode.
	allocateStepBytes = 64 << 20
	// Between allocateAheadBytesMin and allocateAheadBytesMax are allocated past the write offset,
	// but in at most AllocateAheadFiles files. They remain after a crash, and Apache RocketMQ
	// treats the log as empty if its last ten files are (commitLogRecoverMaxNum).
	allocateAheadBytesMin = 96 << 20
	allocateAheadBytesMax = 512 << 20
	AllocateAheadFiles    = 3
	// allocateAheadBytesSmall replaces allocateAheadBytesMin with Settings.Small.
	allocateAheadBytesSmall = 2 << 20
	// At most 1/allocateRoomShare of the remaining disk space is allocated ahead.
	allocateRoomShare = 8
	// allocateWaitMax is how long an append waits for the allocator, as in Apache RocketMQ.
	allocateWaitMax = 5 * time.Second
	// prewriteBytes is the prewriter's lead with SYNC_FLUSH. The zeros delay the sends while they
	// are written, so a longer lead would slow the first seconds after a start or after a pause.
	prewriteBytes = 8 << 20
	// The prewriter pauses while the last backlogSamples syncs have had a mean backlog of
	// bulkBacklogBytes. On a volume with 125 MB/s and a latency of 0.6 ms, that many zeros take as
	// long as the update of the metadata that they save.
	bulkBacklogBytes = 192 << 10
	backlogSamples   = 16
	// prewriteStepBytes is the size of one prewrite. Each step makes a sync of the log wait for the
	// file system's journal, so steps should be rare. But that sync may also queue behind the step.
	prewriteStepBytes = 512 << 10
	// writeBackStepsMax lets the steps of a writeback grow with the backlog, which is larger on a
	// faster device. With small steps, such a device would be idle for most of its latency.
	writeBackStepsMax = 128
	// steppedSyncBytes is the size from which even SYNC_FLUSH writes a sync back in steps.
	steppedSyncBytes = 4 << 20
	// lockedFilesMax is how many files of the log are locked into memory: the one being written and
	// the next.
	lockedFilesMax = 2
	// lockedMemoryPercent bounds locked bytes as a share of available plus locked memory.
	lockedMemoryPercent = 50
	// pwriteBufferBytes is the buffer size with CommitLog.usesPwrite. Larger batches take several
	// writes.
	pwriteBufferBytes = 4 << 20
	// probeBytes is the size of the health probe, large enough to need block allocation.
	probeBytes = 64 << 10
	// hotMemoryPercent is the size of the hot window as a share of available memory.
	hotMemoryPercent = 40
	// assumeResidentBytes bounds the recent end of the log, which is read without a mincore check.
	assumeResidentBytes = 128 << 20
	// hotBytesMin is the hot window on a machine that is short of memory.
	hotBytesMin = 64 << 20
	// rawRecordBytesMax bounds a replicated record, unless maxMessageSize allows more. It exceeds
	// what fits in a frame, because the master may have a higher maxMessageSize.
	rawRecordBytesMax = 32 << 20
	// readerBlockBytes is the read size of CommitLog.Records, unless a record is larger.
	readerBlockBytes = 256 << 10
	// RecordFirstBytes is the initial read size for a single record. Most are shorter.
	RecordFirstBytes = 4 << 10
)

// urgentBytesMax bounds the space that records with Message.Urgent take beyond the disk limits.
const urgentBytesMax = 16 << 20
