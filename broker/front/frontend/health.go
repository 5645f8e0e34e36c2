package frontend

import (
	"cmp"
	"errors"
	"fmt"
	"runtime/debug"
	"sync/atomic"
	"time"

	"peregrine/internal/account"
	"peregrine/internal/stagetime"
	"peregrine/wire"
)

// ErrStuck is wrapped by the errors about an event loop or worker that does not finish its work.
var ErrStuck = errors.New("stuck")

// Stuck returns an error if an event loop, a worker or a read of old messages has spent too long on
// one piece of work. It takes no lock that these hold meanwhile.
func (s *Server) Stuck() error {
	who, longest := "an event loop", s.net.StuckFor()
	now := stagetime.Now()
	for _, w := range s.pool.workers {
		if d := time.Duration(now - cmp.Or(w.busySince.Load(), now)); d > longest {
			who = w.name
			longest = d
		}
	}
	if s.o.Store != nil {
		if d := s.o.Store.LongestPrefetch(); d > longest {
			who = "a read of old messages from the disk"
			longest = d
		}
	}
	if longest < s.stuckAfter {
		return nil
	}
	return fmt.Errorf("%s has been %w for %v", who, ErrStuck, longest.Round(time.Second))
}

// watch logs stuck goroutines.
func (s *Server) watch() {
	ticker := time.NewTicker(logInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			if err := s.Stuck(); err != nil {
				s.o.Logger.Error("request processing is stuck",
					"err", err, "hint", "check the disk; /debug/pprof/goroutine?debug=2 shows where")
			}
		case <-s.stopping:
			return
		}
	}
}

// ErrPanic is the response to a request whose job has panicked.
var ErrPanic = wire.NewError(wire.ResponseSystemError, "internal error, see the broker's log")

// Panicked counts and logs a value of recover. It must be called by the deferred function, so that
// the stack shows the cause.
func (s *Server) Panicked(v any, attrs ...any) {
	s.panics.Add(1)
	s.o.Logger.Error("BUG: panic in a request processor", append(attrs, "panic", v, "stack", string(debug.Stack()))...)
}

// flowControl counts the rejections of one cause.
type flowControl struct {
	count   atomic.Uint64
	nextLog atomic.Int64 // by stagetime.Now
}

// Throttled counts a rejection by flow control and logs each cause once per logInterval. It ignores
// the zero cause.
func (s *Server) Throttled(cause wire.Cause, remark string) {
	if cause == 0 {
		return
	}
	f, now := &s.flow[cause], stagetime.Now()
	total := f.count.Add(1)
	if next := f.nextLog.Load(); now >= next && f.nextLog.CompareAndSwap(next, now+int64(logInterval)) {
		s.o.Logger.Warn("flow control is rejecting requests", "cause", cause.String(), "err", remark, "total", total)
	}
}

// ForAccount returns a flow-control error that also names the tenant whose share is used up.
func ForAccount(err *wire.Error, id account.ID) *wire.Error {
	if !id.IsTenant() {
		return err
	}
	return wire.Busy(err.Cause, err.Remark+"; "+id.String()+" has used its share")
}
