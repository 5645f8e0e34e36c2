package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/wire"
)

func (a *app) messageCommand() *cobra.Command {
	var from, to string
	key := a.command("key TOPIC KEY", "Show all messages with a key, oldest first", func(ctx context.Context, args []string) error {
		return a.messagesByKey(ctx, args, from, to)
	})
	key.Flags().StringVar(&from, "from", "", "show only messages stored at or after this `TIME`, such as 2h (ago) or 2026-01-31T08:00")
	key.Flags().StringVar(&to, "to", "", "show only messages stored at or before this `TIME`")
	return parent("message", "Look up messages, deliver them again, cancel timers and end transactions", key,
		a.command("id TOPIC ID", "Show the message with a message id (msgId) or an offset id (offsetMsgId)", a.messagesByID),
		a.command("offset TOPIC QUEUE OFFSET", "Show the message at an offset of a queue", a.messageByOffset),
		a.command("history TOPIC ID", "Show whether each consumer group has reached a message, and the message's retries and traces",
			a.messageHistory),
		a.destructive(a.command("redeliver TOPIC ID GROUP", "Deliver a message again, to one group", a.redeliverMessage)),
		a.pendingCommand("timers", "pending timer messages", wire.RequestListTimers, "DUE", "BROKER", "TOPIC", "ID"),
		a.pendingCommand("transactions", "open transactions", wire.RequestListTransactions,
			"BORN", "BROKER", "TOPIC", "ID", "PRODUCER-GROUP"),
		a.endPendingCommand(wire.CancelTimer, "Cancel a pending timer message", "canceled"),
		a.endPendingCommand(wire.CommitTransaction, "Commit an open transaction, in place of its producer", "committed"),
		a.endPendingCommand(wire.RollBackTransaction, "Roll back an open transaction, in place of its producer", "rolled back"))
}

func (a *app) messagesByKey(ctx context.Context, args []string, from, to string) error {
	q, usageErr := admin.NewKeyQuery(args[0], args[1], from, to)
	route, err := a.Route(ctx, args[0])
	if err = cmp.Or(usageErr, err); err != nil {
		return err
	}
	records, err := a.QueryAll(ctx, route, q)
	a.printDetails(records)
	if err = cmp.Or(err, a.CheckComplete(ctx)); err != nil {
		return fmt.Errorf("the result is incomplete: %w", err)
	} else if len(records) == 0 {
		return fmt.Errorf("topic %s has no message with the key %q; %s", args[0], args[1], admin.NotFoundHint)
	}
	return nil
}

func (a *app) messagesByID(ctx context.Context, args []string) error {
	records, err := a.FindByID(ctx, args[0], args[1])
	if errors.Is(err, admin.ErrNoMessage) {
		return a.printPending(ctx, args[0], args[1], err)
	}
	a.printDetails(records)
	return err
}

func (a *app) redeliverMessage(ctx context.Context, args []string) error {
	id, group := args[1], args[2]
	records, err := a.FindByID(ctx, args[0], id)
	if err != nil {
		return err
	}
	if err := a.confirm("deliver message %s to group %s again", id, group); err != nil {
		return err
	}

	// A producer that has retried its send has stored the same message several times.
	m := records[len(records)-1]
	err = a.Redeliver(ctx, group, m)
	return a.doneUnless(err, "redelivered", "message", id, []admin.Server{m.Broker})
}

func (a *app) messageByOffset(ctx context.Context, args []string) error {
	id, idErr := strconv.ParseUint(args[1], 10, 31)
	number, offsetErr := strconv.ParseUint(args[2], 10, 63)
	if idErr != nil || offsetErr != nil {
		return admin.Usagef("QUEUE and OFFSET must be numbers, not %q and %q", args[1], args[2])
	}
	queues, err := a.ReadQueues(ctx, args[0], int32(id))
	if err != nil {
		return err
	}
	if len(queues) > 1 {
		return fmt.Errorf("%s and %s both have a queue %d; choose one with --broker", queues[0].Broker.Name, queues[1].Broker.Name, id)
	}
	q, offset := queues[0], int64(number)
	r := &admin.Reader{Client: a.Client, Group: admin.ToolsGroup, Handle: func(_ *admin.Cursor, m *admin.Record) error {
		a.printDetails([]*admin.Record{m})
		return nil
	}}
	if offset >= q.MinOffset && offset < q.MaxOffset {
		r.Cursors = []*admin.Cursor{{Queue: q, Next: offset}}
		r.Cursors[0].MaxOffset = offset + 1
	}
	if err := r.Read(ctx); err != nil || r.Handled > 0 {
		return err
	}
	return fmt.Errorf("%s has no message at offset %d; it starts at %d and ends before %d", q, offset, q.MinOffset, q.MaxOffset)
}
