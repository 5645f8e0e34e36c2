package commands

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/loop"
)

// migrationPoll is the pause between two looks at a broker name.
const migrationPoll = time.Second

func (a *app) migrateCommand() *cobra.Command {
	var back, dryRun bool
	cmd := a.destructive(a.command("migrate", "Move the masters of a live cluster from Apache RocketMQ to peregrine, or back",
		func(ctx context.Context, _ []string) error {
			brokers, err := a.BrokersOfOneCluster(ctx)
			if err != nil {
				return err
			}
			if dryRun {
				return a.checkMigration(ctx, brokers, back, admin.CheckFailed)
			}
			if err := a.checkMigration(ctx, brokers, back, admin.CheckWarning); err != nil {
				return err
			}
			for _, b := range brokers {
				if err := a.migrate(ctx, b.Name, back); err != nil {
					return err
				}
			}
			return nil
		}))
	cmd.Flags().BoolVar(&back, "back", false, "make Apache RocketMQ the master again")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only check, and show the lag of the slaves")
	return cmd
}

// checkMigration covers all broker names before the first is switched.
func (a *app) checkMigration(ctx context.Context, brokers []admin.Server, back bool, ifStalled string) (failed error) {
	a.out.Table("BROKER", "CHECK", "VERDICT", "DETAIL")
	for _, b := range brokers {
		checks, err := checkWithRetries(ctx, a.Migration(b.Name, back), ifStalled)
		if err != nil {
			checks = []admin.MigrationCheck{{Broker: b.Name, Check: "replicas", Verdict: admin.CheckFailed, Detail: err.Error()}}
		}
		for _, c := range checks {
			a.out.Row(c, c.Broker, c.Check, c.Verdict, c.Detail)
			if c.Verdict == admin.CheckFailed {
				failed = errors.New("a check has failed, and nothing was changed; correct that, or choose another broker with --broker")
			}
		}
	}
	return errors.Join(failed, a.out.Flush())
}

// checkWithRetries allows for brokers that are changing their roles after an interrupted command,
// and for a slave that is still connecting or dispatching.
func checkWithRetries(ctx context.Context, m *admin.Migration, ifStalled string) ([]admin.MigrationCheck, error) {
	deadline := time.Now().Add(10 * migrationPoll)
	for {
		checks, err := m.Check(ctx, ifStalled)
		slaveFails := func(c admin.MigrationCheck) bool { return c.Check == "slave" && c.Verdict == admin.CheckFailed }
		if (err == nil && !slices.ContainsFunc(checks, slaveFails)) || time.Now().After(deadline) || !loop.Sleep(ctx, migrationPoll) {
			return checks, err
		}
	}
}

// migrate has no time limit, since it waits for the copy of a log and for an operator.
func (a *app) migrate(ctx context.Context, name string, back bool) error {
	m := a.Migration(name, back)
	var last admin.MigrationStep
	for confirmed := false; ctx.Err() == nil; loop.Sleep(ctx, migrationPoll) {
		step, err := m.Step(ctx, confirmed)
		if err != nil {
			// Keep waiting after any error. Even a denial of access can be temporary, because a new
			// slave has yet to copy the users from its master.
			step = admin.MigrationStep{Broker: name, State: admin.MigrationWaiting, Detail: err.Error()}
		}
		if step.State == admin.MigrationRefused {
			return fmt.Errorf("cannot switch the master of the broker %s: %s", name, step.Detail)
		}
		if step != last {
			a.out.Object(step)
			a.out.Line("%s: %s: %s", name, step.State, step.Detail)
		}
		last = step
		if err := a.out.Flush(); err != nil || step.State == admin.MigrationDone {
			return err
		}
		if step.State == admin.MigrationReady {
			// The slave may have started since the first check, and may have warnings of its own.
			if err := a.checkMigration(ctx, []admin.Server{{Name: name}}, back, admin.CheckWarning); err != nil {
				return err
			}
			if err := a.confirm("pause the producers and consumers of %s, and replace its master", name); err != nil {
				return err
			}
			confirmed = true
		}
	}
	return ctx.Err()
}
