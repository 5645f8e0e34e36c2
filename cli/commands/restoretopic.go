package commands

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/broker"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/internal/sysio"
	"peregrine/store/backup"
	"peregrine/wire"
)

// topicRestore is one run of "topic restore". This file plans it, restoresource.go reads the
// backup, and restoretarget.go changes the cluster.
type topicRestore struct {
	*app
	topic, from          string
	until                time.Time
	dryRun, skipsDamaged bool
	parts                []*restorePart
}

// restorePart is the work for one broker name.
type restorePart struct {
	master   admin.Server
	dir      string // of its backup
	log      *backup.Log
	deletion *backup.Deletion // nil if --until names another moment
	moment   time.Time
	saved    *broker.SavedTopic
	hadTier  bool
	progress wire.RestoreTopicResponseHeader // as the broker has last reported it
	groups   []string                        // those of saved that the broker still has
}

func (a *app) restoreTopicCommand() *cobra.Command {
	r := &topicRestore{app: a}
	var until string
	cmd := a.command("restore TOPIC", "Bring a deleted topic back from a backup", func(ctx context.Context, args []string) error {
		var millis int64
		if err := admin.ParseTime(until, &millis); err != nil {
			return err
		} else if until != "" {
			r.until = time.UnixMilli(millis)
		}
		r.topic = args[0]
		return r.run(ctx)
	})
	cmd.Long = "Bring a deleted topic back into the running cluster, with its settings, its messages, its pending timers and\n" +
		"transactions, and the offsets of its groups. Run \"peregrine backup\" first, so that the backup has the deletion.\n\n" +
		"The topic has the permission none until all is back. After an interruption, run the command again. It needs room\n" +
		"for the brokers' logs in $TMPDIR. See docs/runbooks/deleted-topic.md."
	cmd.Example = "  peregrine topic restore orders --from /mnt/backup/peregrine --dry-run"
	cmd.Flags().StringVar(&r.from, "from", "", "the `DIRECTORY` that \"peregrine backup\" has written")
	cmd.Flags().StringVar(&until, "until", "", "restore the topic as it was at this `TIME` (default: just before its last deletion)")
	cmd.Flags().BoolVar(&r.skipsDamaged, "skip-damaged", false, "go on without the messages in damaged files of the backup")
	cmd.Flags().BoolVar(&r.dryRun, "dry-run", false, "show what would come back, and change nothing")
	_ = cmd.MarkFlagRequired("from")
	_ = cmd.MarkFlagDirname("from")
	return a.destructive(cmd)
}

func (r *topicRestore) run(ctx context.Context) error {
	scratch, remove, err := newScratch()
	if err != nil {
		return err
	}
	defer remove()
	defer func() {
		for _, p := range r.parts {
			if p.saved != nil {
				p.saved.Close()
			}
		}
	}()
	if err := interruptibly(ctx, func(ctx context.Context) error { return r.plan(ctx, scratch) }); err != nil {
		return fmt.Errorf("%w; nothing was changed", err)
	}
	action := "would restore"
	switch {
	case !slices.ContainsFunc(r.parts, func(p *restorePart) bool { return !p.progress.IsOpen }):
		action = "had already restored"
	case !r.dryRun:
		action = "restored"
		if err := r.confirm("restore topic %s as in the table", r.topic); err != nil {
			return err
		}
		// Producers may have created the topic while the user was reading the table.
		if err := r.forEachPart(ctx, r.check); err != nil {
			return fmt.Errorf("%w; nothing was changed", err)
		}
		if err := interruptibly(ctx, r.apply); err != nil {
			return fmt.Errorf("%w; topic %s keeps the permission none until this command has succeeded", err, r.topic)
		}
	}
	var masters []admin.Server
	for _, p := range r.parts {
		masters = append(masters, p.master)
	}
	r.done(action, "topic", r.topic, masters)
	return nil
}

// interruptibly lets a signal end a step with an error, so that the temporary files are removed.
func interruptibly(ctx context.Context, step func(context.Context) error) error {
	ctx, stop := interruptible(ctx)
	defer stop()
	err := step(ctx)
	if err != nil && ctx.Err() != nil {
		return errors.New("interrupted")
	}
	return err
}

func (r *topicRestore) forEachPart(ctx context.Context, step func(context.Context, *restorePart) error) error {
	for _, p := range r.parts {
		if err := step(ctx, p); err != nil {
			return err
		}
	}
	return nil
}

// plan reads the backup of every broker name and asks every master, before anything is changed.
func (r *topicRestore) plan(ctx context.Context, scratch string) error {
	if err := r.chooseBrokers(ctx); err != nil {
		return err
	}
	if err := r.forEachPart(ctx, r.findMoment); err != nil {
		return err
	}
	if err := r.expectDeletion(); err != nil {
		return err
	}
	for _, p := range r.parts {
		if p.moment.IsZero() {
			continue
		}
		err := r.openSource(ctx, p, filepath.Join(scratch, p.master.Name))
		if errors.Is(err, broker.ErrNoSavedTopic) {
			r.note("%s did not have topic %s at %s", p.master.Name, r.topic, output.Time(p.moment.UnixMilli()))
		} else if err != nil {
			return fmt.Errorf("reading the backup of %s into %s: %w", p.master.Name, filepath.Dir(scratch), err)
		}
	}
	r.parts = slices.DeleteFunc(r.parts, func(p *restorePart) bool { return p.saved == nil })
	if len(r.parts) == 0 {
		return fmt.Errorf("no broker had topic %s then; pass --until with a time at which it existed", r.topic)
	}
	r.out.Table("BROKER", "AS OF", "MESSAGES", "TIMERS", "TRANSACTIONS", "RETRIES", "SIZE", "GROUPS")
	if err := r.forEachPart(ctx, r.describe); err != nil {
		return err
	}
	return r.forEachPart(ctx, r.check)
}

// chooseBrokers fails if a broker name of the backup is missing, since its share would be too.
func (r *topicRestore) chooseBrokers(ctx context.Context) error {
	// Client.Begin would fix the list of masters, and the command could not follow a failover.
	masters, err := r.BrokersOfOneCluster(ctx)
	if err != nil {
		return err
	}
	names, err := backup.BrokerNames(sysio.OS{}, r.from)
	if err != nil {
		return err
	}
	for _, name := range names {
		at := slices.IndexFunc(masters, func(b admin.Server) bool { return b.Name == name })
		if at >= 0 {
			r.parts = append(r.parts, &restorePart{master: masters[at], dir: filepath.Join(r.from, name)})
		} else if r.onlyBroker == "" {
			return fmt.Errorf("%s has a backup of %s, which has no master in this cluster; start it, or choose a broker with --broker",
				r.from, name)
		}
	}
	if len(r.parts) == 0 {
		return fmt.Errorf("%s has no backup of these brokers; pass the directory that peregrine backup has written", r.from)
	}
	for _, b := range masters {
		if !slices.Contains(names, b.Name) {
			r.note("warning: %s has no backup of %s, so any part of the topic on that broker stays deleted", r.from, b.Name)
		}
	}
	return nil
}

// expectDeletion tells a broker name that never had the topic from a backup that is too old.
func (r *topicRestore) expectDeletion() error {
	var last time.Time
	for _, p := range r.parts {
		if p.moment.After(last) {
			last = p.moment
		}
	}
	for _, p := range r.parts {
		if saved := p.log.Newest().Time; p.moment.IsZero() && (last.IsZero() || saved.Before(last)) {
			return fmt.Errorf(`the backup of %s, from %s, has no deletion of topic %s; run "peregrine backup %s" first, or pass --until`,
				p.master.Name, output.Time(saved.UnixMilli()), r.topic, r.from)
		}
	}
	return nil
}

// describe prints what comes back on a broker, and warns of what does not.
func (r *topicRestore) describe(ctx context.Context, p *restorePart) error {
	existing, err := r.Groups(ctx, []admin.Server{p.master})
	if err != nil {
		return err
	}
	var warnings []string
	for _, group := range slices.Sorted(maps.Keys(p.saved.Groups)) {
		if existing[group] != nil {
			p.groups = append(p.groups, group)
		} else {
			warnings = append(warnings, "group "+group+" has been deleted; create it first if it is to get its offsets back")
		}
		if missed := p.saved.Missed[group]; missed > 0 {
			warnings = append(warnings, fmt.Sprintf("group %s had not reached %s that retention has deleted, and that the backup lacks",
				group, plural.Count(missed, "message")))
		}
	}
	if p.hadTier {
		warnings = append(warnings, "the messages that were only in the tier do not come back")
	}
	if p.saved.Config.Attributes[admin.TypeAttribute] == "LITE" {
		warnings = append(warnings, "the offsets of groups in lite topics do not come back")
	}
	if p.saved.HasGaps {
		warnings = append(warnings, "a queue had gaps, so the messages before them get higher offsets, and a group may repeat some")
	}
	n, moment := p.saved.Counts, p.moment.UnixMilli()
	if p.deletion != nil {
		moment = p.deletion.Time.UnixMilli()
	}
	r.out.Row(map[string]any{"broker": p.master.Name, "time": moment, "messages": n.Messages, "timers": n.Timers,
		"transactions": n.Transactions, "retries": n.Retries, "bytes": n.Bytes, "groups": p.groups, "warnings": warnings},
		p.master.Name, output.Time(moment), n.Messages, n.Timers, n.Transactions, n.Retries, humanize.IBytes(uint64(n.Bytes)),
		strings.Join(p.groups, ","))
	for _, warning := range warnings {
		r.note("warning: %s: %s", p.master.Name, warning)
	}
	return nil
}
