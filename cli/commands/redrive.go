package commands

import (
	"context"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/admin/changetable"
)

func (a *app) redriveCommand() *cobra.Command {
	var o admin.RedriveOptions
	var s letterSelection
	cmd := a.command("redrive GROUP", "Deliver the pending dead letters of a group again", func(ctx context.Context, args []string) error {
		return a.redriveLetters(ctx, args[0], &s, o)
	})
	cmd.Long = "Deliver the pending dead letters of a group again, oldest first. Only this group receives them, whichever\nway it " +
		"consumes. A copy keeps the message id and has a fresh retry count.\n\nA dead letter is pending until it is skipped, or the " +
		"broker has acknowledged its copy. It is not sent\nif the broker's index already has a copy. " +
		"So the command can be run again after any failure."
	flags := cmd.Flags()
	flags.BoolVar(&o.ToTopic, "to-topic", false, "send to the topic that the message came from, "+
		"so that all groups of that topic receive it again")
	flags.StringArrayVar(&o.Trusted, "trust", nil, "with --to-topic, also send dead letters whose origin in `TOPIC` is unverified, "+
		"because the consumer that wrote them may not publish there; repeatable")
	s.addFlags(cmd, "redrive")
	flags.BoolVar(&s.all, "again", false, "also send dead letters that have already been redriven or skipped")
	flags.BoolVar(&o.DryRun, "dry-run", false, "show what would be sent and change nothing")
	return a.destructive(cmd)
}

func (a *app) redriveLetters(ctx context.Context, group string, s *letterSelection, o admin.RedriveOptions) error {
	o.LetterFilter = s.filter()
	plan, err := a.PlanRedrive(ctx, group, o)
	if err != nil {
		return err
	}
	if plan == nil {
		a.noteIfNone(0, "%s", s.noneIn(group))
		return nil
	}
	if !o.DryRun {
		if err := a.confirm("%s", plan.Action); err != nil {
			return err
		}
	}
	changetable.StartOutcomes(a.out)
	reading, stop := interruptible(ctx)
	defer stop()
	return plan.Apply(ctx, reading, func(o admin.LetterOutcome) error {
		changetable.Outcome(a.out, o)
		return a.out.Flush()
	})
}
