package commands

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/loop"
)

// procedure is one run of a command that grows or shrinks a cluster. Such a command keeps no state:
// it derives its next step from the cluster, so it can be repeated after any interruption.
type procedure struct {
	*app
	name     string // of the broker
	wait     time.Duration
	deadline time.Time // zero without --wait
}

func (p *procedure) newCommand(use, short string, run func(context.Context, []string) error) (cmd *cobra.Command) {
	cmd = p.command(use, short, func(ctx context.Context, args []string) error {
		switch {
		case p.onlyBroker != "":
			return admin.Usagef("--broker does not apply: the arguments name the broker")
		case args[0] == "" || p.wait < 0:
			return admin.Usagef("the broker name or file given as the first argument must not be empty, and --wait must not be negative")
		case cmd.Flags().Changed("wait"):
			p.deadline = time.Now().Add(p.wait)
		}
		p.SkipDownWarning() // brokers come and go during a procedure, and each step checks those that it needs
		return run(ctx, args)
	})
	cmd.Flags().DurationVar(&p.wait, "wait", 0, "fail if the command has not finished after this long (default: no limit)")
	return cmd
}

// within returns a procedure that only waits, for at most so long.
func (a *app) within(wait time.Duration) *procedure {
	return &procedure{app: a, deadline: time.Now().Add(wait)}
}

// await repeats step until it succeeds, and prints each new reason why it has not. A node may fail
// or restart at any time, so it ends early only if waiting cannot help.
func (p *procedure) await(ctx context.Context, step func(context.Context) error) error {
	poll := loop.Backoff{Min: 100 * time.Millisecond, Max: 2 * time.Second}
	for shown := ""; ; {
		began := time.Now()
		err := step(ctx)
		isFinal := errors.Is(err, admin.ErrRefused) || admin.IsDenied(err) || admin.IsUnsupported(err)
		if err == nil || isFinal {
			return err
		}
		if !p.deadline.IsZero() && time.Now().After(p.deadline) {
			return fmt.Errorf("the command has not finished: %w; run the command again to continue", err)
		}
		if err.Error() != shown {
			shown = err.Error()
			p.note("waiting: %s", shown)
		}
		// Pause for at least as long as the step took. With many topics, a step is expensive for
		// the brokers too, and polling must not keep them busy.
		if !loop.Sleep(ctx, max(poll.Next(), time.Since(began))) {
			return ctx.Err()
		}
		p.Close() // so that the next round connects again
	}
}

// report prints a step that is complete. text follows the name of the broker.
func (p *procedure) report(action, text string) {
	p.out.Object(map[string]any{"action": action, "broker": p.name})
	p.out.Line("%s %s", p.name, text)
	_ = p.out.Flush() // the last Flush repeats the error
}
