package stalls

import (
	"cmp"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/internal/stagetime"
)

const (
	recentMax  = 1000
	longestMax = 10 // for each cause
	// The hourlyMax longest stalls of each cause in each hour are kept for hoursKept hours. Without
	// them, many short stalls and a few old long stalls would hide what has happened an hour ago.
	hourlyMax, hoursKept = 3, 24
	// pendingMax bounds the observations that wait for their explanation.
	pendingMax = 1024
	// collectTime is how long after the first observation of an event the others may come.
	collectTime = 50 * time.Millisecond
	// A stall of loggedFactor times the threshold is logged. The process's logger limits the rate.
	loggedFactor = 5
)

// Probes tell a Recorder about the broker. A process that is only a proxy has none.
type Probes struct {
	// AppendTime returns for how long in total an append has been in progress. It must not block.
	AppendTime func() time.Duration
	// LateReplica names a replica that has just left data unacknowledged for at least the given
	// time, or returns "".
	LateReplica func(atLeast time.Duration) string
}

// Recorder is the record of one process. It is safe for concurrent use.
type Recorder struct {
	Threshold time.Duration // read-only
	Probes    atomic.Pointer[Probes]

	logMu   sync.Mutex // guards logger, and is held while it writes; taken before mu
	logger  *slog.Logger
	started int64
	machine atomic.Pointer[machine] // see SampleMachine

	mu      sync.Mutex // guards the rest; leaf
	pending []observation
	totals  map[Cause]Total
	recent  []*Stall // in the order in which they were recorded
	longest map[Cause][]*Stall
}

// observation is what one loop has seen of a stall.
type observation struct {
	Stall
	evidence *evidence // nil if the observer has named the cause
}

// rank is lower for the observation that explains the other. While a loop is held up, it cannot
// answer the sends whose sync has ended. So even its unknown stall comes before their wait.
func (o *observation) rank() int {
	if o.evidence != nil {
		return slices.Index(Causes, o.Cause) - len(Causes)
	}
	return slices.Index(Causes, o.Cause)
}

// NewRecorder returns an empty record of the stalls that are longer than threshold.
func NewRecorder(threshold time.Duration, logger *slog.Logger) *Recorder {
	return &Recorder{Threshold: threshold, logger: logger, started: stagetime.Now(),
		totals: map[Cause]Total{}, longest: map[Cause][]*Stall{}}
}

// Note reports a wait that has just ended. It is recorded with this cause, unless a stall of a loop
// explains it. Note does not block.
func (r *Recorder) Note(cause Cause, waited time.Duration, detail string) {
	r.observe(observation{Stall: Stall{began: stagetime.Now() - int64(waited), Length: waited, Cause: cause, Detail: detail}})
}

func (r *Recorder) observe(o observation) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.pending) == 0 {
		time.AfterFunc(collectTime, r.recordPending)
	}
	if len(r.pending) < pendingMax {
		r.pending = append(r.pending, o)
	}
}

// recordPending turns the collected observations into stalls.
func (r *Recorder) recordPending() {
	r.mu.Lock()
	pending := r.pending
	r.pending = nil
	r.mu.Unlock()

	// Do this without the lock, for which the loops must not wait.
	for i := range pending {
		r.explain(&pending[i])
	}
	slices.SortFunc(pending, func(a, b observation) int { return cmp.Or(a.rank()-b.rank(), cmp.Compare(b.Length, a.Length)) })
	r.logMu.Lock()
	defer r.logMu.Unlock()
	for _, o := range pending {
		if isNew := r.record(o.Stall); isNew && o.Length >= loggedFactor*r.Threshold {
			r.logger.Warn("clients had to wait", "length", o.Length.Round(time.Millisecond), "cause", string(o.Cause), "detail", o.Detail,
				"hint", "peregrine stalls explains it")
		}
	}
}

// StopLogging is for the end of a server. The last stall may be recorded a little later, when the
// owner of the logger, such as a test or a program that embeds the broker, expects no more lines.
func (r *Recorder) StopLogging() {
	r.logMu.Lock()
	defer r.logMu.Unlock()
	r.logger = slog.New(slog.DiscardHandler)
}

// record adds s, unless most of its time belongs to recorded stalls. If s overlaps the latest stall
// and has its cause, that stall gets longer: while a sync hangs, one send after the other times
// out.
func (r *Recorder) record(s Stall) (isNew bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	var covered time.Duration
	for _, known := range r.recent {
		covered += max(known.overlap(&s), 0)
	}
	total, stall := r.totals[s.Cause], &s
	switch last := len(r.recent) - 1; {
	case last >= 0 && r.recent[last].Cause == s.Cause && r.recent[last].overlap(&s) > 0:
		stall = r.recent[last]
		total.Length += s.Length - stall.overlap(&s)
		stall.Length += s.Length - stall.overlap(&s)
		stall.began = min(stall.began, s.began)
	case covered >= s.Length/2:
		return false
	default:
		total.Count++
		total.Length += s.Length
		r.recent = append(r.recent[max(len(r.recent)-recentMax+1, 0):], stall)
	}
	r.totals[s.Cause] = total

	longest := r.longest[s.Cause]
	if !slices.Contains(longest, stall) {
		longest = append(longest, stall)
	}
	slices.SortFunc(longest, longerFirst)
	r.longest[s.Cause] = r.notable(longest, s.began)
	return stall == &s
}

// notable returns those of the sorted stalls that belong into Report.Longest. It reuses the slice.
func (r *Recorder) notable(longest []*Stall, now int64) []*Stall {
	kept, perHour := longest[:0], map[int64]int{}
	for i, s := range longest {
		hour := (s.began - r.started) / int64(time.Hour)
		perHour[hour]++
		if i < longestMax || (perHour[hour] <= hourlyMax && now-s.began < int64(hoursKept*time.Hour)) {
			kept = append(kept, s)
		}
	}
	return kept
}

// Report returns a copy of the record. A stall is in it about 50 ms after its end.
func (r *Recorder) Report() Report {
	r.mu.Lock()
	defer r.mu.Unlock()
	now, steadyNow := time.Now(), stagetime.Now()
	clockAt := func(steady int64) int64 { return now.Add(time.Duration(steady - steadyNow)).UnixMilli() }
	sorted := func(stalls []*Stall, compare func(a, b *Stall) int) []Stall {
		copies := make([]Stall, len(stalls))
		for i, s := range slices.SortedFunc(slices.Values(stalls), compare) {
			copies[i] = *s
			copies[i].At = clockAt(s.began)
		}
		return copies
	}
	return Report{
		Since: clockAt(r.started), Now: now.UnixMilli(), Threshold: r.Threshold, Totals: maps.Clone(r.totals),
		Recent:  sorted(r.recent, func(a, b *Stall) int { return cmp.Compare(a.began, b.began) }),
		Longest: sorted(slices.Concat(slices.Collect(maps.Values(r.longest))...), longerFirst),
	}
}

func longerFirst(a, b *Stall) int { return cmp.Compare(b.Length, a.Length) }
