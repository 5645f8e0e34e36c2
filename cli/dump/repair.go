package dump

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"peregrine/broker/engine"
	"peregrine/dispatch"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/terminal"
	"peregrine/perf"
	"peregrine/store"
	"peregrine/store/inspect"
	"peregrine/store/kv/pebbledb"
	"peregrine/store/kvqueue"
	"peregrine/store/light"
	"peregrine/store/repair"
)

const (
	// repairShards exceeds the broker's default because no traffic competes for the CPU.
	repairShards = 4
	// repairFillsShown limits the fillers listed for one corrupt range.
	repairFillsShown = 20
	// repairRetry is the pause after an indexing error, typically a full disk.
	repairRetry = time.Second
	// repairFailMax is how long an error may block progress before the repair fails.
	repairFailMax = time.Minute
)

// repairRun is one run of dump --repair.
type repairRun struct {
	o      *options
	where  inspect.Options
	p      *printer
	stderr io.Writer
}

// errRepairNothing aborts store.Open when the plan is empty.
var errRepairNothing = errors.New("nothing to repair")

// runRepair prints a repair plan and, with --yes, applies it. The exit code is that of --verify.
func runRepair(o *options, where inspect.Options, p *printer, stderr io.Writer) (int, error) {
	r := &repairRun{o, where, p, stderr}
	d, err := inspect.Open(where)
	if err != nil {
		return exit.Store, err
	}
	cfg, err := o.startConfig(d)
	if err != nil {
		return exit.Usage, err
	}
	if _, mounted := where.FS.(*kvqueue.FS); mounted || o.corruptQueues != nil {
		cfg.StoreType = "default" // see leaveKV
	}
	if !o.yes {
		return r.dryRun(d, cfg)
	}
	if d.Held {
		// A broker is running on this directory. repair will fail to take the lock, and report that
		// before anything is changed.
		return r.repair(cfg, false)
	}
	faulty, err := r.planLight("will", d)
	if faulty {
		err = light.Discard(where.FS, where.Root)
	}
	needed := false
	if err == nil {
		needed, err = r.leaveKV()
	}
	if err != nil {
		return exit.Store, err
	}
	if !needed {
		return exit.OK, nil
	}
	return r.repair(cfg, false)
}

// sizesKnown returns an error if a file size is neither configured nor evident from the files.
func (r *repairRun) sizesKnown(d *inspect.Directory) error {
	// The sizes are known from the configuration file, or from the defaults of a development store.
	// If a development store's log files have another size, then it ran with its own settings or a
	// file is truncated, and the defaults cannot be trusted.
	if r.o.config != "" || (r.o.isDev && d.SegmentBytes == config.DevLogFileBytes) {
		return nil
	}
	index := slices.ContainsFunc(d.Index, func(f *inspect.IndexFile) bool { return f.Slots > 0 })
	queues := slices.ContainsFunc(d.Queues, func(q *inspect.Queue) bool { return len(q.Files) > 0 })
	var missing []string
	if r.where.SegmentBytes == 0 && len(d.Log) < 2 {
		missing = append(missing, "mappedFileSizeCommitLog")
	}
	if r.where.QueueFileBytes == 0 && !queues {
		missing = append(missing, "mappedFileSizeConsumeQueue")
	}
	if r.where.IndexSlots == 0 && !index && !r.where.WithoutIndex {
		missing = append(missing, "maxHashSlotNum and maxIndexNum")
	}
	if len(missing) > 0 {
		return fmt.Errorf("cannot infer %s from the files; pass -c broker.conf or key=value", strings.Join(missing, ", "))
	}
	return nil
}

// usesDefaultDelays reports whether the plan computes delivery times from the default delay levels.
// The directory does not record the levels that the broker ran with.
func (r *repairRun) usesDefaultDelays(d *inspect.Directory, plan *repair.Plan) bool {
	rewrites := slices.ContainsFunc(plan.Queues, func(q repair.QueueRepair) bool { return q.Topic == message.ScheduleTopic })
	hasDelayed := slices.ContainsFunc(d.Queues, func(q *inspect.Queue) bool { return q.Topic == message.ScheduleTopic })
	rewrites = rewrites || (d.Abort && hasDelayed) // crash recovery may rebuild the tail of any queue
	configured := r.o.config != "" ||
		slices.ContainsFunc(r.o.settings, func(s string) bool { return strings.HasPrefix(s, "messageDelayLevel=") })
	return rewrites && !plan.Nothing() && !configured
}

// plan verifies the directory and prints the findings and the plan. verb is "would" or "will".
func (r *repairRun) plan(verb string, d *inspect.Directory) (*repair.Plan, error) {
	plan, err := repair.Make(repair.Options{Inspect: r.where, Fill: r.o.fill, Refused: r.o.startupError(r.where, d),
		Known:    r.o.knownCorrupt(r.where),
		Progress: r.progress("checking"), Found: r.p.finding})
	if err == nil {
		r.print(plan, verb)
		if r.usesDefaultDelays(d, plan) {
			r.printStep("queue", nil, "%s: %s compute delivery times from the default messageDelayLevel; if the broker has other levels, "+
				"remove this topic from consumequeue/ and repair with -c broker.conf", message.ScheduleTopic, verb)
		}
	}
	return plan, err
}

func (r *repairRun) progress(text string) func(done, all int64) {
	return func(done, all int64) { fmt.Fprintf(r.stderr, "peregrine: %s: %d of %d MiB\n", text, done>>20, all>>20) }
}

// printStep prints one line of a plan.
func (r *repairRun) printStep(kind string, detail any, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	if r.p.json {
		r.p.object(struct {
			Level  string `json:"level"`
			Kind   string `json:"kind"`
			What   string `json:"what"`
			Detail any    `json:"detail,omitempty"`
		}{"plan", kind, text, detail})
		return
	}
	r.p.line("plan " + kind + ": " + text)
}

func (r *repairRun) print(plan *repair.Plan, verb string) {
	if plan.Nothing() {
		r.printStep("nothing", nil, "no repair needed")
		return
	}
	for _, f := range plan.Short {
		r.printStep("length", nil, "%s: %s restore its length; it has %d bytes", terminal.Printable(f.Name), verb, f.Size)
	}
	for i := range plan.Ranges {
		span := &plan.Ranges[i]
		where := fmt.Sprintf("%s at %d: offset %d, %d bytes", terminal.Printable(span.File), span.At, span.Phy, span.Bytes)
		switch {
		case len(span.Fills) == 0:
			r.printStep("damaged", span, "%s left as is: %s", where, span.Left)
			continue
		case !r.o.fill:
			r.printStep("damaged", span, "%s left as is; --fill would write %s", where, fillsText(span))
		default:
			r.printStep("fill", span, "%s: %s write %s", where, verb, fillsText(span))
		}
		if span.Left != "" {
			r.printStep("damaged", nil, "%s: %s", where, span.Left)
		}
	}
	if plan.More > 0 {
		r.printStep("damaged", nil, "%d more corrupt ranges are left for the next run", plan.More)
	}
	for i := range plan.Queues {
		q := &plan.Queues[i]
		if q.InPlace != "" {
			r.printStep("queue", q, "%s queue %d: %s truncate and complete it in place (%s); %s",
				terminal.Printable(q.Topic), q.Queue, verb, q.Why, q.InPlace)
		} else {
			r.printStep("queue", q, "%s queue %d: %s rebuild it from the log (%s)", terminal.Printable(q.Topic), q.Queue, verb, q.Why)
		}
	}
	for _, name := range plan.CopyUnits {
		r.printStep("queue", nil, "%s: %s rebuild it from its records", terminal.Printable(name), verb)
	}
	if plan.Reindex {
		r.printStep("index", nil, "%s rebuild the index from the log and back up %d files", verb, len(plan.Index))
	}
	if t := &plan.Tail; t.Bytes > 0 {
		r.printStep("tail", t, "%s at %d: %s back up and truncate %d bytes after the end of the log at offset %d",
			terminal.Printable(t.File), t.At, verb, t.Bytes, plan.Report.End)
	}
	r.printStep("start", nil, "%s run recovery and record a clean shutdown", verb)
}

func fillsText(span *repair.Range) string {
	var parts []string
	for i := range span.Fills {
		if i == repairFillsShown {
			parts = append(parts, fmt.Sprintf("%d more", len(span.Fills)-i))
			break
		}
		parts = append(parts, span.Fills[i].String())
	}
	return strings.Join(parts, ", ")
}

func (r *repairRun) dryRun(d *inspect.Directory, cfg *config.Config) (int, error) {
	lightFaulty, err := r.planLight("would", d)
	if err != nil {
		return exit.Store, err
	}
	plan, err := r.plan("would", d)
	if err != nil {
		return exit.Store, err
	}
	var refused []string
	if d.Held {
		refused = append(refused, (&store.LockedError{Path: filepath.Join(d.Root, "lock"), PID: d.Holder}).Error())
	}
	if err := store.Check(r.where.FS, cfg); err != nil && !store.Repairable(err) {
		refused = append(refused, err.Error())
	}
	if err := r.sizesKnown(d); err != nil {
		refused = append(refused, err.Error())
	}
	if plan.NeedsFill {
		refused = append(refused, repair.ErrNeedsFill.Error())
	}
	for _, why := range refused {
		r.printStep("refused", nil, "with --yes: %s", why)
	}
	if !plan.Nothing() || lightFaulty {
		r.printStep("dry-run", nil, "nothing was changed; pass --yes to apply the plan")
	}
	if !plan.Report.Clean() || lightFaulty {
		return exit.Failed, nil
	}
	return exit.OK, nil
}

// repair applies the plan. Recovery can find corrupt headers that verification could not, so a
// second pass may follow.
func (r *repairRun) repair(cfg *config.Config, second bool) (int, error) {
	d, err := inspect.Open(r.where)
	if err != nil {
		return exit.Store, err
	}
	if err := r.sizesKnown(d); err != nil {
		return exit.Usage, err
	}
	log := perf.NewLog(r.stderr, slog.LevelInfo)
	defer log.Close()
	// This process is about to take the store's lock itself. Do not ask who holds the lock, or the
	// inspection would take the repair for a running broker.
	r.where.LockHolder = nil
	r.where.SegmentBytes = cfg.MappedFileSizeCommitLog
	r.where.QueueFileBytes = (cfg.MappedFileSizeConsumeQueue + 19) / 20 * 20
	var applied repair.Applied
	st, err := store.Open(store.Options{FS: r.where.FS, Config: cfg, Logger: log.Logger, KV: pebbledb.Open,
		Progress: func(p store.RecoveryProgress) { r.progress("recovering")(int64(p.At-p.From), int64(p.End-p.From)) },
		Prepare: func(begin func() error) error {
			plan, err := r.plan("will", d)
			if err == nil && plan.Nothing() {
				err = errRepairNothing
			}
			if err == nil && r.p.flush() == nil { // print the plan before applying it
				applied, err = plan.Apply(begin)
			}
			return err
		}})
	switch {
	case errors.Is(err, errRepairNothing):
		return exit.OK, nil
	case errors.Is(err, repair.ErrNeedsFill):
		r.printStep("refused", nil, "%s", repair.ErrNeedsFill)
		return exit.Failed, nil
	case err != nil:
		return exit.Store, errors.Join(err, backupHint(applied))
	}
	if err := rebuild(st, cfg, r.progress); err != nil {
		return exit.Failed, errors.Join(err, backupHint(applied))
	}
	r.printStep("done", applied, "%d fillers and end-of-file markers written, %d files backed up%s",
		applied.Filled, applied.Moved, backupText(applied))
	inHeader := func(c store.CorruptRange) bool { return c.Kind.InHeader() }
	if r.o.fill && !second && slices.ContainsFunc(r.o.knownCorrupt(r.where), inHeader) {
		return r.repair(cfg, true)
	}
	return r.verifyResult()
}

// verifyResult is dump --verify for the repaired store. If its queues were missing or in files,
// storeType may have put them into a key-value store.
func (r *repairRun) verifyResult() (int, error) {
	r.o.corruptQueues = nil
	where, unmount, err := r.o.mount(r.where)
	if err != nil {
		return exit.Store, err
	}
	defer unmount()
	after, err := r.o.open(where)
	if err != nil {
		return exit.Store, err
	}
	return runVerify(after, r.o, where, r.p, r.stderr)
}

func backupText(a repair.Applied) string {
	if a.BackupDir == "" {
		return ""
	}
	return "; the backup is in " + terminal.Printable(a.BackupDir)
}

func backupHint(a repair.Applied) error {
	if a.BackupDir == "" {
		return nil
	}
	return fmt.Errorf("the replaced data is backed up in %s; run the repair again", terminal.Printable(a.BackupDir))
}

// rebuild fills queues and index from the log, as a start of the broker does, and closes the store
// as after a clean stop.
func rebuild(st *store.Store, cfg *config.Config, progress func(text string) func(done, all int64)) error {
	tuned := *cfg
	tuned.ReputShards = repairShards
	e, err := engine.New(st, &tuned, engine.Options{Indexer: dispatch.IndexerOptions{RetryInterval: repairRetry}})
	if err == nil {
		err = e.Start()
	}
	if err == nil {
		err = follow(e, st.Recovery(), progress)
		err = errors.Join(err, e.Stop(time.Now().Add(repairFailMax)))
	}
	return errors.Join(err, st.Close(err == nil))
}

// follow waits until everything is in its queue and in the index, or until nothing has moved for
// long.
func follow(e *engine.Engine, report store.RecoveryReport, progress func(text string) func(done, all int64)) error {
	tick := time.NewTicker(time.Second / 50)
	defer tick.Stop()
	var last message.PhyOffset
	moved, told := time.Now(), time.Now()
	for now := range tick.C {
		at := e.Dispatched()
		text, mark := "filling queues", at
		if at >= report.End {
			text, mark = "filling the index", max(e.Indexed(), 0)
		}
		if at >= report.End && e.Indexed() >= report.End {
			return nil
		}
		if mark != last {
			last, moved = mark, now
		}
		err := errors.Join(e.Err(), e.IndexErr())
		if err != nil && now.Sub(moved) >= repairFailMax {
			return err
		}
		if now.Sub(told) >= time.Second {
			told = now
			progress(text)(int64(mark), int64(report.End))
		}
	}
	return nil
}
