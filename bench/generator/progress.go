package generator

import (
	"cmp"
	"fmt"
	"io"
	"os"

	"golang.org/x/term"

	"peregrine/bench/report"
)

// progress updates a status line once a second if the output is a terminal.
type progress struct {
	w       io.Writer // nil if not a terminal
	written bool
}

func newProgress(w io.Writer) *progress {
	f, ok := w.(*os.File)
	if !ok || !term.IsTerminal(int(f.Fd())) {
		return &progress{}
	}
	return &progress{w: w}
}

func (p *progress) show(of float64, at report.SeriesPoint) {
	if p.w == nil {
		return
	}
	errors := ""
	if len(at.Errors) > 0 {
		errors = fmt.Sprint("  errors ", at.Errors)
	}
	rate := cmp.Or(at.Acked, at.Received)
	fmt.Fprintf(p.w, "\r\033[K%3.0f of %.0f s  %s messages/s  p50 %s  p99 %s  max %s%s",
		at.Second+at.Length, of, report.Count(int64(float64(rate)/max(at.Length, 1e-9))),
		report.Duration(at.P50Ns), report.Duration(at.P99Ns), report.Duration(at.MaxNs), errors)
	p.written = true
}

// end clears the status line.
func (p *progress) end() {
	if p.written {
		fmt.Fprint(p.w, "\r\033[K")
	}
}
