package remoting

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"peregrine/wire"
)

// ErrStuck is wrapped by the errors about an event loop or worker that does not finish its work.
var ErrStuck = errors.New("stuck")

var processStart = time.Now()

// activity records since when a worker has been busy with its current request.
type activity struct {
	began atomic.Int64 // ns after processStart; 0 while idle
}

func (a *activity) begin() { a.began.Store(int64(time.Since(processStart))) }
func (a *activity) end()   { a.began.Store(0) }

func (a *activity) busyFor() time.Duration {
	if began := a.began.Load(); began != 0 {
		return time.Since(processStart) - time.Duration(began)
	}
	return 0
}

// Stuck returns an error if an event loop or a worker has spent too long on one piece of work. It
// takes no locks.
func (s *Server) Stuck() error {
	who, longest := "an event loop", s.net.Stalled()
	for _, w := range s.control.workers {
		if d := w.busyFor(); d > longest {
			who, longest = "a control worker", d
		}
	}
	for i := range s.cold.readers {
		if d := s.cold.readers[i].busyFor(); d > longest {
			who, longest = "a cold reader", d
		}
	}
	if longest < s.stuckAfter {
		return nil
	}
	return fmt.Errorf("%s has been %w for %v", who, ErrStuck, longest.Round(time.Second))
}

// watch logs stuck goroutines and reports a failure of the network engine.
func (s *Server) watch() {
	ticker := time.NewTicker(logInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			if err := s.Stuck(); err != nil {
				s.logger.Error("request processing is stuck",
					"err", err, "hint", "check the disk; /debug/pprof/goroutine?debug=2 shows where")
			}
		case <-s.net.Done():
			if err := s.net.Err(); err != nil {
				s.onError(err)
			}
			return
		}
	}
}

// flowControl counts the rejections of one cause.
type flowControl struct {
	count   atomic.Uint64
	nextLog atomic.Int64 // ns after processStart
}

// throttled counts a rejection by flow control and logs each cause once per logInterval. It ignores
// the zero cause.
func (s *Server) throttled(cause wire.Cause, remark string) {
	if cause == 0 {
		return
	}
	f, now := &s.flow[cause], int64(time.Since(processStart))
	total := f.count.Add(1)
	if next := f.nextLog.Load(); now >= next && f.nextLog.CompareAndSwap(next, now+int64(logInterval)) {
		s.logger.Warn("flow control is rejecting requests", "cause", cause.String(), "err", remark, "total", total)
	}
}
