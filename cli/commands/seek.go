package commands

import (
	"context"
	"slices"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/admin/changetable"
)

func (a *app) seekCommand() *cobra.Command {
	var o admin.SeekOptions
	cmd := a.command("seek GROUP [TOPIC...]", "Reset the offsets of a consumer group", func(ctx context.Context, args []string) error {
		return a.seek(ctx, args[0], args[1:], &o)
	})
	cmd.Long = "Reset the offsets of a group in the given topics, or in all that it has consumed. Members that are\n" +
		"online continue at the new offsets. With --to end, the retries of those topics are skipped too.\n\n" + positionHelp
	cmd.Example = "  peregrine group seek billing orders --to 2h --dry-run"
	cmd.Flags().Var(&o.To, "to", "the position to which the group's offsets are reset (required)")
	queueFlag(cmd.Flags(), &o.Queue, "reset only the queue with this `ID` (default: all queues)")
	cmd.Flags().BoolVar(&o.DryRun, "dry-run", false, "show the new offsets and change nothing")
	cmd.Flags().BoolVar(&o.OnlyRetries, "only-retries", false, "with --to end, skip only the messages that wait for a retry, "+
		"and keep the group's offsets in its topics")
	cmd.Flags().BoolVar(&o.AddTopics, "add-topic", false, "allow a topic that the group does not consume yet; a new group needs no flag")
	_ = cmd.MarkFlagRequired("to")
	return a.destructive(cmd)
}

func (a *app) seek(ctx context.Context, group string, topics []string, o *admin.SeekOptions) error {
	plan, err := a.PlanSeek(ctx, group, topics, o)
	if err != nil {
		return err
	}
	if plan.Remaining != "" {
		a.note("%s", plan.Remaining)
	}
	if o.DryRun {
		a.printMoves(plan.Moves)
		a.out.Line("dry run: group %s would %s", group, plan.Effect)
		return nil
	}
	if err := a.confirm("%s", plan.Action); err != nil {
		return err
	}

	if err := plan.Apply(ctx); err != nil {
		changetable.Moves(a.out, slices.DeleteFunc(plan.Moves, func(m admin.Move) bool { return !m.Applied }))
		return err
	}
	if plan.IsLite() {
		a.done("moved", "group", group, plan.Brokers)
		return nil
	}
	a.printMoves(plan.Moves)
	a.out.Line("group %s will %s", group, plan.Effect)
	return nil
}

func (a *app) printMoves(moves []admin.Move) {
	if len(moves) > 0 {
		changetable.Moves(a.out, moves)
	}
}
