package datadir

import (
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"

	"peregrine/internal/loop"
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// LossesName is the file of Losses in the store's root. It has one line of text for each loss.
const LossesName = "peregrine.losses"

// lossesMax bounds the lines of that file. Later losses are only logged.
const lossesMax = 1000

// reportedMax bounds the lines that a run remembers in order to log them only once. After that,
// only the logger's rate limit holds back a line that is repeated.
const reportedMax = 10_000

// Losses lists the occasions on which the broker has skipped or deleted a message that a consumer
// should have got. A line in the log is easily missed, so "peregrine health" fails while the list
// is not empty. The list outlasts a restart. The operator clears it by deleting its file, also
// while the broker runs.
type Losses struct {
	Path string // of the file
	env  base.Env

	saving loop.Mutex // held by Save, during its I/O too; guards saved
	saved  int        // how many of the first lines are in the file

	mu       sync.Mutex // leaf, and not held during I/O; guards the fields below
	lines    []string
	reported map[string]bool // the losses of this run, also those that lines lacks
}

// openLosses reads the losses of earlier runs. A file that cannot be read must neither stop the
// start nor count as empty, so the error takes the place of its lines.
func openLosses(env base.Env, path string) *Losses {
	data, err := sysio.ReadFile(env.FS, path)
	if sysio.IgnoreMissing(err) != nil {
		data = []byte(err.Error())
	}
	lines := strings.FieldsFunc(string(data), func(c rune) bool { return c == '\n' })
	return &Losses{Path: path, env: env, saved: len(lines), lines: lines, reported: map[string]bool{}}
}

// Report logs that messages are skipped or deleted. log is a method of a logger, such as Warn, and
// attrs should name the queue and the offset. With isLoss, the line is also added to the list,
// unless it is there already. Report does not wait for the disk; the next Save writes the line.
//
// A loss that this run has already reported is ignored, because consumers can meet the same corrupt
// record again and again.
//
// isLoss must be false for all that happens in ordinary operation: a deleted topic, the expiry of
// messages that are not pending, and the unsynced records that a crash or a failover removes.
func (l *Losses) Report(isLoss bool, log func(string, ...any), text string, attrs ...any) {
	line := strings.ReplaceAll(fmt.Sprint(text, " ", slog.Group("", attrs...).Value), "\n", " ")
	l.mu.Lock()
	isRepeated := l.reported[line]
	if isLoss && !isRepeated {
		if len(l.reported) < reportedMax {
			l.reported[line] = true
		}
		if len(l.lines) < lossesMax && !slices.Contains(l.lines, line) {
			l.lines = append(l.lines, line)
		}
	}
	l.mu.Unlock()
	if !isRepeated {
		log(text, attrs...)
	}
}

// List returns the losses, oldest first. The caller must not change the slice.
func (l *Losses) List() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.lines
}

// Save forgets the saved losses if the operator has deleted the file, and durably writes the new
// losses. After a failure, as on a full disk, the next call tries again. Without any loss it does
// not touch the disk.
func (l *Losses) Save() {
	l.saving.Lock()
	defer l.saving.Unlock()
	if l.saved > 0 {
		if _, err := l.env.FS.Stat(l.Path); os.IsNotExist(err) {
			l.mu.Lock()
			l.lines = l.lines[l.saved:]
			l.mu.Unlock()
			l.saved = 0
		}
	}
	if lines := l.List(); len(lines) > l.saved {
		if err := sysio.ReplaceWith(l.env.FS, l.Path, sysio.FileMode, []byte(strings.Join(lines, "\n")+"\n")); err != nil {
			l.env.Logger.Warn("saving the list of lost messages failed; will retry", "err", err)
			return
		}
		l.saved = len(lines)
	}
}
