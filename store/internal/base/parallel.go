package base

import (
	"sync"
	"sync/atomic"
)

// Parallel calls work(0) to work(n-1) on at most workers goroutines, one of them the caller's. An
// error does not stop the other calls; the first one is returned.
func Parallel(n, workers int, work func(int) error) error {
	var next atomic.Int64
	var first atomic.Pointer[error]
	run := func() {
		for i := int(next.Add(1)) - 1; i < n; i = int(next.Add(1)) - 1 {
			if err := work(i); err != nil {
				first.CompareAndSwap(nil, &err)
			}
		}
	}
	var wg sync.WaitGroup
	for range min(n, workers) - 1 {
		wg.Go(run)
	}
	run()
	wg.Wait()
	if err := first.Load(); err != nil {
		return *err
	}
	return nil
}
