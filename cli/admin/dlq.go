package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"peregrine/cli/output"
	"peregrine/internal/message"
	"peregrine/internal/plural"
	"peregrine/wire"
)

// redriveGroup's offset in a dead letter queue separates the letters that have been redriven or
// skipped from the pending ones.
const redriveGroup = "PEREGRINE_REDRIVE"

func (a *app) dlqCommand() *cobra.Command {
	var all bool
	var count int64
	list := a.command("list [GROUP]", "Count the dead letters of all groups, or list the pending ones of one",
		func(ctx context.Context, args []string) error {
			switch {
			case count < 0:
				return usagef("--count must not be negative")
			case len(args) > 0:
				return a.listLetters(ctx, args[0], all, count)
			case all || count > 0:
				return usagef("--all and --count need a GROUP")
			}
			return a.countLetters(ctx)
		})
	list.Aliases = []string{"ls"}
	list.Flags().BoolVarP(&all, "all", "a", false, "include the letters that have been redriven or skipped")
	list.Flags().Int64VarP(&count, "count", "c", 0, "stop after `N` letters")
	return parent("dlq", "List and redrive dead letters", list, a.redriveCommand(), a.skipCommand())
}

// deadLetters returns a cursor at the first pending letter of each of a group's dead letter queues.
// It returns none if the group has never had a dead letter.
func (c *cluster) deadLetters(ctx context.Context, group string) ([]*cursor, error) {
	queues, err := c.queues(ctx, wire.DLQPrefix+group)
	if errors.Is(err, errNoTopic) {
		_, _, err = c.findGroup(ctx, group)
	}
	if err != nil {
		return nil, err
	}
	return each(queues, func(q queue) (*cursor, error) {
		offset, err := c.firstPending(ctx, q)
		return &cursor{queue: q, next: offset}, err
	})
}

func (c *cluster) firstPending(ctx context.Context, q queue) (int64, error) {
	offset, err := c.committed(ctx, redriveGroup, q)
	return max(offset, q.MinOffset), err
}

// remaining returns the number of messages after the cursors.
func remaining(cursors []*cursor) (n int64) {
	for _, c := range cursors {
		n += max(c.MaxOffset-c.next, 0)
	}
	return n
}

func (a *app) countLetters(ctx context.Context) error {
	type summary struct {
		Group    string `json:"group"`
		Pending  int64  `json:"pending"`
		Total    int64  `json:"total"`
		LastTime int64  `json:"lastTime"`
	}
	brokers, err := a.brokers(ctx)
	if err != nil {
		return err
	}
	var groups []string
	for _, b := range brokers {
		table, err := a.topicsOn(ctx, b, true)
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
	list, err := each(slices.Compact(groups), func(group string) (summary, error) {
		cursors, err := a.deadLetters(ctx, group)
		if err != nil {
			return summary{}, err
		}
		s := summary{Group: group, Pending: remaining(cursors)}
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
	if len(list) == 0 && !a.json {
		a.note("no dead letters")
	}
	return nil
}

func (a *app) listLetters(ctx context.Context, group string, all bool, count int64) error {
	cursors, err := a.deadLetters(ctx, group)
	if err != nil {
		return err
	}
	if all {
		rewind(cursors)
	}
	a.out.Table("TIME", "BROKER", "OFFSET", "ID", "TOPIC", "ATTEMPTS", "TAG", "BODY")
	r := &reader{app: a, group: toolsGroup, cursors: cursors, limit: count, handle: func(_ *cursor, letter *record) error {
		m := a.show(letter)
		a.out.Row(m, output.Time(m.StoreTime), m.Broker, m.Offset, m.ID, originOf(letter), m.ReconsumeTimes, m.Tag, m.text())
		return nil
	}}
	if err = r.read(ctx); err == nil && r.handled == 0 && !a.json {
		a.note("group %s has no pending dead letters", group)
	}
	return err
}

func rewind(cursors []*cursor) {
	for _, c := range cursors {
		c.next = c.MinOffset
	}
}

// originOf returns the topic that a dead letter was first sent to, or "".
func originOf(letter *record) string {
	return cmp.Or(letter.property(message.PropertyRetryTopic), letter.property(message.PropertyDLQOriginTopic))
}

func (a *app) skipCommand() *cobra.Command {
	var count int64
	cmd := a.command("skip GROUP", "Mark pending dead letters as handled", func(ctx context.Context, args []string) error {
		if count < 0 {
			return usagef("--count must not be negative")
		}
		cursors, err := a.deadLetters(ctx, args[0])
		if err != nil {
			return err
		}
		n := min(remaining(cursors), cmp.Or(count, remaining(cursors)))
		if n == 0 {
			return fmt.Errorf(`group %s has no pending dead letters; see "peregrine dlq list"`, args[0])
		}
		if err := a.confirm("skip %s of group %s", plural.Count(n, "dead letter"), args[0]); err != nil {
			return err
		}
		lock, err := a.lockLetters(ctx, cursors)
		if err != nil {
			return err
		}
		defer lock.release(ctx)
		a.out.Table(outcomeColumns...)
		r := &reader{app: a, group: redriveGroup, cursors: cursors, limit: n, handle: func(c *cursor, letter *record) error {
			if err := lock.renew(ctx); err != nil {
				return err
			}
			if err := a.commit(ctx, redriveGroup, c.queue, int64(letter.QueueOffset)+1); err != nil {
				return err
			}
			a.printOutcome(letter, "skipped", "")
			return nil
		}}
		return r.read(ctx)
	})
	cmd.Flags().Int64VarP(&count, "count", "c", 0, "skip only the oldest `N` letters")
	return a.destructive(cmd)
}

var outcomeColumns = []string{"BROKER", "OFFSET", "ID", "OUTCOME", "TO"}

func (a *app) printOutcome(letter *record, outcome, to string) {
	a.out.Row(map[string]any{"broker": letter.broker.name, "offset": letter.QueueOffset, "id": letter.id(), "outcome": outcome, "to": to},
		letter.broker.name, letter.QueueOffset, letter.id(), outcome, to)
}
