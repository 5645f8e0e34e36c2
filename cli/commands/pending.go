package commands

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/message"
	"peregrine/internal/output"
	"peregrine/internal/shell"
	"peregrine/wire"
)

func (a *app) pendingCommand(name, what string, code wire.RequestCode, columns ...string) *cobra.Command {
	var count int32
	cmd := a.command(name+" [TOPIC]", "List the "+what+" on peregrine brokers", func(ctx context.Context, args []string) error {
		if count < 1 || count > wire.PendingMax {
			return admin.Usagef("--count must be from 1 to %d", wire.PendingMax)
		}
		list, err := a.Pending(ctx, code, wire.ListPendingRequestHeader{Topic: cmp.Or(args...), MaxNum: count})
		a.out.Table(columns...)
		for _, m := range list {
			cells := []any{output.Time(m.Time), m.Broker, m.Topic, m.ID, m.ProducerGroup}
			a.out.Row(m, cells[:len(columns)]...)
		}
		if err == nil {
			a.noteIfNone(len(list), "found no %s", what)
		}
		return err
	})
	cmd.Flags().Int32VarP(&count, "count", "c", 100, "list only the first `N` messages")
	return cmd
}

// printPending prints the pending timer or the open transaction with an id. notStored is the error
// of the search among the stored messages, and is returned if no message is pending either.
func (a *app) printPending(ctx context.Context, topic, id string, notStored error) error {
	records, err := a.ViewPending(ctx, topic, id)
	for _, m := range records {
		a.note("consumers cannot see this message yet: it is %s", describePending(m))
	}
	a.printDetails(records)
	switch {
	case len(records) > 0:
		return nil
	case err != nil && !admin.IsUnsupported(err):
		return fmt.Errorf("%w; the timers and transactions could not be searched: %w", notStored, err)
	}
	return notStored
}

func describePending(m *admin.Record) string {
	if !m.IsTimer() {
		return "an open transaction of producer group " + m.Property(message.PropertyProducerGroup)
	}
	due, _ := strconv.ParseInt(m.Property(message.PropertyTimerOutMs), 10, 64) // the broker has parsed it too
	return "a timer that is due at " + output.Time(due)
}

// endPendingCommand returns the command for an action of END_PENDING_MESSAGE. done is the action in
// the past tense.
func (a *app) endPendingCommand(action, short, done string) *cobra.Command {
	wantsTimer := action == wire.CancelTimer
	kind, lister := "open transaction", "transactions"
	if wantsTimer {
		kind, lister = "pending timer", "timers"
	}
	effect := "so that no consumer ever receives it"
	if action == wire.CommitTransaction {
		effect = "so that consumers receive it"
	}
	cmd := a.command(action+" TOPIC ID", short, func(ctx context.Context, args []string) error {
		topic, id := args[0], args[1]
		records, err := a.ViewPending(ctx, topic, id)
		if err != nil {
			return err
		}
		records = slices.DeleteFunc(records, func(m *admin.Record) bool { return m.IsTimer() != wantsTimer })
		if len(records) == 0 {
			return fmt.Errorf(`topic %s has no %s with the id %.255q; see "peregrine message %s %s"`,
				topic, kind, id, lister, shell.Word(topic))
		}
		if err := a.confirm("%s message %s, %s, %s", action, id, describePending(records[0]), effect); err != nil {
			return err
		}
		for _, m := range records {
			if err := a.EndPending(ctx, m, action); err != nil {
				return err
			}
			a.done(done, "message", id, []admin.Server{m.Broker})
		}
		return nil
	})
	cmd.Long = short + ". This cannot be undone.\n\n" +
		`"peregrine message ` + lister + `" lists the ids, and "peregrine message id" shows a message.`
	return a.destructive(cmd)
}
