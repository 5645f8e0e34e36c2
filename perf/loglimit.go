package perf

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"
)

// limitedHandler rate limits each log message with a token bucket: logBurst lines at once, then one
// per logRefill. The next line written carries the number suppressed. Messages should be constants,
// because those beyond the first logTextsMax share one bucket.
type limitedHandler struct {
	slog.Handler
	budgets *logBudgets // shared with derived handlers
}

// AuditMessage is exempt from the limit, so that many changes cannot hide one. Only authorized
// users cause it.
const AuditMessage = "audit: change"

// logBudgets is safe for concurrent use.
type logBudgets struct {
	suppressed atomic.Uint64 // lines suppressed so far

	mu     sync.Mutex // guards byText and all buckets; a leaf lock
	byText map[string]*logBudget
	other  logBudget
}

// logBudget is a token bucket. The zero value is full.
type logBudget struct {
	used       int       // tokens consumed
	refilled   time.Time // time of the last refill
	suppressed uint64    // since the last line that passed
}

func newLogBudgets() *logBudgets { return &logBudgets{byText: map[string]*logBudget{}} }

// take reports whether a message may be logged at the given time, and how many were suppressed
// before it.
func (b *logBudgets) take(text string, at time.Time) (suppressed uint64, ok bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	budget := b.byText[text]
	if budget == nil {
		budget = &b.other
		if len(b.byText) < logTextsMax {
			budget = &logBudget{}
			b.byText[text] = budget
		}
	}
	if n := int(at.Sub(budget.refilled) / logRefill); budget.used == 0 || n >= budget.used {
		budget.used = 0
		budget.refilled = at
	} else if n > 0 {
		budget.used -= n
		budget.refilled = budget.refilled.Add(time.Duration(n) * logRefill)
	}
	if budget.used >= logBurst {
		budget.suppressed++
		b.suppressed.Add(1)
		return 0, false
	}
	budget.used++
	suppressed = budget.suppressed
	budget.suppressed = 0
	return suppressed, true
}

func (h limitedHandler) Handle(ctx context.Context, r slog.Record) error {
	if r.Message == AuditMessage {
		return h.Handler.Handle(ctx, r)
	}
	suppressed, ok := h.budgets.take(r.Message, r.Time)
	if !ok {
		return nil
	}
	if suppressed > 0 {
		r = r.Clone()
		r.AddAttrs(slog.Uint64("suppressed", suppressed))
	}
	return h.Handler.Handle(ctx, r)
}

func (h limitedHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return limitedHandler{h.Handler.WithAttrs(attrs), h.budgets}
}

func (h limitedHandler) WithGroup(name string) slog.Handler {
	return limitedHandler{h.Handler.WithGroup(name), h.budgets}
}
