package commitlog

import "time"

const (
	// prefaultWindowBytes is how far ahead of the write position pages are made present and writable. Touched pages are dirty
	// and the kernel may write them once more, so it is no larger than what a few milliseconds of a full-rate burst need:
	// 16 MiB are 30 ms at 500 MB/s, populating 1 MiB takes about 0.5 ms.
	prefaultWindowBytes = 16 << 20
	// prefaultStepBytes is what one populate call covers; Unmap waits for at most one of them.
	prefaultStepBytes = 1 << 20
	// prefaultEveryBytes is how much is appended before the window is made whole again. Whoever shares the toucher's processor waits
	// meanwhile: 10 ms for 4 MiB at once on a virtual machine, whose host has to find the pages.
	prefaultEveryBytes = 256 << 10
	// allocateStepBytes is how far blocks are given to a file that is not allocated as a whole.
	allocateStepBytes = 64 << 20
	// allocateAheadBytes must be allocated ahead of the write position, however small the files are, but in no more than
	// allocateAheadFiles files: after kill -9 they are there still, and the original looks at no more than ten files from the newest
	// back for one to recover from (commitLogRecoverMaxNum). Finds it only empty ones, it takes the log for empty up to there.
	allocateAheadBytes = 64 << 20
	AllocateAheadFiles = 3
	// allocateWaitMax is how long an append waits for a file that is being made before it is refused (5 s in the original).
	allocateWaitMax = 5 * time.Second
	// prewriteBytes is how far ahead of the log SYNC_FLUSH writes. A gibibyte gains nothing more, and waits in memory for longer than a
	// kernel that is short of it may leave it there.
	prewriteBytes = 64 << 20
	// prewriteStepBytes is what one sync writes ahead in SYNC_FLUSH; a sync of the log may wait for it.
	prewriteStepBytes = 256 << 10
	// lockedFilesMax is how many files of the log are locked into memory: the one being written and the next.
	lockedFilesMax = 2
	// lockedMemoryPercent bounds the locked bytes by the memory that is available, they included.
	lockedMemoryPercent = 50
	// pwriteBufferBytes is the buffer of the writeWithoutMmap form: a batch that is larger takes several writes.
	pwriteBufferBytes = 4 << 20
	// probeBytes is what shows that the disk takes durable writes again: enough that blocks have to be found for it.
	probeBytes = 64 << 10
	// unmapGraceTicks is how many ticks after a segment left the hot window its mapping goes. A slice of it must not be
	// held that long; slices live for one turn of an event loop.
	UnmapGraceTicks = 60
	// hotMemoryPercent of the available memory counts as holding the newest part of the log.
	hotMemoryPercent = 40
	// assumeResidentBytes of the hot window, the newest, are read without asking the kernel whether it still has them.
	assumeResidentBytes = 128 << 20
	// hotBytesMin is the hot window on a machine that is short of memory.
	hotBytesMin = 64 << 20
	// mappedFilesMax bounds the mappings of CommitLog files (the kernel's default limit is 65,530 for the whole process);
	// what is older is read with pread.
	mappedFilesMax = 16384
	// recordFirstBytes is the first read of a record whose length is not known; most are shorter.
	RecordFirstBytes = 4 << 10
)
