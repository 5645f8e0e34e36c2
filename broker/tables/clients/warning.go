package clients

import "peregrine/internal/message"

// warning limits a log message to one per minute.
type warning struct {
	written    bool
	last       message.Millis
	suppressed int
}

// due reports whether to log now, and how many messages were suppressed since the last one.
func (w *warning) due(now message.Millis) (suppressed int, write bool) {
	if w.written && now-w.last < warnEvery {
		w.suppressed++
		return 0, false
	}
	suppressed = w.suppressed
	w.written = true
	w.last = now
	w.suppressed = 0
	return suppressed, true
}
