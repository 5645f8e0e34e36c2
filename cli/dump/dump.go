// Package dump implements `peregrine dump`, which prints, verifies and repairs a store directory.
// The work is done by store/inspect and store/repair.
package dump

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/cli/cmdline"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/terminal"
	"peregrine/store/inspect"
)

const usage = `Inspect a store directory of peregrine or Apache RocketMQ, even while a broker runs on it.
The command is read-only unless you pass --repair --yes.

  peregrine dump                          summary
  peregrine dump commitlog                records
  peregrine dump moved                    records that retention has moved out of the commit log
  peregrine dump consumequeue             ConsumeQueue entries (units)
  peregrine dump index                    index items
  peregrine dump checkpoint               checkpoint fields
  peregrine dump config                   topics, groups and consumer offsets
  peregrine dump tier [--verify]          describe the tiered storage, or download and check all of it
  peregrine dump --verify                 cross-check log, queues and index; exit 1 on a finding
  peregrine dump --repair                 verify, and print a plan to rebuild queues and index
  peregrine dump --repair --fill          also plan to replace corrupt records with filler records
  peregrine dump --repair [--fill] --yes  apply the plan; the broker must be stopped

The directory may also be an argument: peregrine dump /data/store --verify.
A directory does not record its configured file sizes. They come from --config or key=value
(mappedFileSizeCommitLog, mappedFileSizeConsumeQueue, maxHashSlotNum, maxIndexNum), or are
inferred from the names and lengths of the files.`

// options holds the parsed command line.
type options struct {
	isDev bool // the store is that of a development broker; set by where

	fs             sysio.FS
	part           string
	store, config  string
	topic          string
	queue          int32
	from, at       int64
	count          int64
	json, verify   bool
	repair         bool
	fill, yes      bool     // only with repair
	settings       []string // key=value
	queueSet, only bool     // --queue and --offset were given
	corruptQueues  error    // why the key-value store of the queues cannot be read
	shown, corrupt int64    // rows printed, and how many of them are corrupt ranges, which no filter hides
}

// Command returns the dump command. It exits with 1 if verification finds a problem or nothing
// matches the filters, and with 3 if the directory cannot be read.
func Command() *cobra.Command { return CommandOn(sysio.OS{}) }

// CommandOn is Command for a store on the given file system.
func CommandOn(fsys sysio.FS) *cobra.Command {
	o := &options{fs: fsys}
	cmd := &cobra.Command{
		Use:       "dump [" + strings.Join(parts, "|") + "] [flags] [key=value ...]",
		Short:     "Inspect, verify or repair a store directory",
		Long:      usage,
		ValidArgs: parts,
		Args:      func(cmd *cobra.Command, _ []string) error { return o.parseArgs(cmd.Flags()) },
		RunE:      func(cmd *cobra.Command, _ []string) error { return o.run(cmd.OutOrStdout(), cmd.ErrOrStderr()) },
	}
	o.addFlags(cmd.Flags())
	return cmd
}

var parts = []string{"commitlog", "moved", "consumequeue", "index", "checkpoint", "config", "tier"}

func (o *options) run(stdout, stderr io.Writer) error {
	if o.part == "tier" {
		return o.runTier(stdout, stderr)
	}
	where, err := o.where()
	if err != nil {
		return exit.With(exit.Usage, err)
	}
	where, unmount, err := o.mount(where)
	if err != nil {
		return exit.With(exit.Store, fmt.Errorf("dump: %w", err))
	}
	defer unmount()
	d, err := o.open(where)
	if errors.Is(err, os.ErrNotExist) {
		err = fmt.Errorf("%w; name a broker's store with --store, or its broker.conf with -c", err)
	}
	if err != nil {
		return exit.With(exit.Store, fmt.Errorf("dump: %w", err))
	}
	p := newPrinter(stdout, o.json)
	code := exit.OK
	switch {
	case o.repair:
		code, err = runRepair(o, where, p, stderr)
	case o.verify:
		code, err = runVerify(d, o, where, p, stderr)
	case o.part == "":
		if err = dumpSummary(d, o.startupError(where, d), p); err == nil {
			err = summarizeKV(where, p)
		}
	case o.part == "commitlog":
		err = dumpRecords(d, o, p)
	case o.part == "moved":
		err = dumpMoved(d, o, p)
	case o.part == "consumequeue":
		if err = dumpUnits(d, o, p); err == nil && !p.more {
			err = dumpLightUnits(where, o, p)
		}
	case o.part == "index":
		err = dumpIndex(d, o, p)
	case o.part == "checkpoint":
		dumpCheckpoint(d, p)
	case o.part == "config":
		err = dumpConfig(where.FS, where.Root, o, p)
	}
	if ferr := p.flush(); err == nil && ferr != nil {
		return exit.With(exit.Failed, fmt.Errorf("dump: %w", ferr))
	}
	if err != nil {
		return exit.With(cmp.Or(code, exit.Store), fmt.Errorf("dump: %w", err))
	}
	if selectors := o.selectors(); o.shown == o.corrupt && selectors != "" {
		return exit.With(exit.Failed, fmt.Errorf("dump: %s: nothing matches %s", o.part, selectors))
	}
	if p.more {
		fmt.Fprintf(stderr, "peregrine: dump: output limited to %d rows; use --count N, or 0 for all\n", o.count)
	}
	return exit.With(code, nil)
}

func (o *options) addFlags(f *pflag.FlagSet) {
	f.SortFlags = false
	f.StringVar(&o.store, "store", "", "store directory `DIR` (default storePathRootDir)")
	f.StringVarP(&o.config, "config", "c", "", "the broker's broker.conf `FILE`")
	f.BoolVar(&o.verify, "verify", false, "check that the commit log, the consume queues and the key index agree")
	f.BoolVar(&o.repair, "repair", false, "print a plan to repair the store; nothing changes without --yes")
	f.BoolVar(&o.fill, "fill", false, "with --repair: "+
		"replace corrupt records with filler records, so that the rest of the commit log stays readable")
	f.BoolVar(&o.yes, "yes", false, "with --repair: apply the plan")
	f.BoolVar(&o.json, "json", false, "print one JSON object per line")
	f.StringVar(&o.topic, "topic", "", "show only this `TOPIC`")
	f.Int32Var(&o.queue, "queue", 0, "show only this queue `ID`")
	f.Int64Var(&o.from, "from", 0, "start at this log offset, queue offset or index item `NUMBER`")
	f.Int64Var(&o.count, "count", 100, "maximum number of rows, 0 for all")
	f.Int64Var(&o.at, "offset", 0, "show in full the entry at this log offset, queue offset or index item `NUMBER`")
}

// parseArgs reads the positional arguments of the parsed f and validates the combination of flags.
func (o *options) parseArgs(f *pflag.FlagSet) error {
	o.queueSet = f.Changed("queue")
	o.only = f.Changed("offset")
	for _, arg := range f.Args() {
		switch {
		case strings.Contains(arg, "="):
			o.settings = append(o.settings, arg)
		case o.store == "" && !slices.Contains(parts, arg) && looksLikePath(arg):
			o.store = arg
		case o.part != "":
			return fmt.Errorf("%q and %q: name only one part of the store at a time", o.part, arg)
		case slices.Contains(parts, arg):
			o.part = arg
		default:
			return fmt.Errorf("%q: expected commitlog, moved, consumequeue, index, checkpoint, config, tier or key=value", arg)
		}
	}
	filtered := o.topic != "" || o.queueSet || f.Changed("from") || f.Changed("count") || o.only
	hasSelector := o.verify || o.part != "" || filtered
	selectsLocalPart := o.part != "" && o.part != "tier"
	takesNoFilter := o.part == "" || o.part == "checkpoint" || o.part == "tier"
	switch {
	case (o.fill || o.yes) && !o.repair:
		return errors.New("--fill and --yes require --repair")
	case o.repair && hasSelector:
		return errors.New("--repair verifies and repairs the whole directory; leave out the part's name and the flags that select entries")
	case o.verify && (selectsLocalPart || filtered):
		return errors.New("--verify checks the whole directory; leave out the part's name and the flags that select entries")
	case filtered && takesNoFilter:
		return errors.New("--topic, --queue, --from, --count and --offset need commitlog, moved, consumequeue, index or config")
	case o.only && f.Changed("from"):
		return errors.New("--from and --offset exclude each other")
	case o.from < 0 || o.at < 0 || o.count < 0 || o.queue < 0:
		return errors.New("--from, --offset, --count and --queue must not be negative")
	}
	if o.only {
		o.from = o.at
	}
	return nil
}

func looksLikePath(arg string) bool { return strings.ContainsRune(arg, '/') || isDir(arg) }

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// configArgs returns the arguments that serve would also accept.
func (o *options) configArgs() []string {
	args := o.settings
	if o.config != "" {
		args = append([]string{"--config", o.config}, args...)
	}
	if o.store != "" {
		args = append([]string{"--store", o.store}, args...)
	}
	return args
}

// where returns the directory and the configured file sizes. Sizes that were not set are 0.
func (o *options) where() (inspect.Options, error) {
	cfg, report, err := cmdline.Load(o.configArgs(), config.Getenv, os.ReadFile)
	if err != nil {
		return inspect.Options{}, err
	}
	o.isDev = cfg.HasDevStore()
	w := inspect.Options{FS: o.fs, Root: cfg.StorePathRootDir, LogDir: cfg.CommitLogDir(), LockHolder: sysio.LockState,
		MoreLogDirs: cfg.LogDirs()[1:], DLedgerDirs: cfg.DLedgerDirs(), WithoutIndex: !cfg.MessageIndexEnable || !cfg.IndexFileWriteEnable}
	if o.fs != (sysio.OS{}) {
		// sysio.LockState asks the operating system, which knows nothing of the files of another
		// file system, such as a simulated one.
		w.LockHolder = nil
	}
	if _, set := report.Origins["mappedFileSizeCommitLog"]; set {
		w.SegmentBytes = cfg.MappedFileSizeCommitLog
	}
	if _, set := report.Origins["mappedFileSizeConsumeQueue"]; set {
		w.QueueFileBytes = (cfg.MappedFileSizeConsumeQueue + 19) / 20 * 20
	}
	if _, set := report.Origins["mappedFileSizeConsumeQueueExt"]; set {
		w.ExtFileBytes = cfg.MappedFileSizeConsumeQueueExt
	}
	_, slots := report.Origins["maxHashSlotNum"]
	_, items := report.Origins["maxIndexNum"]
	if slots || items {
		w.IndexSlots = cfg.MaxHashSlotNum
		w.IndexItems = cfg.MaxIndexNum
	}
	return w, nil
}

// selectors returns the filter flags in effect, or "" if there are none. The record at an explicit
// log offset is never filtered.
func (o *options) selectors() string {
	if o.only && o.part == "commitlog" {
		return ""
	}
	var all []string
	if o.topic != "" {
		all = append(all, "--topic "+o.topic)
	}
	if o.queueSet {
		all = append(all, fmt.Sprintf("--queue %d", o.queue))
	}
	if o.only {
		all = append(all, fmt.Sprintf("--offset %d", o.at))
	} else if o.from > 0 {
		all = append(all, fmt.Sprintf("--from %d", o.from))
	}
	return strings.Join(all, " ")
}

func (o *options) selection() inspect.Filter {
	p := inspect.Filter{Topic: o.topic}
	if o.queueSet {
		p.Queue = &o.queue
	}
	return p
}

// runVerify prints each finding as it is made, then the totals.
func runVerify(d *inspect.Directory, o *options, where inspect.Options, p *printer, stderr io.Writer) (int, error) {
	var progress func(done, all int64)
	if isTerminal(stderr) {
		progress = func(done, all int64) { fmt.Fprintf(stderr, "\r%d of %d MiB ", done>>20, all>>20) }
	}
	report, err := o.verifyAll(d, where, progress, p.finding)
	if progress != nil {
		fmt.Fprint(stderr, "\r                              \r")
	}
	if err != nil {
		return exit.Store, err
	}
	if p.json {
		p.object(struct {
			Level string `json:"level"`
			inspect.Report
		}{"total", report})
	} else {
		p.line(fmt.Sprintf("log %d to %d: %d valid records, %d corrupt ranges; %d queues: %d valid ConsumeQueue entries, %d placeholders, "+
			"%d expired; index: %d valid items",
			report.Begin, report.End, report.Records, report.Corrupt, report.Queues, report.Units, report.Kept, report.Expired,
			report.Items))
		if report.Running {
			p.line(fmt.Sprintf("a broker is running: records after offset %d were not checked", report.End))
		}
		p.line(fmt.Sprintf("%d findings, %d notes", report.Findings, report.Notes))
	}
	if !report.Clean() {
		return exit.Failed, nil
	}
	return exit.OK, nil
}

func isTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	fi, err := f.Stat()
	return err == nil && fi.Mode()&os.ModeCharDevice != 0
}

// limited returns a function that counts a row and reports whether --count still allows it.
func (o *options) limited(p *printer) func() bool {
	return func() bool {
		if o.count > 0 && o.shown == o.count {
			p.more = true
			return false
		}
		o.shown++
		return true
	}
}

func dumpRecords(d *inspect.Directory, o *options, p *printer) error {
	if o.only {
		r, err := d.RecordAt(message.PhyOffset(o.at))
		if err == nil && r.Version == 0 && !p.json {
			p.line(fmt.Sprintf("%d (%s at %d): %s", r.Position, terminal.Printable(r.File), r.At, r.Corruption))
		} else if err == nil {
			p.fields(r)
		}
		return err
	}
	return d.Records(o.selection(), message.PhyOffset(o.from), o.recordTable(p))
}

// recordTable begins a table of records, and returns the function that prints a row.
func (o *options) recordTable(p *printer) func(inspect.Record) bool {
	allowed := o.limited(p)
	p.columns("log offset", "bytes", "topic", "queue", "offset", "type", "stored (UTC)", "body", "tags", "keys", "unique key", "problem")
	return func(r inspect.Record) bool {
		if !allowed() {
			return false
		}
		if r.Corruption != "" {
			o.corrupt++
		}
		return p.row(r, r.Position, r.Size, r.Topic, r.Queue, r.Offset, r.Type, millis(r.StoreTime), r.BodyBytes,
			r.Tags, r.Keys, r.UniqKey, r.Corruption)
	}
}

func dumpUnits(d *inspect.Directory, o *options, p *printer) error {
	allowed := o.limited(p)
	p.columns("topic", "queue", "offset", "log offset", "bytes", "tags code", "note")
	var failed error
	err := d.Units(o.selection(), message.QueueOffset(o.from), func(u inspect.QueueUnit) bool {
		if o.only && u.Offset != o.at {
			return true
		}
		kept := ""
		if u.Kept {
			kept = "placeholder without a record"
		} else if u.Ext != nil {
			kept = strings.TrimSpace(fmt.Sprintf("ConsumeQueueExt entry at %d %s", u.Ext.Position, u.Ext.Problem))
		}
		if !allowed() || !p.row(u, u.Topic, u.Queue, u.Offset, u.Position, u.Size, u.TagsCode, kept) {
			return false
		}
		if o.only && !u.Kept {
			var r inspect.Record
			if r, failed = d.RecordAt(message.PhyOffset(u.Position)); failed != nil {
				return false
			}
			p.fields(r)
		}
		return true
	})
	return errors.Join(err, failed)
}

func dumpIndex(d *inspect.Directory, o *options, p *printer) error {
	allowed := o.limited(p)
	p.columns("file", "item", "hash", "slot", "previous", "log offset", "time (UTC)", "topic", "key", "problem")
	return d.IndexItems(o.selection(), int32(min(o.from, 1<<31-1)), func(l inspect.IndexLine) bool {
		if o.only && int64(l.Item) != o.at {
			return true
		}
		return allowed() && p.row(l, l.File, l.Item, l.Hash, l.Slot, l.Previous, l.Position, millis(l.Time), l.Topic, l.Key, l.Problem)
	})
}

// checkpointLine is the JSON form of the checkpoint. Times are in Unix milliseconds, 0 if unknown.
type checkpointLine struct {
	Kind                 string `json:"kind"`
	Exists               bool   `json:"exists"`
	PhysicMsgTimestamp   int64  `json:"physicMsgTimestamp"`
	LogicsMsgTimestamp   int64  `json:"logicsMsgTimestamp"`
	IndexMsgTimestamp    int64  `json:"indexMsgTimestamp"`
	MasterFlushedOffset  int64  `json:"masterFlushedOffset"`
	ConfirmPhyOffset     int64  `json:"confirmPhyOffset"`
	LogicsPhysicalOffset int64  `json:"logicsPhysicalOffset"`
}

func dumpCheckpoint(d *inspect.Directory, p *printer) {
	c := &d.Checkpoint
	line := checkpointLine{"checkpoint", c.Exists, int64(c.PhysicMsgTimestamp), int64(c.LogicsMsgTimestamp), int64(c.IndexMsgTimestamp),
		int64(c.MasterFlushedOffset), int64(c.ConfirmPhyOffset), int64(c.LogicsPhysicalOffset)}
	if p.json {
		p.object(line)
		return
	}
	if !c.Exists {
		p.line("checkpoint: missing")
		return
	}
	p.columns("checkpoint", "value", "time (UTC)")
	p.row(nil, "physicMsgTimestamp", line.PhysicMsgTimestamp, millis(line.PhysicMsgTimestamp))
	p.row(nil, "logicsMsgTimestamp", line.LogicsMsgTimestamp, millis(line.LogicsMsgTimestamp))
	p.row(nil, "indexMsgTimestamp", line.IndexMsgTimestamp, millis(line.IndexMsgTimestamp))
	p.row(nil, "masterFlushedOffset", line.MasterFlushedOffset, "")
	p.row(nil, "confirmPhyOffset", line.ConfirmPhyOffset, "")
	p.row(nil, "logicsPhysicalOffset", line.LogicsPhysicalOffset, "")
}

// marshalLine encodes v as one line of JSON.
func marshalLine(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil { // unreachable with this package's types
		b, _ = json.Marshal(map[string]string{"error": err.Error()})
	}
	return append(b, '\n')
}
