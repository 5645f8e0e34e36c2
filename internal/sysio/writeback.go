package sysio

// Writing steadily
//
// A device serves its requests roughly in order. If a file hands it 20 MB at once, a commit of the
// file system's journal waits behind them, and so does an event loop whose next write to the log
// updates the time of the log's file. So a running broker passes each file to the device whenever
// the file has collected WriteBackBytes.
//
// WriteAt does that by itself for the files of OS.WritesSteadily. The kernel alone sees the writes
// to a mapping, and an event loop must not wait for the device. So the owner of a mapped file calls
// WriteBack or StartWriteback instead: the flusher for the log, and the indexer for the key index.

import (
	"errors"
	"fmt"
)

// WriteBackBytes is 4 ms of a cloud volume with 125 MB/s.
const WriteBackBytes = 512 << 10

// ErrWriteBack is the error of a WriteAt which has learnt that earlier writes to the file are lost.
// Treat it like a failed sync.
var ErrWriteBack = errors.New("the device has failed to store earlier writes")

// WriteBack writes the dirty pages among the n bytes of f at off and waits for the device, where
// the platform supports it. If n is 0, the range ends with the file. It makes nothing durable, but
// leaves less for the next sync to do.
//
// Treat an error like a failed sync. The kernel reports a failed write only once, so the next sync
// of f could succeed although the pages are lost.
func WriteBack(f File, off, n int64) error {
	if w, ok := f.(interface{ WriteBack(off, n int64) error }); ok {
		return w.WriteBack(off, n)
	}
	return nil
}

// StartWriteback is WriteBack without the wait. If the device fails to write the pages, the next
// sync of f still reports that.
func StartWriteback(f File, off, n int64) error {
	if w, ok := f.(interface{ StartWriteback(off, n int64) error }); ok {
		return w.StartWriteback(off, n)
	}
	return nil
}

// WriteAt implements File.
func (o *osFile) WriteAt(p []byte, off int64) (n int, err error) {
	if !o.isSteady.Load() {
		return o.f.WriteAt(p, off)
	}
	for n < len(p) && err == nil {
		var step int
		step, err = o.f.WriteAt(p[n:min(n+WriteBackBytes, len(p))], off+int64(n))
		n += step
		if err == nil && o.dirtyBytes.Add(int64(step)) >= WriteBackBytes {
			err = o.writeBackStep()
		}
	}
	return n, err
}

// writeBackStep waits for the previous step and starts the next, so that the device works while the
// caller prepares more.
func (o *osFile) writeBackStep() error {
	o.dirtyBytes.Store(0)
	if err := o.continueWriteback(); err != nil {
		o.lost.Store(new(fmt.Errorf("%w: %w", ErrWriteBack, err)))
	}
	return o.lostWrites()
}

// lostWrites returns the error that writeBackStep has taken from the kernel, or nil. Each later
// sync repeats the error, because the kernel does not.
func (o *osFile) lostWrites() error {
	if err := o.lost.Load(); err != nil {
		return *err
	}
	return nil
}
