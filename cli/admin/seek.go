package admin

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"peregrine/internal/plural"
	"peregrine/wire"
)

type seekOptions struct {
	to     position
	queue  int32
	dryRun bool
}

func (a *app) seekCommand() *cobra.Command {
	var o seekOptions
	cmd := a.command("seek GROUP [TOPIC...]", "Move the offsets of a group", func(ctx context.Context, args []string) error {
		return a.seek(ctx, args[0], args[1:], &o)
	})
	cmd.Long = "Move the offsets of a group in the given topics, or in all that it has consumed. Members that are\n" +
		"online continue at the new offsets.\n\n" + positionHelp
	cmd.Example = "  peregrine group seek billing orders --to 2h --dry-run"
	cmd.Flags().Var(&o.to, "to", "the new position (required)")
	cmd.Flags().Int32VarP(&o.queue, "queue", "q", allQueues, "move only the queue with this `ID`")
	cmd.Flags().BoolVar(&o.dryRun, "dry-run", false, "show the new offsets and change nothing")
	_ = cmd.MarkFlagRequired("to")
	return a.destructive(cmd)
}

// move is a change of one offset.
type move struct {
	Topic   string `json:"topic"`
	Broker  string `json:"broker"`
	Queue   int32  `json:"queue"`
	From    *int64 `json:"from"` // nil if the group had no offset
	To      int64  `json:"to"`
	Lag     int64  `json:"lag"` // afterwards
	Applied bool   `json:"applied"`

	queue queue
}

func (a *app) planSeek(ctx context.Context, brokers []broker, group string, list []string, o *seekOptions) (moves []move, err error) {
	if len(list) == 0 {
		rows, err := a.lag(ctx, brokers, group)
		if err != nil {
			return nil, err
		}
		if list = topicsIn(rows); len(list) == 0 {
			return nil, fmt.Errorf("group %s has no offsets yet; name a topic", group)
		}
	}
	for _, topic := range slices.Compact(slices.Sorted(slices.Values(list))) {
		queues, err := a.readQueues(ctx, topic, o.queue)
		if err != nil {
			return nil, err
		}
		planned, err := each(queues, func(q queue) (m move, err error) {
			if !slices.Contains(brokers, q.broker) {
				return m, fmt.Errorf(`group %s does not exist on %s; add it with "peregrine group create %s"`, group, q.broker, group)
			}
			m = move{Topic: topic, Broker: q.broker.name, Queue: q.id, queue: q}
			if from, err := a.committed(ctx, group, q); err != nil {
				return m, err
			} else if from != noOffset {
				m.From = &from
			}
			m.To, err = a.resolve(ctx, o.to, q)
			m.Lag = q.MaxOffset - m.To
			return m, err
		})
		if err != nil {
			return nil, err
		}
		moves = append(moves, planned...)
	}
	return moves, nil
}

func (a *app) seek(ctx context.Context, group string, list []string, o *seekOptions) error {
	brokers, table, err := a.findGroup(ctx, group)
	if err != nil {
		return err
	}
	if bound := wire.LiteParentOf(new(table[group][brokers[0]])); bound != "" && (len(list) == 0 || slices.Equal(list, []string{bound})) {
		return a.seekLite(ctx, brokers, group, bound, o)
	}
	return a.seekQueues(ctx, brokers, group, list, o)
}

func (a *app) seekQueues(ctx context.Context, brokers []broker, group string, list []string, o *seekOptions) error {
	moves, err := a.planSeek(ctx, brokers, group, list, o)
	if err != nil {
		return err
	}
	// Without useServerSideResetOffset, a broker ignores the queue and offset of a reset and moves
	// the whole topic to the timestamp. A commit works there, unless members overwrite it.
	resets := map[broker]bool{}
	var skipped, repeated int64
	for _, m := range moves {
		if _, known := resets[m.queue.broker]; !known {
			b := m.queue.broker
			settings, err := a.settings(ctx, b)
			resets[b] = settings["useServerSideResetOffset"] == "true"
			if err == nil && !resets[b] && !o.dryRun {
				err = a.checkOffline(ctx, []broker{b}, group)
			}
			if err != nil {
				return err
			}
		}
		from := m.queue.MinOffset
		if m.From != nil {
			from = max(from, *m.From)
		}
		skipped, repeated = skipped+max(m.To-from, 0), repeated+max(from-m.To, 0)
	}
	effect := fmt.Sprintf("skip %s and repeat %d", plural.Count(skipped, "message"), repeated)
	if !o.dryRun {
		if err := a.confirm("make group %s %s", group, effect); err != nil {
			return err
		}
	}
	a.out.Table("TOPIC", "BROKER", "QUEUE", "FROM", "TO", "LAG")
	for i, m := range moves {
		m.Applied = !o.dryRun
		switch {
		case o.dryRun:
		case resets[m.queue.broker]:
			_, err = a.call(ctx, m.queue.broker, wire.RequestInvokeBrokerToResetOffset,
				wire.ResetOffsetRequestHeader{Topic: m.Topic, Group: group, QueueID: &m.Queue, Offset: &m.To, IsForce: true}, nil)
		default:
			err = a.commit(ctx, group, m.queue, m.To)
		}
		if err != nil {
			return fmt.Errorf("after %d of %s: %w", i, plural.Count(len(moves), "queue"), err)
		}
		from := ""
		if m.From != nil {
			from = fmt.Sprint(*m.From)
		}
		a.out.Row(m, m.Topic, m.Broker, m.Queue, from, m.To, m.Lag)
	}
	if o.dryRun {
		a.out.Line("dry run: group %s would %s", group, effect)
	} else {
		a.out.Line("group %s will %s", group, effect)
	}
	return nil
}
