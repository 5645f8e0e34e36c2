package bench

import (
	"context"
	"fmt"
	"time"

	hdr "github.com/HdrHistogram/hdrhistogram-go"
	"golang.org/x/sys/unix"
)

// A request counts as slow if it takes at least 1/freezeSlowPart of the freeze.
const freezeSlowPart = 100

// Freeze is the result of suspending the broker during a run. An open loop should record a slow
// sample for every message scheduled in that time.
type Freeze struct {
	Pid      int           `json:"pid"`
	Length   time.Duration `json:"lengthNs"`
	Slow     int64         `json:"slow"`
	Expected float64       `json:"expected"` // rate times length
}

// freeze suspends a process in the middle of the run. The caller must call end, which resumes the
// process even if the run ends early.
func (r *run) freeze(ctx context.Context) (end func(), err error) {
	o := &r.opts
	if err := unix.Kill(o.FreezePid, 0); err != nil {
		return nil, fmt.Errorf("--freeze-pid %d: %w", o.FreezePid, err)
	}
	ctx, cancel := context.WithCancel(ctx)
	wait := func(d time.Duration) bool {
		select {
		case <-ctx.Done():
			return false
		case <-time.After(d):
			return true
		}
	}
	middle := time.Duration(r.warmNs-r.nowNs()) + (o.Duration-o.Freeze)/2
	over := make(chan struct{})
	go func() {
		defer close(over)
		if wait(middle) && unix.Kill(o.FreezePid, unix.SIGSTOP) == nil {
			began := time.Now()
			r.frozen = o.Freeze
			if !wait(o.Freeze) {
				r.frozen = time.Since(began).Round(time.Millisecond)
			}
			_ = unix.Kill(o.FreezePid, unix.SIGCONT)
		}
	}()
	return func() { cancel(); <-over }, nil
}

// slowIn counts samples of at least ns.
func slowIn(h *hdr.Histogram, ns int64) (n int64) {
	for _, bar := range h.Distribution() {
		if bar.From >= ns {
			n += bar.Count
		}
	}
	return n
}
