package commands

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/admin/changetable"
	"peregrine/internal/output"
	"peregrine/internal/plural"
	"peregrine/wire"
)

func (a *app) dlqCommand() *cobra.Command {
	var all bool
	var count int64
	list := a.command("list [GROUP]", "Count the dead letters of all groups, or list a group's unhandled dead letters",
		func(ctx context.Context, args []string) error {
			switch {
			case count < 0:
				return admin.Usagef("--count must not be negative")
			case len(args) > 0:
				return a.listLetters(ctx, args[0], all, count)
			case all || count > 0:
				return admin.Usagef("--all and --count need a GROUP")
			}
			return a.countLetters(ctx)
		})
	list.Aliases = []string{"ls"}
	list.Flags().BoolVarP(&all, "all", "a", false, "include the dead letters that have already been redriven (delivered again) or skipped")
	list.Flags().Int64VarP(&count, "count", "c", 0, "stop after `N` dead letters")
	return parent("dlq", "List dead letters, deliver them again, or skip them", list, a.redriveCommand(), a.skipCommand())
}

func (a *app) countLetters(ctx context.Context) error {
	type summary struct {
		Group    string `json:"group"`
		Pending  int64  `json:"pending"`
		Total    int64  `json:"total"`
		LastTime int64  `json:"lastTime"`
	}
	brokers, err := a.Brokers(ctx)
	if err != nil {
		return err
	}
	var groups []string
	for _, b := range brokers {
		table, err := a.TopicsOn(ctx, b, true)
		if err != nil {
			return err
		}
		for name := range table {
			if group, ok := strings.CutPrefix(name, wire.DLQPrefix); ok {
				groups = append(groups, group)
			}
		}
	}
	slices.Sort(groups)
	list, err := admin.Each(slices.Compact(groups), func(group string) (summary, error) {
		cursors, err := a.DeadLetters(ctx, group)
		if err != nil {
			return summary{}, err
		}
		s := summary{Group: group, Pending: admin.Remaining(cursors)}
		for _, c := range cursors {
			s.Total = s.Total + c.MaxOffset - c.MinOffset
			s.LastTime = max(s.LastTime, c.LastUpdateTimestamp)
		}
		return s, nil
	})
	if err != nil {
		return err
	}
	a.out.Table("GROUP", "PENDING", "TOTAL", "LAST-LETTER")
	for _, s := range list {
		a.out.Row(s, s.Group, s.Pending, s.Total, output.Time(s.LastTime))
	}
	a.noteIfNone(len(list), "no dead letters")
	return nil
}

func (a *app) listLetters(ctx context.Context, group string, all bool, count int64) error {
	cursors, err := a.DeadLetters(ctx, group)
	if err != nil {
		return err
	}
	if all {
		admin.Rewind(cursors)
	}
	a.out.Table("TIME", "BROKER", "OFFSET", "ID", "TOPIC", "ATTEMPTS", "TAG", "BODY")
	r := &admin.Reader{Client: a.Client, Group: admin.ToolsGroup, Cursors: cursors, Limit: count,
		Handle: func(_ *admin.Cursor, letter *admin.Record) error {
			m, since := a.show(letter), output.Time(int64(letter.DeadSince()))
			a.out.Row(m, since, m.Broker, m.Offset, m.ID, admin.OriginOf(letter), m.ReconsumeTimes, m.Tag, m.cell())
			return nil
		}}
	if err = r.Read(ctx); err == nil && r.Handled == 0 && !a.json {
		a.note("group %s has no pending dead letters", group)
	}
	return err
}

func (a *app) skipCommand() *cobra.Command {
	var count int64
	cmd := a.command("skip GROUP", "Mark dead letters as handled, without a redelivery", func(ctx context.Context, args []string) error {
		if count < 0 {
			return admin.Usagef("--count must not be negative")
		}
		cursors, err := a.DeadLetters(ctx, args[0])
		if err != nil {
			return err
		}
		n := min(admin.Remaining(cursors), cmp.Or(count, admin.Remaining(cursors)))
		if n == 0 {
			return fmt.Errorf(`group %s has no pending dead letters; see "peregrine dlq list"`, args[0])
		}
		if err := a.confirm("skip %s of group %s", plural.Count(n, "dead letter"), args[0]); err != nil {
			return err
		}
		changetable.StartOutcomes(a.out)
		return a.SkipLetters(ctx, cursors, n, func(o admin.LetterOutcome) { changetable.Outcome(a.out, o) })
	})
	cmd.Flags().Int64VarP(&count, "count", "c", 0, "skip only the oldest `N` dead letters")
	return a.destructive(cmd)
}
