package statelog

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"peregrine/broker/state/statefile"
	"peregrine/internal/sysio"
)

// HistoryFile is the name of the file in Options.Dir.
const HistoryFile = "stateLog.json"

// history is that file and its content. It is safe for concurrent use.
type history struct {
	file *statefile.File

	mu      sync.Mutex // guards the fields below; leaf
	content historyLayout
}

type historyLayout struct {
	History string `json:"history"`
	// Lineage is drawn with the first history of a group, and is the first part of all later ones.
	Lineage string `json:"lineage,omitempty"`
	// Skipped has the tables whose entries were left out because their feature was off. Their files
	// are out of date when it is switched on again.
	Skipped []string `json:"skipped,omitempty"`
	// Saved names the state that was on disk at the last checkpoint. It tells a file that is lost
	// from one that has never been written, such as that of a feature which was off.
	Saved []string `json:"saved,omitempty"`
}

func (h *history) load(o Options) error {
	h.file = statefile.New(o.FS, filepath.Join(o.Dir, HistoryFile), o.Logger)
	content, source, err := statefile.LoadAs[historyLayout](h.file, json.Unmarshal)
	h.content = content
	// Do not trust the history in the backup. It may have been lost since the backup was written,
	// so keep only the lineage.
	if source != sysio.SourceMain {
		h.content = historyLayout{Lineage: h.content.Lineage}
	}
	return err
}

func (h *history) save() error {
	return h.file.Save(func() []byte {
		h.mu.Lock()
		defer h.mu.Unlock()
		data, _ := json.Marshal(h.content) // it has only strings
		return data
	})
}

// BeginHistory draws a history if there is none, and reports whether it has. Lead does so too. An
// elected broker calls it earlier if it must send snapshots before it can lead.
func (l *Log) BeginHistory() bool {
	h := &l.history
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.content.History != "" {
		return false
	}
	lineage := cmp.Or(h.content.Lineage, rand.Text())
	h.content = historyLayout{History: lineage + "-" + rand.Text(), Lineage: lineage, Saved: h.content.Saved}
	h.file.Touch()
	return true
}

func (h *history) skip(id TableID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !slices.Contains(h.content.Skipped, id.String()) {
		h.content.Skipped = append(h.content.Skipped, id.String())
		h.file.Touch()
	}
}

// hasSkipped reports whether entries of a table were left out. A release up to 0.7.0 skipped the
// entries of a table that it lacked, and stored the table's number. Such a store may be opened by
// any later release, which must not take the table for complete.
func (h *history) hasSkipped(id TableID) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Contains(h.content.Skipped, id.String()) || slices.Contains(h.content.Skipped, id.number())
}

// predates reports whether the last checkpoint is from a build without the table, which has not met
// any of its records. Call it before Attach returns.
func (h *history) predates(id TableID) bool {
	return len(h.content.Saved) > 0 && !slices.Contains(h.content.Saved, id.String()) && !h.hasSkipped(id)
}

func (h *history) setSaved(names []string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !slices.Equal(h.content.Saved, names) {
		h.content.Saved = names
		h.file.Touch()
	}
}

// watched is state on disk that a snapshot would bring back.
type watched struct {
	name    string
	present func() bool
}

// Watch adds state whose loss the next start must notice. found says whether this start has found
// it intact, and present whether it is on disk after a checkpoint. Call it before Attach.
func (l *Log) Watch(name string, found bool, present func() bool) {
	l.watched = append(l.watched, watched{name, present})
	if !found && slices.Contains(l.history.content.Saved, name) {
		l.lost = append(l.lost, name)
	}
}

func (l *Log) present() (names []string) {
	for _, w := range l.watched {
		if w.present() {
			names = append(names, w.name)
		}
	}
	return names
}

// Lost names the state that the last run had on disk, and that this one has found missing or
// corrupt. The log alone may not restore it.
func (l *Log) Lost() []string { return l.lost }

// History returns the name of the tables' origin, or "" if they may differ from those of every
// other broker. A master always has one.
func (l *Log) History() string {
	l.history.mu.Lock()
	defer l.history.mu.Unlock()
	return l.history.content.History
}

// IsUnrelated reports whether a master's history has begun in another group than this broker's did.
// Epochs cannot show that, because a new controller counts them from 1 again.
func (l *Log) IsUnrelated(history string) bool {
	l.history.mu.Lock()
	defer l.history.mu.Unlock()
	own := l.history.content.Lineage
	return own != "" && !strings.HasPrefix(history, own)
}

// LoseHistory must precede any change of a slave's state that does not come from the log.
func (l *Log) LoseHistory(reason string) {
	h := &l.history
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.content.History == "" || l.Leads() {
		return
	}
	l.logger.Info("the tables no longer follow from the log alone", "reason", reason, "consequence", "replicas exchange a snapshot")
	h.content = historyLayout{Lineage: h.content.Lineage, Saved: h.content.Saved}
	h.file.Touch()
}
