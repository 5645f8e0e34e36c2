package sysio

const (
	// PageSize is the unit of every range that is synced, populated or counted. It is the page of
	// x86-64 and of most arm64 kernels, and RocketMQ's unit for "pages" settings. On a kernel with
	// larger pages ranges are widened to those.
	PageSize = 4096

	// WholeFileMax is the size limit of ReadFile and ReadFileWithBackup in bytes. State files reach
	// tens of MiB; the limit keeps a corrupt one from exhausting memory.
	WholeFileMax = 512 << 20
)
