package perf

import (
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"
)

// Log is an asynchronous logger, so that a full pipe cannot block an event loop. Callers format
// lines and one goroutine writes them. Repeated messages are rate limited; see limitedHandler.
type Log struct {
	*slog.Logger
	budgets *logBudgets
	sink    io.Writer
	lines   chan []byte
	dropped atomic.Uint64
	done    chan struct{}

	mu     sync.RWMutex // guards closed against a send on the closed channel
	closed bool
}

// NewLog returns a Log that writes slog's text format to sink, one line per write. The caller must
// call Close.
func NewLog(sink io.Writer, level slog.Leveler) *Log {
	l := &Log{sink: sink, budgets: newLogBudgets(), lines: make(chan []byte, logLinesMax), done: make(chan struct{})}
	l.Logger = slog.New(limitedHandler{slog.NewTextHandler(lineWriter{l}, &slog.HandlerOptions{Level: level}), l.budgets})
	go l.run()
	return l
}

// Dropped returns the number of lines lost because the queue was full or the sink failed.
func (l *Log) Dropped() uint64 { return l.dropped.Load() }

// Suppressed returns the number of lines omitted by the rate limit.
func (l *Log) Suppressed() uint64 { return l.budgets.suppressed.Load() }

// Close waits up to a second for queued lines to be written. Later lines are dropped.
func (l *Log) Close() {
	l.mu.Lock()
	if !l.closed {
		l.closed = true
		close(l.lines)
	}
	l.mu.Unlock()
	select {
	case <-l.done:
	case <-time.After(logFlushMax):
	}
}

func (l *Log) run() {
	defer close(l.done)
	reported := uint64(0)
	for line := range l.lines {
		if _, err := l.sink.Write(line); err != nil {
			l.dropped.Add(1)
			continue
		}
		if n := l.dropped.Load(); n != reported && len(l.lines) == 0 {
			fmt.Fprintf(l.sink, "%d log lines were dropped because the sink is slow\n", n-reported)
			reported = n
		}
	}
}

// lineWriter queues lines. It relies on slog's text handler passing one whole line per Write.
type lineWriter struct{ log *Log }

func (w lineWriter) Write(line []byte) (int, error) {
	n := len(line)
	if n > logLineMax {
		line = append(line[:logLineMax-len(logTruncated)], logTruncated...)
	}
	w.log.mu.RLock()
	defer w.log.mu.RUnlock()
	if w.log.closed {
		w.log.dropped.Add(1)
		return n, nil
	}
	select {
	case w.log.lines <- append([]byte(nil), line...):
	default:
		w.log.dropped.Add(1)
	}
	return n, nil
}
