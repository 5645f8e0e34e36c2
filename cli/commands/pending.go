package commands

import (
	"cmp"
	"context"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/output"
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
