package timer

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"peregrine/broker/migrate/apachetimer"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
)

const (
	dirName   = "peregrine.timers"
	stateName = "state.json"
)

// state is the checkpoint file.
type state struct {
	Runs map[uint64]runState `json:"runs"` // by number
	// The records of the timer queue before the queue offset Next are saved in the timer files
	// (runs), or are done. Copied is the log offset of the end of the last such record, which stays
	// meaningful if the queue is rebuilt.
	Next   message.QueueOffset `json:"nextQueueOffset"`
	Copied message.PhyOffset   `json:"copied"`
	// LogPosition is the log offset from which a start must look for deliveries of timers that this
	// checkpoint still has as pending.
	LogPosition message.PhyOffset    `json:"logPosition"`
	Apache      apachetimer.Progress `json:"apache"`
	Master      apachetimer.Progress `json:"master,omitzero"` // the same for a master that is polled
	Pending     map[string]int64     `json:"pending"`         // by topic
	// Uncounted means that the timer files may have timers that Pending does not count, because an
	// earlier state file with their numbers was lost.
	Uncounted bool `json:"uncounted,omitempty"`
}

type runState struct {
	Position int64 `json:"position"` // of the first entry that is not done
	Size     int64 `json:"size"`
}

// withChecksum returns the content of the file for an encoded state. Without the checksum, one
// wrong digit would skip timers or make a run look obsolete.
func withChecksum(text []byte) []byte {
	return fmt.Appendf(nil, `{"crc32c":%d,"state":%s}`, checksum(text), text)
}

func parseState(data []byte) (st state, err error) {
	var file struct {
		CRC   uint32          `json:"crc32c"`
		State json.RawMessage `json:"state"`
	}
	if err := json.Unmarshal(data, &file); err != nil {
		return state{}, err
	}
	if checksum(file.State) != file.CRC {
		return state{}, errors.New("wrong checksum")
	}
	if err := json.Unmarshal(file.State, &st); err != nil {
		return state{}, err
	}

	// Every valid checkpoint has both maps. Without Runs, all run files would count as obsolete and
	// be deleted, and a nil Pending would panic at its first update. A negative position would be
	// used as a file offset.
	negative := slices.ContainsFunc(slices.Collect(maps.Values(st.Runs)), func(r runState) bool { return r.Position < 0 })
	if st.Runs == nil || st.Pending == nil || negative {
		return state{}, errors.New("the checkpoint of timer messages lacks a valid field runs or pending")
	}
	return st, nil
}

// load reads the checkpoint and opens its runs. Without a valid one, all runs are read from their
// start, which can repeat timers but loses none. If a run is incomplete, the queue is copied again.
func (s *Service) load() error {
	files, err := s.opts.FS.ReadDir(s.dir.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil // the first checkpoint creates the directory
	} else if err != nil {
		return err
	}
	path := s.dir.statePath()
	data, err := sysio.ReadFile(s.opts.FS, path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	st, invalid := parseState(data)

	incomplete, err := s.openRuns(files, st.Runs, invalid == nil)
	if err != nil {
		return err
	}
	for id := range incomplete {
		s.opts.Store.Losses().Report(true, s.logger.Error, "timer file is missing or truncated", "file", s.dir.runPath(id),
			"consequence", "its messages are lost unless they are still in the log")
		s.pending.lastRunID = max(s.pending.lastRunID, id)
		s.saves.isOutdated = true
		s.saves.stateLost = true

		// Copy and replay all that the log still has. That repeats nothing: a timer that is also in
		// another run cancels its twin, and the replay cancels those that were delivered.
		st.Next = 0
		st.Copied = 0
		st.LogPosition = 0
	}

	if invalid != nil {
		// An empty directory is what a crash during the first checkpoint leaves, and is no loss.
		s.saves.stateLost = len(data) > 0 || len(s.pending.runs) > 0
		s.published.uncounted = len(s.pending.runs) > 0
		if s.saves.stateLost {
			s.logger.Warn("state file is missing or corrupt", "file", path, "consequence", "timer messages may be delivered twice")
		}
		return nil
	}

	s.saves.hasState = true
	s.intact.Store(!s.saves.stateLost)
	s.copier.next.Store(int64(st.Next))
	s.copier.copied = st.Copied
	s.saves.loaded = st.LogPosition
	s.apache = st.Apache
	s.master = st.Master
	s.published.byTopic = st.Pending
	s.published.uncounted = st.Uncounted
	s.published.endSave(&st)
	return nil
}

// Intact reports whether there is a checkpoint, and none of the timer files that it names is
// missing or truncated. It is safe for concurrent use.
func (s *Service) Intact() bool { return s.intact.Load() }

// openRuns opens the runs among files: those in listed if that is valid, or else all. It returns
// the listed ones that are missing or truncated.
func (s *Service) openRuns(files []sysio.Info, listed map[uint64]runState, valid bool) (incomplete map[uint64]runState, err error) {
	incomplete = maps.Clone(listed)
	for _, info := range files {
		id, err := strconv.ParseUint(strings.TrimSuffix(info.Name, runSuffix), 10, 64)
		if err != nil || info.Name != filepath.Base(s.dir.runPath(id)) {
			continue
		}
		// Count the ids of obsolete runs too. Otherwise a new run could get the id of an obsolete
		// run, and be deleted in its place.
		s.pending.lastRunID = max(s.pending.lastRunID, id)

		// The checkpoint does not name this run. A crash came either before the checkpoint that
		// would have named it, or before its deletion. The file may be incomplete, and is not
		// needed: its pending timers are in other runs or in the log.
		saved, isListed := listed[id]
		if valid && !isListed {
			s.pending.obsolete = append(s.pending.obsolete, id)
			s.saves.isOutdated = true
			continue
		}

		f, err := s.opts.FS.OpenFile(s.dir.runPath(id), os.O_RDONLY, 0)
		if err != nil {
			return nil, err
		}
		r := s.dir.newRun(id, f, info.Size)
		r.file = f
		r.at = min(saved.Position, r.size) // what is left of a truncated run is still used
		s.pending.runs = append(s.pending.runs, r)
		if r.size >= saved.Size {
			delete(incomplete, id)
		}
	}
	return incomplete, nil
}

// saves is what the service knows about its checkpoint file, state.json, and the next write of it.
type saves struct {
	loaded     message.PhyOffset // its LogPosition at Open
	hasState   bool              // it exists
	stateLost  bool              // it, or a run that it names, was unusable at Open
	isOutdated bool              // Open has found other runs than it names
	requested  bool              // a full memtable waits for the next checkpoint
}

// isFirst reports whether there has never been a state file. The first checkpoint begins by writing
// an empty state file. That must not happen if a state file was lost: a start deletes the timer
// files that the state file does not name, and would delete all that have survived.
func (sc *saves) isFirst() bool { return !sc.hasState && !sc.stateLost }

// checkpoint is the state at one instant, with what must happen before and after it is written.
type checkpoint struct {
	state    state
	unsaved  []*run
	files    []sysio.File // of unsaved, as far as they are written
	obsolete []uint64
	first    bool // there has never been a state file
}

// capture implements statelog.Capture.
func (s *Service) capture(position message.PhyOffset, hasChanged bool) (write func() error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.saves.requested = false
	if !hasChanged && len(s.pending.runs) == 0 {
		return nil // without timers, a start reads nothing
	}
	if s.hasTooManyRuns() && !s.loops.Stopping() {
		s.follower.Changed()
		return nil
	}
	c := s.newCheckpoint(position)
	s.Arrived() // the memtable has room again
	return func() error {
		err := s.write(c)
		s.written(c, err)
		return err
	}
}

// hasTooManyRuns reports whether a checkpoint would add a timer file although there are runsMax
// already. The checkpoint is then put off. Once the memtable is full, copying pauses, and new
// timers wait in the log.
func (s *Service) hasTooManyRuns() bool {
	return len(s.pending.runs) >= runsMax && s.pending.memtable.Len() > 0
}

// newCheckpoint captures the state to be saved, with position as the log offset up to which it is
// current. It does no I/O. Service.write does that later, while delivery goes on.
func (s *Service) newCheckpoint(position message.PhyOffset) *checkpoint {
	s.pending.freeze(&s.dir)
	s.pending.retire((*run).finished)
	c := &checkpoint{obsolete: slices.Clone(s.pending.obsolete), first: s.saves.isFirst()}
	c.state = state{
		Runs:        map[uint64]runState{},
		Next:        s.copier.position(),
		Copied:      s.copier.copied,
		LogPosition: position,
		Apache:      s.apache,
		Master:      s.master,
	}
	s.published.beginSave(&c.state)
	for _, r := range s.pending.runs {
		c.state.Runs[r.id] = runState{r.at, r.size}
		if r.file == nil {
			c.unsaved = append(c.unsaved, r)
		}
	}
	return c
}

// write makes c durable. It may run on any goroutine, and may be repeated after an error.
func (s *Service) write(c *checkpoint) error {
	fsys := s.opts.FS

	if c.first {
		if err := errors.Join(fsys.MkdirAll(s.dir.path, sysio.DirMode), fsys.SyncDir(s.opts.Root)); err != nil {
			return err
		}
		// Write an empty state file before the first run. If there is no state file, load uses
		// every run that it finds, even a run that a crash has left incomplete.
		if err := s.writeState(state{Runs: map[uint64]runState{}, Pending: map[string]int64{}}); err != nil {
			return err
		}
		c.first = false
	}

	// The runs come before the state that names them. A repeated call skips those it has written.
	for _, r := range c.unsaved[len(c.files):] {
		f, err := s.dir.writeRun(r.id, func(w io.Writer) error {
			_, err := w.Write(r.data)
			return err
		})
		if err != nil {
			return err
		}
		c.files = append(c.files, f)
	}
	if err := s.writeState(c.state); err != nil {
		return err
	}

	// Only now are the copied records and the obsolete runs no longer needed after a crash.
	s.published.endSave(&c.state)
	s.copier.savedNext.Store(int64(c.state.Next))
	for _, id := range c.obsolete {
		if err := fsys.Remove(s.dir.runPath(id)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			s.logger.Warn("deleting a timer file failed", "err", err) // the next start tries again
		}
	}
	return nil
}

func (s *Service) writeState(st state) error {
	text, err := json.Marshal(st)
	if err != nil {
		return err
	}
	// A backup would be useless: it names runs that are about to be deleted.
	return sysio.AtomicWriteFile(s.opts.FS, s.dir.statePath(), withChecksum(text), false)
}

// written updates the service after Service.write has tried to save the checkpoint c, with the
// result err.
func (s *Service) written(c *checkpoint, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// A run that is written is read from its file from now on, even if a later step has failed.
	for i, f := range c.files {
		r := c.unsaved[i]
		r.src = f
		r.file = f
		r.data = nil
	}
	s.saves.hasState = !c.first
	if err != nil {
		return
	}

	s.intact.Store(s.saves.hasState)

	// Runs that were retired during the write are still named in the file, and stay in the list.
	s.pending.obsolete = s.pending.obsolete[len(c.obsolete):]

	s.merges.isDue = true // the new run may complete a tier
	s.Arrived()
}
