package output

import (
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"golang.org/x/term"
)

// Progress shows how many bytes of a task are done: as a bar on a terminal, and otherwise as a line
// every few seconds.
type Progress struct {
	w            io.Writer
	task         string
	terminal     bool
	began, shown time.Time
	first        int64 // done when the clock began
}

// NewProgress returns a Progress that has printed nothing.
func NewProgress(w io.Writer, task string) *Progress {
	f, isFile := w.(*os.File)
	return &Progress{w: w, task: task, terminal: isFile && term.IsTerminal(int(f.Fd()))}
}

// Show updates the display, unless it has just done so.
func (p *Progress) Show(done, total int64) {
	const width = 30
	now, pause := time.Now(), 5*time.Second
	if p.terminal {
		pause = 100 * time.Millisecond
	}
	if p.began.IsZero() {
		p.began = now
		p.first = done
		if !p.terminal {
			p.shown = now // a short task prints no line at its start, which cron would mail
		}
	}
	if total <= 0 || (done < total && now.Sub(p.shown) < pause) {
		return
	}
	p.shown = now
	share := min(max(float64(done)/float64(total), 0), 1)
	text := fmt.Sprintf("%3.0f%%  %d of %d MiB", 100*share, done>>20, total>>20)
	if took := now.Sub(p.began); done > p.first && done < total && took > 0 {
		rate := float64(done-p.first) / took.Seconds()
		text += fmt.Sprintf("  %.0f MiB/s  %v left", rate/(1<<20), time.Duration(float64(total-done)/rate)*time.Second)
	}
	if !p.terminal {
		fmt.Fprintf(p.w, "%s: %s\n", p.task, text)
		return
	}
	fmt.Fprintf(p.w, "\r\033[K[%-*s] %s", width, strings.Repeat("#", int(share*width)), text)
}

// End removes the bar.
func (p *Progress) End() {
	if p.terminal && !p.shown.IsZero() {
		fmt.Fprint(p.w, "\r\033[K")
	}
}
