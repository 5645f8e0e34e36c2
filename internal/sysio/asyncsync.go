package sysio

// AsyncSyncer runs one fdatasync at a time inside the kernel, so that no thread of the process
// waits for it. That saves an event loop two changes of threads for each sync.
//
// It uses Linux AIO, because containers usually allow AIO and forbid io_uring. If the kernel
// refuses AIO, Start returns false and the caller has to sync in the ordinary way.
//
// The zero value is ready, but starts nothing before Open. It is not safe for concurrent use.
type AsyncSyncer struct {
	context uintptr // of the kernel; 0 if there is none
	path    string  // of the file whose sync is running
}
