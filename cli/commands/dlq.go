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

// letterSelection has the flags with which the dlq commands choose dead letters.
type letterSelection struct {
	selection
	ids   []string
	count int64
	all   bool
}

const letterFilterHelp = "A dead letter must pass all filters that are given. --from and --to are positions in the dead letter\n" +
	"queue, so a time is when the message became a dead letter.\n\n" + positionHelp

// addFlags adds all flags but the flag for s.all. verb says what the command does with a letter.
func (s *letterSelection) addFlags(cmd *cobra.Command, verb string) {
	flags := cmd.Flags()
	flags.StringArrayVar(&s.ids, "id", nil, verb+" only the dead letter with this message `ID`; repeatable")
	flags.Int64VarP(&s.count, "count", "c", 0, verb+" only the oldest `N` dead letters that pass the filters")
	flags.Var(&s.from, "from", "the position at which to start (default beginning)")
	s.needsValues = true
	s.selection.addFlags(cmd, verb)
	cmd.MarkFlagsMutuallyExclusive("id", "count")
	cmd.Long = cmp.Or(cmd.Long, cmd.Short+".") + "\n\n" + letterFilterHelp
}

func (s *letterSelection) filter() admin.LetterFilter {
	return admin.LetterFilter{IDs: s.ids, From: s.from, To: s.to, Key: s.key, Tag: s.tag, SQL: s.sql, Count: s.count, All: s.all}
}

func (s *letterSelection) isFiltered() bool {
	return new(s.filter()).IsPartial() || s.to.String() != ""
}

// noneIn says that a group has no letter that s selects.
func (s *letterSelection) noneIn(group string) string {
	text := "group " + group + " has no pending dead letters"
	if s.isFiltered() {
		return text + " that pass the filters"
	}
	return text
}

func (a *app) dlqCommand() *cobra.Command {
	var s letterSelection
	list := a.command("list [GROUP]", "Count the dead letters of all groups, or list a group's unhandled dead letters",
		func(ctx context.Context, args []string) error {
			switch {
			case len(args) > 0:
				return a.listLetters(ctx, args[0], &s)
			case s.all || s.count != 0 || s.isFiltered():
				return admin.Usagef("--all, --count and the filters need a GROUP")
			}
			return a.countLetters(ctx)
		})
	list.Aliases = []string{"ls"}
	list.Flags().BoolVarP(&s.all, "all", "a", false,
		"include the dead letters that have already been redriven (delivered again) or skipped")
	s.addFlags(list, "list")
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
		queues, err := a.DeadLetters(ctx, group)
		if err != nil {
			return summary{}, err
		}
		s := summary{Group: group}
		for _, q := range queues {
			s.Pending += q.Pending()
			s.Total += q.MaxOffset - q.MinOffset
			s.LastTime = max(s.LastTime, q.LastUpdateTimestamp)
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

func (a *app) listLetters(ctx context.Context, group string, s *letterSelection) error {
	letters, err := a.SelectLetters(ctx, group, s.filter())
	if err != nil {
		return err
	}
	a.out.Table("TIME", "BROKER", "OFFSET", "ID", "TOPIC", "ATTEMPTS", "TAG", "BODY")
	rows := 0
	err = letters.Read(ctx, func(_ *admin.LetterQueue, letter *admin.Record) error {
		m, since := a.show(letter), output.Time(int64(letter.DeadSince()))
		a.out.Row(m, since, m.Broker, m.Offset, m.ID, admin.OriginOf(letter), m.ReconsumeTimes, m.Tag, m.cell())
		rows++
		return nil
	})
	if err == nil {
		a.noteIfNone(rows, "%s", s.noneIn(group))
	}
	return err
}

func (a *app) skipCommand() *cobra.Command {
	var s letterSelection
	cmd := a.command("skip GROUP", "Mark dead letters as handled, without a redelivery", func(ctx context.Context, args []string) error {
		letters, err := a.SelectLetters(ctx, args[0], s.filter())
		if err != nil {
			return err
		}
		n, err := letters.Count(ctx)
		if err != nil {
			return err
		}
		if n == 0 {
			return fmt.Errorf(`%s; see "peregrine dlq list"`, s.noneIn(args[0]))
		}
		if err := a.confirm("skip %s of group %s", plural.Count(n, "dead letter"), args[0]); err != nil {
			return err
		}
		changetable.StartOutcomes(a.out)
		return letters.Skip(ctx, func(o admin.LetterOutcome) { changetable.Outcome(a.out, o) })
	})
	s.addFlags(cmd, "skip")
	return a.destructive(cmd)
}
