package commands

import (
	"context"

	"github.com/spf13/cobra"

	"peregrine/admin"
)

func (a *app) unblockCommand() *cobra.Command {
	var dryRun, follow bool
	cmd := a.command("unblock GROUP", "Move the messages that block a group's ordered queues to its dead letters",
		func(ctx context.Context, args []string) error { return a.unblock(ctx, args[0], dryRun, follow) })
	cmd.Long = cmd.Short + ", so that the\ngroup goes on with the later messages. A message blocks if \"peregrine group why\" says so, " +
		"which by default\ntakes a minute. \"peregrine dlq redrive\" gives the messages back, but out of their order."
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "show the messages and change nothing")
	cmd.Flags().BoolVarP(&follow, "follow", "f", false, "also move each later message that blocks one of these queues, "+
		"until the group has passed the messages that are in them now")
	cmd.MarkFlagsMutuallyExclusive("dry-run", "follow")
	return a.destructive(cmd)
}

func (a *app) unblock(ctx context.Context, group string, dryRun, follow bool) error {
	if err := a.Begin(ctx, admin.Reading); err != nil {
		return err
	}
	plan, err := a.PlanUnblock(ctx, group)
	if err != nil {
		return err
	}
	printRow := func(b admin.Blocker) { a.out.Row(b, b.Topic, b.Broker, b.Queue, b.Offset, b.ID, b.Outcome) }
	columns := []string{"TOPIC", "BROKER", "QUEUE", "OFFSET", "ID", "OUTCOME"}
	if dryRun || !a.yes {
		a.out.Table(columns...)
		for _, b := range plan.Blockers {
			printRow(b)
		}
	}
	if dryRun {
		return nil
	}
	action := plan.Action
	if follow {
		action += ", and then each waiting message that blocks one of the same queues"
	}
	if err := a.confirm("%s", action); err != nil {
		return err
	}

	a.out.Table(columns...)
	report := func(b admin.Blocker) error {
		printRow(b)
		return a.out.Flush()
	}
	if err := plan.Apply(ctx, report); err != nil || !follow {
		return err
	}
	following, stop := interruptible(ctx)
	defer stop()
	return ignoreInterrupt(plan.Follow(following, report))
}
